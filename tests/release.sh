#!/bin/sh
# Checks the program in the .deb of `make release`, outside the checkout: it needs no new libraries,
# names the commit, and bootstraps a cluster.
#
#     tests/release.sh DIRECTORY PEERS
#
# It needs root, for a network namespace.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
dpkg-deb --extract "$1"/kat-agent_*_amd64.deb "$folder"
export program="$folder/usr/bin/kat-agent" etcdctl="$(realpath "$2")/etcdctl"

sh deploy/portable.sh "$program"
"$program" version | grep ", commit $(git rev-parse --short HEAD)\$" || {
	echo "error: not the program of this commit: $("$program" version)" >&2
	exit 1
}

cd "$folder"
STATE_DIRECTORY=$folder/state RUNTIME_DIRECTORY=$folder/run unshare --net sh -euc '
	ip link set lo up
	"$program" init --config usr/share/kat-agent/cluster.kat --advertise-address 127.0.0.1 >log 2>&1 &
	trap "kill $! && wait" EXIT
	timeout 60 sh -c "until grep -q became_leader log; do sleep 0.1; done" || { cat log; exit 1; }
	"$etcdctl" get /kat/config/cluster_uid --print-value-only | grep .
'
echo '==> the package bootstraps a cluster'
