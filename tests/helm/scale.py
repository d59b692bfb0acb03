"""The scenario `scale`: the chart's defaults through all sizes, a roll-out and lost volumes."""

import time
from contextlib import suppress

from gateway import Gateway, encode
from lab.api import Json
from lab.processes import NETWORK_ERRORS, check, until
from release import CHART, Release, is_ready
from writer import Writer

# The time for which a pod without a quorum is observed.
OBSERVE_SECONDS = 20


def test(release: Release) -> None:
    with Writer(release) as writer:
        with writer.step("helm install with 1", 1, is_outage=True):
            release.show("helm install", release.helm("install", CHART, values={"replicaCount": 1}))
            release.read_password()
        resize(release, writer)
        with writer.step("roll-out", 3):
            release.kubectl("rollout", "restart", "statefulset", release.SET)
        writer.verify()
        for ordinal in 2, 0:
            with writer.step(f"pod {ordinal} loses its volume", 3):
                release.lose_volume(ordinal)
        start_too_few(release, writer)
        start_empty(release, writer)
        writer.verify()


def resize(release: Release, writer: Writer) -> None:
    with writer.step("1 → 3, with helm upgrade", 3):
        release.helm("upgrade", CHART, "--set=replicaCount=3")
    with writer.step("3 → 5", 5):
        release.scale(5)
    release.show("kat-agent status", release.kat_agent("status"))
    with writer.step("5 → 3, with helm upgrade", 3):
        # Since kubectl has scaled, it owns the field.
        release.helm("upgrade", CHART, "--set=replicaCount=3", "--force-conflicts")
    for old, new in (3, 1), (1, 0), (0, 1), (1, 3):
        with writer.step(f"{old} → {new}", new, is_outage=0 in (old, new)):
            release.scale(new)


def start_too_few(release: Release, writer: Writer) -> None:
    """One of three members must not force a quorum."""
    with writer.step("3 → 0", 0, is_outage=True):
        release.scale(0)
    release.scale(1)
    line = release.await_log(0, "resize_waits")
    release.show("the log of pod 0", line)
    check("at least 2" in line and "--replicas 3" in line, "the log does not name the size")
    check_unserved(release, writer, serializable=False)
    with writer.step("0 → 1, which waits, → 3", 3, is_outage=True):
        release.scale(3)


def start_empty(release: Release, writer: Writer) -> None:
    """An empty pod 0 must not bootstrap a cluster beside the volumes of the others."""
    with writer.step("3 → 0", 0, is_outage=True):
        release.scale(0)
    release.kubectl("delete", "persistentvolumeclaim", f"data-{release.SET}-0")
    release.scale(1)
    until("pod 0 runs", lambda: [it for it in release.pods() if it["status"]["phase"] == "Running"])
    check_unserved(release, writer, serializable=True)
    with writer.step("0 → 1 with an empty volume, which waits, → 3", 3, is_outage=True):
        release.scale(3)


def check_unserved(release: Release, writer: Writer, *, serializable: bool) -> None:
    """Checks for a while that the only pod is not ready, and serves no client."""
    writes, deadline = len(writer.times), time.monotonic() + OBSERVE_SECONDS
    requests: dict[str, Json] = {
        "kv/range": {"key": encode("any"), "serializable": serializable},
        "auth/authenticate": {"name": "root", "password": release.password},
    }
    while time.monotonic() < deadline:
        (pod,) = release.pods()
        check(not is_ready(pod) and len(writer.times) == writes, "pod 0 serves alone")
        gateway = Gateway(release.access, pod["status"]["podIP"], timeout=3)
        for path, request in requests.items():
            with suppress(*NETWORK_ERRORS):
                status, text = gateway.send(path, request)
                check(status != 200, f"pod 0 serves {path} alone: {text}")
        time.sleep(1)
