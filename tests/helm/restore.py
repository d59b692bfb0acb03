"""The scenario `restore`: a new release starts from the archive in MinIO, and does so only once."""

import socket
from pathlib import Path

from lab.api import Json
from lab.network import GATEWAY
from lab.processes import Server, check, run, until
from release import CHART, Release
from writer import Writer

PORT = 9000
USER, SECRET = "archivist", "a-secret-of-the-test"


def test(release: Release) -> None:
    key = release.scratch / "archive.key"
    run(release.programs.kat, "archive", "keygen", key)
    release.put_secret("key", {"archive.key": key.read_text()})
    release.put_secret("bucket", {"AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": SECRET})
    with start_minio(release):
        until("MinIO listens", lambda: socket.create_connection((GATEWAY, PORT))).close()
        writer = Writer(release)
        fill_and_delete(release, writer)
        restore(release, writer)


def values(restore_from: str) -> Json:
    archive = {
        "url": "s3://kat/app",
        "endpoint": f"http://{GATEWAY}:{PORT}",
        "keySecret": "key",
        "credentialsSecret": "bucket",
        "restore": restore_from,
    }
    return {"archive": archive}


def start_minio(release: Release) -> Server:
    minio, data = release.programs.minio, release.scratch / "minio"
    check(minio.exists(), f"{minio} is missing: run `make buckets`")
    # MinIO takes a directory for a bucket.
    (data / "kat").mkdir(parents=True)
    command: list[str | Path] = [
        *("env", f"HOME={release.scratch}", "MINIO_BROWSER=off", "MINIO_UPDATE=off"),
        *(f"MINIO_ROOT_USER={USER}", f"MINIO_ROOT_PASSWORD={SECRET}"),
        *(minio, "server", "--quiet", f"--address={GATEWAY}:{PORT}", data),
    ]
    return Server(release.cluster.folders.logs / "minio.log", *command)


def fill_and_delete(release: Release, writer: Writer) -> None:
    with writer:
        with writer.step("helm install with an archive", 3, is_outage=True):
            release.helm("install", CHART, values=values(""))
            release.read_password()
        release.show("kat-agent archive status", release.kat_agent("archive", "status"))
    # No wait for the archive: the leader uploads the last writes when it stops.
    release.helm("uninstall")
    until("the pods are gone", lambda: not release.pods())
    release.kubectl("delete", "persistentvolumeclaims", "--all")


def restore(release: Release, writer: Writer) -> None:
    with writer:
        with writer.step("helm install with archive.restore=latest", 3, is_outage=True):
            release.helm("install", CHART, values=values("latest"))
            release.read_password()
        writer.verify()
        # A second restore would give another cluster id, or lose the writes since the last upload.
        with writer.step("all pods restart", 3, is_outage=True):
            release.kubectl("delete", "pods", "--all")
        with writer.step("pod 0 loses its volume", 3):
            release.lose_volume(0)
        writer.verify()
