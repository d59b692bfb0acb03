#!/bin/bash
# Records an archive for tests/wire/archiving/restores.rs, in a network namespace; it needs root.
#
#     tests/released/record-archive.sh KAT_AGENT PEERS tests/released/archive-FORMAT
#
# The key protects nothing but this test.
set -eu
[ -n "${IS_INSIDE:-}" ] || IS_INSIDE=1 exec unshare --net bash "$0" "$@"
kat=$(realpath "$1") peers=$(realpath "$2") data=$(mktemp -d)
mkdir "$3" && cd "$3" && ip link set lo up
trap 'kill $!; wait; rm -rf "$data"' EXIT
export ETCDCTL_ENDPOINTS=127.0.0.1:2379
ctl() { "$peers/etcdctl" "$@"; }
start() { "$kat" etcd --data-dir "$data" --log-level error & until ctl endpoint health; do :; done; }

start
ctl put base base
kill $! && wait
"$kat" archive keygen test.key
export KAT_ARCHIVE=./archive KAT_ARCHIVE_KEY_FILE=test.key
start
"$kat" archive verify
ctl user add root:secret && ctl auth enable
export ETCDCTL_USER=root:secret
ctl put leased leased --lease "$(ctl lease grant 900 | cut -d' ' -f2)"
ctl put /app/a one && ctl put /app/b two
"$kat" archive status
ctl del /app/ --prefix
"$kat" archive verify
