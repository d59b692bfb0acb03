#!/bin/sh
# Runs etcd's own suites `common` and `e2e` against a program that takes etcd's place.
#
#   run.sh FOLDER PROGRAM STOCK_TOOLS [PATTERN]
#
# The tests use fixed ports, and some leave processes behind when they fail. So each test has
# namespaces of its own for the network and for processes, and several run at a time.
# FOLDER keeps the programs and the log of each test. PATTERN selects tests by their names, like
# `e2e/TestCtlV3Member`. The exit code is 1 if a test fails that `exceptions.txt` does not list.
# With KAT_SUITES_MIXED=1, stock etcd is the "last release" that some tests upgrade from.
set -eu
from=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1"
to=$(cd "$1" && pwd)
program=$2 tools=$3 pattern=${4:-.}
module=go.etcd.io/etcd/tests/v3
export PATH="$PATH:/usr/sbin:/sbin"

isolated='unshare --map-root-user --net --pid --fork --kill-child --mount-proc'
# TestEtcdPeerLocalAddr needs a second address, and finds it by the default route.
network='ip link set lo up && ip address add 198.18.0.1 dev lo &&
	ip route add default dev lo src 198.18.0.1'
$isolated sh -c "$network" || {
	echo 'error: each test needs a network namespace, and this user cannot make one' >&2
	echo '  fix: install the Debian package iproute2, and run this as root' >&2
	exit 1
}

echo "==> building etcd's suites"
rm -rf "$to/bin" "$to/logs" "$to/tests"
mkdir -p "$to/bin" "$to/logs/common" "$to/logs/e2e" "$to/tests/run"
cd "$from"
for suite in common e2e; do
	CGO_ENABLED=0 go test -c -trimpath -gcflags=all=-dwarf=false -vet=off -tags e2e -o "$to/$suite.test" "$module/$suite"
done
ln -s "$program" "$to/bin/etcd"
ln -s "$tools/etcdctl" "$tools/etcdutl" "$to/bin"
[ -z "${KAT_SUITES_MIXED:-}" ] || ln -s "$tools/etcd" "$to/bin/etcd-last-release"
# The tests look for their certificates in `../fixtures`.
ln -s "$(go list -m -f '{{.Dir}}' "$module")/fixtures" "$to/tests"
cd "$to/tests/run"

for suite in common e2e; do
	"$to/$suite.test" -test.list '^Test' | sed -n "s|^Test|$suite/Test|p"
done | grep -E -- "$pattern" >"$to/names" || {
	echo "error: no test has a name like $pattern" >&2
	exit 1
}

echo "==> running $(wc -l <"$to/names") tests; their logs are in $to/logs"
export from to isolated network
one_test='
	name=$0 log=$to/logs/$0.log
	TMPDIR=$(mktemp -d) && export TMPDIR || exit 255
	$isolated sh -c "$network && exec \"\$@\"" - "$to/${name%/*}.test" \
		-test.run "^${name#*/}\$" -test.v -test.timeout 15m -bin-dir "$to/bin" >"$log" 2>&1
	code=$?
	rm -rf "$TMPDIR"
	if [ $code != 0 ]; then
		if grep -qx "$name" "$from/exceptions.txt"; then echo "excepted $name"
		else echo "FAILED   $name"; fi
	elif grep -q "^--- SKIP" "$log"; then echo "skipped  $name"
	else echo "passed   $name"; fi'
# These tests have time limits, so they run alone. The first look for watches that lists starve, and
# one slow fsync of the machine would exceed their 150 ms too, so their data is in memory if it fits.
# The last hashes 100 passwords and runs etcdctl 400 times in 40 s.
timed='TestWatchDelay|CertCNWithWithConcurrentOperation'
memory=$(df -Pk /dev/shm 2>/dev/null | awk 'NR == 2 && $4 > 1048576 { print "/dev/shm" }')
{
	grep -vE $timed "$to/names" | xargs -r -P 4 -n 1 sh -uc "$one_test"
	grep -E $timed "$to/names" | TMPDIR=${memory:-${TMPDIR:-/tmp}} xargs -r -n 1 sh -uc "$one_test"
} | tee "$to/outcomes"

count() { grep -c "^$1 *$2" "$to/outcomes" || true; }
for suite in common e2e; do
	echo "$suite: $(count passed $suite) passed, $(count FAILED $suite) failed," \
		"$(count skipped $suite) skipped, $(count excepted $suite) listed in exceptions.txt"
done
[ "$(wc -l <"$to/outcomes")" = "$(wc -l <"$to/names")" ] && ! grep '^FAILED' "$to/outcomes"
