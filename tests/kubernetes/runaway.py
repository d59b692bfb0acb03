"""Fills three members with a custom resource, and checks that `auto` closes it and nothing else.

Start it through run.sh with KAT_TEST=runaway. After a failure the logs are kept.
"""

import json
import os

from servers import check, run, until, with_kat

QUOTA_BYTES = 32 << 20
OBJECT_BYTES = 200_000
PREFIX = "/registry/example.com/reports/"
REPORTS = "/apis/example.com/v1/namespaces/default/reports"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
# The deletion of such an object begins with an update.
FINALIZED = {f"report-{number}" for number in range(5)}

SCHEMA = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
DEFINITION = {
    "metadata": {"name": "reports.example.com"},
    "spec": {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "reports", "kind": "Report"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": SCHEMA}],
    },
}


class Lease:
    """A Lease object, as a kubelet or a controller renews it. Every renewal must succeed."""

    def __init__(self, api):
        self.api = api
        self.renewals = 0
        self.object = json.loads(api.expect("POST", LEASES, {"metadata": {"name": "node-a"}}))

    def renew(self):
        self.renewals += 1
        self.object["spec"] = {"holderIdentity": f"holder-{self.renewals}"}
        self.object = json.loads(self.api.expect("PUT", f"{LEASES}/node-a", self.object))


def create(api, name):
    metadata = {"name": name, "finalizers": ["example.com/keep"] if name in FINALIZED else []}
    report = {"apiVersion": "example.com/v1", "kind": "Report", "metadata": metadata}
    return api.call("POST", REPORTS, {**report, "text": "v" * OBJECT_BYTES})


def delete(api, name):
    report = json.loads(api.expect("DELETE", f"{REPORTS}/{name}"))
    if name in FINALIZED:
        report["metadata"]["finalizers"] = []
        api.expect("PUT", f"{REPORTS}/{name}", report)


def run_away(api, lease):
    """Creates objects until 20 are refused, and returns how many were taken."""
    taken, refusals = 0, 0
    while refusals < 20:
        status, text = create(api, f"report-{taken}")
        if status == 201:
            taken += 1
        else:
            check(f"prefix quota exceeded: {PREFIX}" in text, f"another refusal: {text[:300]}")
            refusals += 1
        check(taken * OBJECT_BYTES < QUOTA_BYTES, "the prefix was never closed")
        lease.renew()
    return taken


def test(kat, members, api, kubernetes):
    def ask(*command):
        endpoints = ",".join(member.client_url for member in members)
        return run(kat, *command, f"--endpoints={endpoints}", *members[0].client_tls_flags())

    def await_closed(count):
        for member in members:
            what = f"{member.name} has {count} closed prefixes"
            until(what, lambda member=member: member.metric("kat_prefix_closed") == count)

    print("==> starting three members and the kube-apiserver", flush=True)
    os.environ["KAT_PREFIX_QUOTAS"] = "auto"
    for member in members:
        member.start(kat, "etcd", f"--quota-backend-bytes={QUOTA_BYTES}")
    for member in members:
        member.await_ready()
    api.start(kubernetes / "bin/kube-apiserver", members)
    until("the kube-apiserver is ready", lambda: api.call("GET", "/readyz")[0] == 200)
    api.expect("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION)
    until("the resource is served", lambda: api.call("GET", REPORTS)[0] == 200)

    print("==> a custom resource runs away", flush=True)
    lease = Lease(api)
    taken = run_away(api, lease)
    await_closed(1)
    largest = json.loads(ask("du", "-o", "json"))["rows"][0]
    check((largest["prefix"], largest["keys"]) == (PREFIX, taken), f"du names {largest}")
    busiest = json.loads(ask("top", "--once", "-o", "json"))["rows"][0]
    check(busiest["key"] == PREFIX, f"top names {busiest}")
    status = ask("status")
    check(f"prefix {PREFIX}default/ is closed" in status, f"the status does not name it:\n{status}")
    print(ask("du", "--limit=3"), ask("top", "--once"), status, sep="\n")
    api.expect("POST", "/api/v1/namespaces/default/configmaps", {"metadata": {"name": "other"}})

    print("==> its objects are deleted", flush=True)
    for number in range(taken):
        delete(api, f"report-{number}")
        lease.renew()
    await_closed(0)
    status, text = create(api, "afterwards")
    check(status == 201, f"the prefix stays closed: {text[:300]}")
    for member in members:
        check(not member.metric("etcd_debugging_server_alarms"), f"{member.name} has an alarm")
        check("NOSPACE" not in member.log.read_text(), f"{member.name} has logged NOSPACE")
    print(f"closed after {taken} objects; {lease.renewals} renewals of a Lease, none failed")


if __name__ == "__main__":
    with_kat(test)
