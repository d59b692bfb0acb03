#!/bin/sh
# Downloads the programs of the lab into FOLDER, unless they are there: Kubernetes, Helm and CoreDNS
# from conda-forge, and the node's kernel and container runtime from Debian. Only QEMU and the tools
# for the node's disk and network are installed on this machine.
#
#   fetch.sh FOLDER
set -eu
mkdir -p "$1" && cd "$1"
export PATH="$PATH:/usr/sbin:/sbin"

fail() { printf 'error: %s\n  fix: %s\n' "$1" "$2" >&2; exit 1; }

[ "$(uname -m)" = x86_64 ] && command -v apt-get >/dev/null ||
	fail 'the lab is made of Debian packages for x86-64' 'run this on such a machine'

missing=
for pair in qemu-system-x86_64:qemu-system-x86 mkfs.ext4:e2fsprogs ip:iproute2 \
	openssl:openssl python3:python3; do
	command -v "${pair%:*}" >/dev/null || missing="$missing ${pair#*:}"
done
if [ -n "$missing" ]; then
	[ "$(id -u)" = 0 ] || fail 'packages are missing' "as root, apt-get install$missing"
	echo "==> installing:$missing"
	apt-get update -qq
	apt-get install -qq --yes --no-install-recommends -o DPkg::Lock::Timeout=300 \
		$missing >/dev/null
fi

if [ ! -x conda/bin/kubelet ]; then
	echo '==> installing Kubernetes, Helm and CoreDNS'
	command -v micromamba >/dev/null ||
		fail 'Kubernetes is installed with micromamba' 'follow https://mamba.readthedocs.io'
	micromamba create --yes --quiet --prefix "$PWD/conda" --override-channels \
		--channel conda-forge kubernetes-server=1.34.3 kubernetes-client=1.34.3 \
		kubernetes-helm=4 coredns
fi

if [ ! -d debian ]; then
	echo "==> unpacking the node's kernel and container runtime"
	rm -rf unpacking && mkdir unpacking && cd unpacking
	kernel=$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/^ *Depends: //p')
	apt-get download -qq "$kernel" busybox-static containerd containernetworking-plugins runc
	for package in *.deb; do dpkg-deb --extract "$package" . && rm "$package"; done
	cd .. && mv unpacking debian
fi
