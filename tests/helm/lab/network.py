"""The lab's addresses, from the ranges for documentation, and its side of the node's network."""

from pathlib import Path

from .processes import run

TAP = "node"
GATEWAY = "192.0.2.1"
NODE = "192.0.2.2"
PODS = "198.51.100.0/24"
SERVICES = "203.0.113.0/24"
API_SERVICE = "203.0.113.1"


def configure(folder: Path) -> None:
    """Configures the namespaces of run.sh, so that a test reaches pods and Services by name."""
    commands = [
        "link set lo up",
        f"tuntap add {TAP} mode tap",
        f"address add {GATEWAY}/24 dev {TAP}",
        f"link set {TAP} up",
        f"route add {PODS} via {NODE}",
        # A server on 0.0.0.0 then accepts the connections to its port of every Service.
        f"route add local {SERVICES} dev lo",
    ]
    run("ip", "-batch", "-", stdin="\n".join(commands))
    resolver = folder / "resolv.conf"
    resolver.write_text(f"nameserver {GATEWAY}\n")
    run("mount", "--bind", resolver, "/etc/resolv.conf")
