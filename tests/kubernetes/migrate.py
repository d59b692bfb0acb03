"""Migrates three etcd members under a kube-apiserver, and checks that it notices nothing.

Start it through run.sh, which describes the arguments. After a failure the logs are kept.
"""

import base64
import json
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

from clients import NAMESPACE, OBJECTS, Watch, Writers, version_of
from servers import ApiServer, Failure, Member, check, make_certificates, metric, run, until

# Acknowledged writes between two steps: about six seconds, in which the gRPC client of the
# kube-apiserver connects to the restarted member again.
WRITES_PER_STEP = 120

# The kube-apiserver counts this, and logs one of these texts, when a watch cache lists again.
CACHE_FILLS = "apiserver_watch_cache_initializations_total"
RELIST_TEXTS = (
    "Terminating all watchers from cacher",
    "unexpected ListAndWatch error",
    "too old resource version",
    "watch chan error: etcdserver: mvcc: required revision has been compacted",
)


class Cluster:
    """The three members, and the steps of the migration."""

    def __init__(self, folder, kat, tools):
        self.kat = kat
        self.etcd = tools / os.environ.get("KAT_ETCD", "etcd")
        self.etcdctl = tools / "etcdctl"
        self.only_restarts = kat.samefile(self.etcd)
        self.members = [Member(folder, number) for number in range(3)]

    def start(self):
        for member in self.members:
            member.start(self.etcd)
        for member in self.members:
            member.await_ready()

    def leader(self):
        def leaders():
            return [member for member in self.members if member.metric("etcd_server_is_leader")]

        until("a member leads", leaders)
        return leaders()[0]

    def ask(self, member, *command):
        flags = [f"--endpoints={member.client_url}", *member.client_tls_flags(), "-w", "json"]
        return json.loads(run(self.etcdctl, *flags, *command))

    def swap_to_kat(self, member):
        member.stop()
        if self.only_restarts:
            member.start(self.etcd)
            member.await_ready()
            return
        run(self.kat, "migrate", "check", "--data-dir", member.data_dir, *member.peer_tls_flags())
        member.start(self.kat, "etcd")
        member.await_ready()
        self.await_phase(member, compatible=1)

    def swap_back(self, member):
        member.stop()
        if not self.only_restarts:
            run(self.kat, "migrate", "back", "--data-dir", member.data_dir)
        member.start(self.etcd)
        member.await_ready()

    def finish(self):
        if self.only_restarts:
            return
        first = self.members[0]
        cluster_id = self.ask(first, "member", "list")["header"]["cluster_id"]
        flags = [f"--endpoints={first.client_url}", *first.client_tls_flags()]
        run(self.kat, "migrate", "finish", *flags, f"--confirm={cluster_id:x}")
        for member in self.members:
            self.await_phase(member, compatible=0)

    @staticmethod
    def await_phase(member, compatible):
        name = "kat_migration_compatible"
        until(f"{member.name} has {name} {compatible}", lambda: member.metric(name) == compatible)

    def stored_objects(self, member):
        """The mod revision of each object in one member's store: no watch cache is involved."""
        prefix = f"/registry/configmaps/{NAMESPACE}/"
        rows = self.ask(member, "get", "--prefix", prefix).get("kvs", [])
        keys = [base64.b64decode(row["key"]).decode().removeprefix(prefix) for row in rows]
        return {key: row["mod_revision"] for key, row in zip(keys, rows)}


def migrate(cluster, writers):
    def step(title, action=None, *arguments):
        print(f"==> {title}", flush=True)
        if action:
            action(*arguments)
        enough = len(writers.acknowledged) + WRITES_PER_STEP
        until("writes succeed", lambda: len(writers.acknowledged) >= enough)

    step("three members run stock etcd")
    leader = cluster.leader()
    for member in sorted(cluster.members, key=lambda member: member is leader):
        step(f"{member.name} becomes kat", cluster.swap_to_kat, member)
    leader = cluster.leader()
    step(f"{leader.name}, the raft leader, goes back to etcd", cluster.swap_back, leader)
    step(f"{leader.name} becomes kat again", cluster.swap_to_kat, leader)
    step("the migration is finished", cluster.finish)


