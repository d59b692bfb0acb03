"""The emulated node: its disk, the command that starts it, and its persistent volumes."""

import json
import shutil
from pathlib import Path
from string import Template

from . import images
from .api import Json
from .network import GATEWAY, NODE, PODS, TAP
from .processes import run

FILES = Path(__file__).parent.parent / "node"

# A volume is used once, so that a new claim is always empty.
VOLUMES = 100

PROGRAMS = ("containerd", "containerd-shim-runc-v2", "ctr", "runc")
PLUGINS = ("bridge", "host-local", "loopback")
MODULES = (
    "virtio virtio_ring virtio_pci virtio_pci_legacy_dev virtio_pci_modern_dev "
    "virtio_net net_failover failover overlay bridge stp llc veth"
).split()

KERNEL_OPTIONS = [
    "root=/dev/nvme0n1 rootwait rw devtmpfs.mount=1 console=ttyS0 quiet panic=-1",
    f"init=/init NODE={NODE} GATEWAY={GATEWAY}",
    # On a busy machine, the kernel's checks of its timers would fail.
    "no_timer_check tsc=reliable nowatchdog",
    # With random addresses, QEMU would translate a program again for each of its processes.
    "norandmaps",
    "mitigations=off init_on_alloc=0 apparmor=0 audit=0",
]

# The variables of every container. An idle member needs about 40 times the CPU that it needs on the
# host. With raft's default timers, even two members of stock etcd then stall for half a minute.
ENVIRONMENT = ["ETCD_HEARTBEAT_INTERVAL=500", "ETCD_ELECTION_TIMEOUT=3000"]


def build_disk(downloads: Path, scratch: Path, kubeconfig: Path, archives: list[Path]) -> Path:
    """Builds the root file system, with the image archives that the node imports at its start."""
    root, pause, disk = scratch / "node", scratch / "pause", scratch / "disk"
    for name in "dev", "proc", "sys", "run", "tmp", "images", "var/log":
        (root / name).mkdir(parents=True)
    (root / "var/run").symlink_to("/run")
    for number in range(VOLUMES):
        (root / f"volumes/{number}").mkdir(parents=True)
    install_programs(downloads, root)
    configure(downloads, root, kubeconfig)

    images.install_shell(downloads, pause)
    images.pack(root / "images/pause.tar", "localhost/pause:latest", pause, ["sleep", "1d"])
    for archive in archives:
        shutil.copy(archive, root / "images")
    # The kernel would otherwise fill the inode tables and the journal in the background.
    options = ["-E", "assume_storage_prezeroed=1", "-d", str(root)]
    run("mkfs.ext4", "-q", *options, disk, "32G")
    return disk


def install_programs(downloads: Path, root: Path) -> None:
    debian = downloads / "debian"
    images.install_shell(downloads, root)
    images.install(downloads / "conda/bin/kubelet", root)
    for name in PROGRAMS:
        images.install(next(debian.glob(f"usr/*bin/{name}")), root)
    # The kubelet passes options that BusyBox lacks.
    for name in "mount", "umount":
        images.install(Path("/bin", name), root)
    plugins = root / "usr/lib/cni"
    plugins.mkdir(parents=True)
    for name in PLUGINS:
        shutil.copy(debian / "usr/lib/cni" / name, plugins)
    release = next(debian.glob("**/lib/modules/*"))
    modules = root / "lib/modules" / release.name
    modules.mkdir(parents=True)
    for module in release.glob("**/*.ko*"):
        if module.name.split(".")[0] in MODULES:
            shutil.copy(module, modules)
    shutil.copy(FILES / "init", root)


def base_spec(downloads: Path) -> Json:
    """The OCI specification from which containerd starts each container."""
    spec: Json = json.loads(run(downloads / "debian/usr/bin/ctr", "oci", "spec"))
    spec["process"]["env"] = ENVIRONMENT
    # Without a base, containerd removes these limits itself.
    del spec["process"]["rlimits"]
    return spec


def configure(downloads: Path, root: Path, kubeconfig: Path) -> None:
    bridge = {
        "cniVersion": "0.4.0",
        "name": "pods",
        "type": "bridge",
        "isDefaultGateway": True,
        "ipam": {"type": "host-local", "subnet": PODS},
    }
    files = {
        "kubeconfig": kubeconfig.read_text(),
        "kubelet.yaml": Template((FILES / "kubelet.yaml").read_text()).substitute(GATEWAY=GATEWAY),
        "containerd/config.toml": (FILES / "containerd.toml").read_text(),
        "containerd/base.json": json.dumps(base_spec(downloads)),
        "cni/net.d/pods.conf": json.dumps(bridge),
        "hosts": "127.0.0.1 localhost\n",
        "machine-id": "1" * 32,
        "passwd": "root:x:0:0::/:/bin/sh\n",
        "resolv.conf": "",
    }
    for name, text in files.items():
        path = root / "etc" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def command(downloads: Path, disk: Path) -> list[str]:
    """The command that runs the node. Its output is the console."""
    kernel = next((downloads / "debian/boot").glob("vmlinuz-*"))
    return [
        "qemu-system-x86_64",
        *("-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio"),
        # The emulation of AVX is slower than the code without it.
        *("-accel", "tcg", "-cpu", "Westmere", "-smp", "2", "-m", "4G"),
        *("-kernel", str(kernel)),
        *("-append", " ".join(KERNEL_OPTIONS)),
        # The kernel has a built-in driver for NVMe, so it needs no initial RAM disk.
        *("-drive", f"id=disk,file={disk},format=raw,if=none,cache=unsafe"),
        *("-device", "nvme,drive=disk,serial=disk"),
        *("-netdev", f"tap,id=lab,ifname={TAP},script=no,downscript=no"),
        *("-device", "virtio-net-pci,netdev=lab,romfile="),
    ]


def volume(number: int) -> Json:
    """A PersistentVolume for a directory of the node. Unlike `hostPath`, `local` obeys fsGroup."""
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": f"volume-{number}"},
        "spec": {
            "local": {"path": f"/volumes/{number}"},
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "10Gi"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
    }
