#!/bin/sh
# Installs the image and the chart under a real kubelet, and runs the scenarios of main.py.
#
#   run.sh TARGET_DIR PROGRAM PEERS ['SCENARIO…']
#
# PROGRAM is kat-agent, and PEERS the directory of `make peers`. Without names, all scenarios run.
# KAT_PREVIOUS is the program of `make previous`, for the scenario `upgrade`.
# The emulated node needs two idle cores: beside other work, writes pause, and scenarios fail.
# The downloads, and the logs of the last run, are in TARGET_DIR/helm-lab.
#
# All processes run in a network namespace without a route to the outside, and end with the script.
set -eu
[ $# -ge 3 ] || { echo "usage: run.sh TARGET_DIR PROGRAM PEERS ['SCENARIO…']" >&2; exit 2; }
from=$(cd "$(dirname "$0")" && pwd)
export PATH="$PATH:/usr/sbin:/sbin"

sh "$from/fetch.sh" "$1/helm-lab"

isolated='unshare --map-root-user --net --pid --fork --kill-child --mount-proc'
$isolated ip tuntap add node mode tap || {
	echo 'error: the test needs a network namespace with a tap device, and cannot make one' >&2
	echo '  fix: run this as root, on a machine with /dev/net/tun' >&2
	exit 1
}
exec $isolated python3 -B -u "$from/main.py" "$1" "$2" "$3" ${4:-}
