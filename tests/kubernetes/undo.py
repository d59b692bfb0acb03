"""Deletes a namespace under a kube-controller-manager, undoes that, and checks that it stays.

Start it through run.sh with KAT_TEST=undo. After a failure the logs are kept.
"""

import json
import os
import time

from runaway import DEFINITION
from servers import API_PORT, Server, check, run, until, with_kat

NAMESPACE = "/api/v1/namespaces/shop"
REPORTS = "/apis/example.com/v1/namespaces/shop/reports"
DEPLOYMENTS = "/apis/apps/v1/namespaces/shop/deployments"
REPLICA_SETS = "/apis/apps/v1/namespaces/shop/replicasets"
KEPT = [DEPLOYMENTS, REPLICA_SETS, REPORTS] + [
    f"{NAMESPACE}/{resource}"
    for resource in ("configmaps", "secrets", "services", "serviceaccounts")
]
STAY_SECONDS = 60


def start_controllers(api, kubernetes):
    client = api.pki / "apiserver-kubelet-client"
    cluster = {
        "server": f"https://127.0.0.1:{API_PORT}",
        "certificate-authority": f"{api.pki}/ca.crt",
    }
    user = {"client-certificate": f"{client}.crt", "client-key": f"{client}.key"}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": user}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    path = api.pki / "kubeconfig"
    path.write_text(json.dumps(config))
    controllers = Server(api.log.with_name("kube-controller-manager.log"))
    flags = [f"--kubeconfig={path}", "--secure-port=0", "--leader-elect=false"]
    controllers.spawn([kubernetes / "bin/kube-controller-manager", *flags])
    return controllers


def items(api, path):
    return json.loads(api.expect("GET", path))["items"]


def uids(api):
    """The UIDs of the namespace and of the objects that must return."""
    found = {NAMESPACE: json.loads(api.expect("GET", NAMESPACE))["metadata"]["uid"]}
    for path in KEPT:
        for item in items(api, path):
            found[f"{path}/{item['metadata']['name']}"] = item["metadata"]["uid"]
    return found


def fill(api):
    api.expect("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
    labels = {"app": "web"}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "a"}]}}
    spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": pod}
    api.expect("POST", DEPLOYMENTS, {"metadata": {"name": "web"}, "spec": spec})
    # A paused Deployment creates no replica set, so its own must return.
    until("the replica set exists", lambda: items(api, REPLICA_SETS))

    def pause():
        deployment = json.loads(api.expect("GET", f"{DEPLOYMENTS}/web"))
        deployment["spec"]["paused"] = True
        return api.call("PUT", f"{DEPLOYMENTS}/web", deployment)[0] == 200

    until("the deployment is paused", pause)
    service = {"metadata": {"name": "web"}, "spec": {"selector": labels, "ports": [{"port": 80}]}}
    api.expect("POST", f"{NAMESPACE}/services", service)
    # This object is older than its owner.
    adopted = json.loads(api.expect("POST", f"{NAMESPACE}/secrets", {"metadata": {"name": "a"}}))
    report = {"apiVersion": "example.com/v1", "kind": "Report", "metadata": {"name": "owner"}}
    uid = json.loads(api.expect("POST", REPORTS, report))["metadata"]["uid"]
    owners = [{"apiVersion": "example.com/v1", "kind": "Report", "name": "owner", "uid": uid}]
    adopted["metadata"]["ownerReferences"] = owners
    api.expect("PUT", f"{NAMESPACE}/secrets/a", adopted)
    for number in range(20):
        metadata = {"name": f"part-{number}", "ownerReferences": owners[: number % 2]}
        api.expect("POST", f"{NAMESPACE}/configmaps", {"metadata": metadata, "data": {"a": "b"}})
    until("the pods exist", lambda: len(items(api, f"{NAMESPACE}/pods")) == 2)


def test(kat, members, api, kubernetes):
    flags = [f"--endpoints={members[0].client_url}", *members[0].client_tls_flags()]
    print("==> starting three members, the kube-apiserver and its controllers", flush=True)
    os.environ["KAT_ARCHIVE"] = "local"
    for member in members:
        member.start(kat, "etcd", "--auto-compaction-retention=1s")
    for member in members:
        member.await_ready()
    api.start(kubernetes / "bin/kube-apiserver", members)
    until("the kube-apiserver is ready", lambda: api.call("GET", "/readyz")[0] == 200)
    api.expect("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION)
    until("the resource is served", lambda: api.call("GET", REPORTS)[0] == 200)
    controllers = start_controllers(api, kubernetes)
    try:
        fill(api)
        before = uids(api)
        print("==> the namespace is deleted", flush=True)
        api.expect("DELETE", NAMESPACE)
        until("the namespace is gone", lambda: api.call("GET", NAMESPACE)[0] == 404)
        print(run(kat, "undo", "--namespace=shop", "--confirm", *flags), flush=True)
        time.sleep(STAY_SECONDS)
        controllers.check_running()
        after = uids(api)
        check(after == before, f"objects differ: {set(before.items()) ^ set(after.items())}")
        phase = json.loads(api.expect("GET", NAMESPACE))["status"]["phase"]
        check(phase == "Active", f"the namespace is {phase}")
        check(len(items(api, f"{NAMESPACE}/pods")) == 2, "the deployment has no new pods")
        again = run(kat, "undo", "--namespace=shop", "--confirm", *flags)
        check("nothing to undo" in again, f"a repeat has changed something:\n{again}")
        print(f"{len(after)} objects have their UIDs after {STAY_SECONDS} s")
    finally:
        controllers.kill()


if __name__ == "__main__":
    with_kat(test)
