#!/bin/sh
# Checks clusters of a program that takes etcd's place with etcd's robustness models: see main.go.
#
#   run.sh FOLDER PROGRAM [RUNS] [SEED]
#
# The runs have consecutive seeds. The default is 30 runs from seed 1, or one run if SEED is given.
# Each run has namespaces of its own, so no packet leaves it and no member outlives it.
# With DISTANT=1, the third member is 100 ms and 10 Mbit/s away from the others.
# FOLDER keeps the logs, the data and the history of each failed run.
set -eu
from=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1"
to=$(cd "$1" && pwd)
program=$(realpath -e "$2") first=${4:-1}
if [ -n "${4:-}" ]; then runs=${3:-1}; else runs=${3:-30}; fi
export PATH="$PATH:/usr/sbin:/sbin" CGO_ENABLED=0

for number in "$runs" "$first"; do
	case $number in 0* | *[!0-9]*)
		echo "error: RUNS and SEED must be positive integers, not $number" >&2
		exit 1
	esac
done

isolated='unshare --map-root-user --net --pid --fork --kill-child --mount-proc'
$isolated ip link add type veth || {
	echo 'error: each run needs network namespaces, and this user cannot make them' >&2
	echo '  fix: install the Debian package iproute2, and run this as root' >&2
	exit 1
}

echo '==> checking and building the robustness test'
cd "$from"
unformatted=$("$(go env GOROOT)/bin/gofmt" -l .)
[ -z "$unformatted" ] || {
	echo "error: gofmt would change these files in $from:" $unformatted >&2
	exit 1
}
go vet -buildvcs=false -trimpath -gcflags=all=-dwarf=false .
go build -gcflags=all=-dwarf=false -buildvcs=false -trimpath -ldflags='-s -w' -o "$to/robustness" .

echo "==> running $program under faults"
passed=0
for seed in $(seq "$first" $((first + runs - 1))); do
	# A repeated run must not replace the evidence of a rare failure.
	run=$(mktemp -d "$to/seed-$seed.XXXX")
	# Under this name, kat-agent takes etcd's flags.
	ln -s "$program" "$run/etcd"
	if (cd "$run" && $isolated "$to/robustness" "$seed" >run.log 2>&1); then
		echo "passed seed $seed: $(tail -n 1 "$run/run.log")"
		passed=$((passed + 1))
		rm -rf "$run"
	else
		echo "FAILED seed $seed: $(tail -n 1 "$run/run.log")"
		echo "  logs:   $run"
		echo "  repeat: make robustness SEED=$seed${DISTANT:+ DISTANT=1} PROGRAM='$program'"
	fi
done
echo "$passed of $runs runs passed"
[ "$passed" = "$runs" ]