def check_objects(cluster, api, writers, watch):
    """Checks that the list, the watch and each store have every acknowledged write."""
    items = json.loads(api.expect("GET", OBJECTS))["items"]
    listed = {item["metadata"]["name"]: version_of(item) for item in items}
    check(writers.kept <= listed.keys(), f"lost objects: {writers.kept - listed.keys()}")
    check(not writers.deleted & listed.keys(), "deleted objects are back")
    stale = [name for name, version in writers.versions if listed.get(name, version) < version]
    check(not stale, f"lost updates: {stale}")
    for member in cluster.members:
        check(cluster.stored_objects(member) == listed, f"{member.name} differs from the list")
    until("the watch has caught up", lambda: watch.end or watch.objects() == listed)
    check(watch.end is None, f"the client's watch ended: {watch.end}")
    versions = [version for _, _, version in watch.events]
    check(versions == sorted(set(versions)), "the watch has repeated or reordered events")
    missed = set(writers.versions) - {(name, version) for _, name, version in watch.events}
    check(not missed, f"the watch has missed events: {missed}")
    return len(listed)


def check_no_relist(api, fills_before, log_offset):
    fills = metric(api.expect("GET", "/metrics"), CACHE_FILLS)
    check(fills == fills_before, f"{CACHE_FILLS} went from {fills_before} to {fills}")
    lines = api.log.read_bytes()[log_offset:].decode(errors="replace").splitlines()
    relists = [line for line in lines if any(text in line for text in RELIST_TEXTS)]
    check(not relists, "the kube-apiserver logged a relist:\n" + "\n".join(relists[:5]))


def test(cluster, api, kubernetes):
    print("==> starting etcd and the kube-apiserver", flush=True)
    cluster.start()
    api.start(kubernetes / "bin/kube-apiserver", cluster.members)
    until("the kube-apiserver is ready", lambda: api.call("GET", "/readyz")[0] == 200)
    api.expect("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    watch, writers, begin = Watch(api), Writers(api), time.monotonic()
    until("writes succeed", lambda: len(writers.acknowledged) >= WRITES_PER_STEP)
    fills, log_offset = metric(api.expect("GET", "/metrics"), CACHE_FILLS), api.log.stat().st_size
    check(fills, f"the kube-apiserver has no metric {CACHE_FILLS}")
    migrate(cluster, writers)
    writers.stop()
    seconds = time.monotonic() - begin
    objects = check_objects(cluster, api, writers, watch)
    check_no_relist(api, fills, log_offset)
    kubernetes_version = json.loads(api.expect("GET", "/version"))["gitVersion"]
    etcd_version = run(cluster.etcd, "--version").splitlines()[0].split()[-1]
    print(f"\nkube-apiserver {kubernetes_version}, etcd {etcd_version}")
    if cluster.only_restarts:
        print("stock etcd ran in place of kat: the members were only restarted")
    print(f"acknowledged writes  {len(writers.acknowledged)} in {seconds:.0f} s")
    print(f"objects              {objects}, none lost")
    print(f"watch events         {len(watch.events)}, on one watch")
    print(f"relists              0 of {fills:.0f} watch caches")
    print(f"longest pause        {writers.longest_pause() * 1000:.0f} ms")
    print(f"failed requests      {len(writers.failures)}")
    for failure in writers.failures:
        print(f"    {failure[:300]}")


def main():
    kat, tools, kubernetes = (Path(argument).absolute() for argument in sys.argv[1:])
    folder = Path(tempfile.mkdtemp(prefix="run-", dir=kubernetes))
    servers = []
    try:
        make_certificates(kubernetes / "bin/kubeadm", folder / "pki")
        cluster, api = Cluster(folder, kat, tools), ApiServer(folder)
        servers = [api, *cluster.members]
        test(cluster, api, kubernetes)
    except Failure as failure:
        sys.exit(f"error: {failure}\n  the logs are in {folder}")
    finally:
        for server in servers:
            server.kill()
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
