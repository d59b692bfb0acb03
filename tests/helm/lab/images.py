"""File trees of programs, and image archives made of such trees."""

import hashlib
import io
import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

from .processes import run


def install(program: Path, root: Path, name: str = "") -> None:
    """Copies a program into /usr/bin of a tree, with the libraries that it needs."""
    copies = {root / "usr/bin" / (name or program.name): program}
    # ldd fails for a static program.
    listed = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    for library in map(Path, re.findall(r"(/\S+) \(0x", listed)):
        # The tree has no ld.so.conf, which may name the library's directory on this machine.
        is_loader = library.name.startswith("ld-linux")
        folder = library.parent.relative_to("/") if is_loader else "usr/lib"
        copies[root / folder / library.name] = library
    for copy, original in copies.items():
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(original, copy)


def install_shell(downloads: Path, root: Path) -> None:
    """Copies BusyBox into /bin of a tree, with a link for each of its commands."""
    (root / "bin").mkdir(parents=True)
    busybox = next((downloads / "debian").glob("**/bin/busybox"))
    shutil.copy(busybox, root / "bin")
    for name in set(run(busybox, "--list").split()) - {"busybox"}:
        (root / "bin" / name).symlink_to("busybox")


def pack(archive: Path, tag: str, root: Path, command: list[str]) -> Path:
    """Writes an image of one layer, in the format of `docker save`."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        tar.add(root, ".")
    digest = hashlib.sha256(layer.getvalue()).hexdigest()
    config = {
        "os": "linux",
        "architecture": "amd64",
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        "config": {"Env": ["PATH=/usr/bin:/bin"], "Cmd": command},
    }
    manifest = [{"RepoTags": [tag], "Config": "config", "Layers": ["layer"]}]
    files = {
        "layer": layer.getvalue(),
        "config": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    }
    with tarfile.open(archive, "w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return archive
