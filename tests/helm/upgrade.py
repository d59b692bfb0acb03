"""The scenario `upgrade`: from the chart and the program of the last release, under writes."""

from pathlib import Path

from lab import images
from lab.cluster import Folders
from lab.processes import run, until
from release import CHART, Release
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
    with Writer(release) as writer:
        with writer.step(f"helm install of {commit}", 3, is_outage=True):
            release.helm("install", release.scratch / "deploy/helm/kat", f"--set=image.tag={TAG}")
            release.read_password()
        with writer.step("helm upgrade --reuse-values", 3):
            release.helm("upgrade", CHART, "--reuse-values", "--set=image.tag=latest")
        with writer.step("helm upgrade to the new defaults", 3):
            release.helm("upgrade", CHART, "--reset-values")
        status = until("the status is OK", lambda: release.kat_agent("status", "--check"))
        release.show("kat-agent status", status)
        writer.verify()
