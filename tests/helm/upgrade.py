"""The scenario `upgrade`: from the last release's chart and program and back, under writes."""

from pathlib import Path

from lab import images
from lab.cluster import Folders
from lab.processes import check, run, until
from release import CHART, VERSION, Release
from writer import Writer

TAG = "previous"


def pack_image(folders: Folders, program: Path) -> Path:
    root, stripped = folders.scratch / "image-previous", folders.scratch / "kat-agent"
    run("strip", "-o", stripped, program)
    images.install(stripped, root)
    (root / "usr/local").symlink_to(".")
    archive = folders.scratch / "previous.tar"
    return images.pack(archive, f"localhost/kat-etcd:{TAG}", root, ["kat-agent"])


def test(release: Release, program: Path) -> None:
    """The directory of the program has the name of its commit."""
    archive, commit = release.scratch / "previous.tar", program.parent.name
    run("git", "-C", CHART.parents[2], "archive", "--output", archive, commit, "deploy")
    run("tar", "--extract", "--no-same-owner", "--file", archive, "--directory", release.scratch)
    previous = [release.scratch / "deploy/helm/kat", f"--set=image.tag={TAG}"]
    with Writer(release) as writer:
        with writer.step(f"helm install of {commit}", 3, is_outage=True):
            release.helm("install", *previous)
            release.read_password()
        with writer.step("a roll-back from a pod that cannot start", 3):
            release.helm("upgrade", CHART, "--set=image.tag=absent,image.pullPolicy=Never")
            until("the roll-out stops", lambda: "NeverPull" in release.kubectl("get", "pods"))
            release.helm("upgrade", *previous)
            release.kubectl("delete", "pod", f"{release.SET}-2", "--ignore-not-found")
        with writer.step("helm upgrade --reuse-values", 3):
            release.helm("upgrade", CHART, "--reuse-values", f"--set=image.tag={VERSION}")
        with writer.step("helm upgrade to the new defaults", 3):
            release.helm("upgrade", CHART, "--reset-values")
        check_version(release, VERSION)
        writer.verify()
        with writer.step(f"a roll-back to {commit}", 3):
            release.helm("upgrade", *previous)
            for ordinal in (2, 1, 0):
                roll_back_pod(release, ordinal)
        check_version(release, run(program, "--version").split()[1])
        writer.verify()


def roll_back_pod(release: Release, ordinal: int) -> None:
    """Follows the changelog: the pod refuses its volume, and gets a new one."""
    pod = f"{release.SET}-{ordinal}"
    until(f"{pod} refuses its volume", lambda: "KAT-E0306" in release.kubectl("logs", pod))
    release.lose_volume(ordinal)


def check_version(release: Release, version: str) -> None:
    until("the status is OK", lambda: release.kat_agent("status", "--check"))
    status = release.kat_agent("status")
    release.show("kat-agent status", status)
    rows = [line for line in status.splitlines() if {"voter", version} <= set(line.split())]
    check(len(rows) == 3, f"not all members run {version}")
