"""The scenario `snapshot`: the manual's commands take a snapshot out of a release and back in."""

from gateway import encode
from lab.processes import check, run
from release import CHART, Release
from writer import Writer

ROOT = CHART.parents[2]


class Kat(Release):
    """The release of the manual."""

    NAME = SET = "kat"


def blocks() -> list[str]:
    page = (ROOT / "docs/kubernetes.md").read_text()
    section = page.split("\n## Back up and restore\n")[1].split("\n## ")[0]
    return [block.split("```")[0] for block in section.split("```sh\n")[1:]]


def type_lines(release: Release, block: str) -> None:
    programs = "; ".join(
        f'{name}() {{ command {name} --namespace {release.namespace} "$@"; }}'
        for name in ("kubectl", "helm")
    )
    # An indented line continues a command.
    for line in block.replace("\n ", " ").splitlines():
        run("bash", "-c", f"{programs}; cd '{release.scratch}' && {line}")


def test(release: Release) -> None:
    save, verify, restore = blocks()
    (release.scratch / "deploy").symlink_to(ROOT / "deploy")
    (release.scratch / "kat.yaml").write_text("archive: {url: local}\n")
    writer = Writer(release)
    with writer, writer.step("helm install", 3, is_outage=True):
        release.helm("install", CHART, "--values", release.scratch / "kat.yaml")
        release.read_password()
    type_lines(release, save + verify)
    seen = release.member().call("kv/put", key=encode("/lost"))["header"]["revision"]
    with writer:
        with writer.step("the manual's restore", 3, is_outage=True):
            type_lines(release, restore)
        writer.verify()
        check(not release.member().read("/lost"), "a key from after the snapshot exists")
        _, text = release.member().send("kv/range", {"key": encode("/lost"), "revision": seen})
        check("compacted" in text, f"a watcher would not notice the restore: {text}")
        with writer.step("all pods restart", 3, is_outage=True):
            release.kubectl("delete", "pods", "--all")
        writer.verify()
