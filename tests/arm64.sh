#!/bin/bash
# Checks the arm64 .deb on x86-64, under emulation: it bootstraps a node, serves the recorded member
# of every storage format, reads the recorded archive, and joins two x86-64 members with an equal hash.
#
#     tests/arm64.sh DIRECTORY NATIVE_PROGRAM PEERS
#
# It needs root, for a network namespace.
set -euo pipefail
[ $$ = 1 ] || exec unshare --net --pid --fork --kill-child --mount-proc bash "$0" "$@"
ip link set lo up
checkout=$PWD native=$(realpath "$2") etcdctl=$(realpath "$3")/etcdctl folder=$(mktemp -d)
trap '[ $? = 0 ] || tail -n 20 "$folder"/*.log; kill -KILL $(jobs -p) 2>/dev/null || :; rm -rf "$folder"' EXIT
dpkg-deb --extract "$1"/kat-agent_*_arm64.deb "$folder/package"
sh deploy/portable.sh "$folder/package/usr/bin/kat-agent"
cd "$folder"
emulated=(qemu-aarch64-static -L /usr/aarch64-linux-gnu "$folder/package/usr/bin/kat-agent")

ctl() { "$etcdctl" --dial-timeout 30s --command-timeout 30s "$@"; }
# retry COMMAND...: repeats a command for a minute, until it succeeds.
retry() {
	local end=$((SECONDS + 60))
	until "$@" >/dev/null 2>&1; do
		[ $SECONDS -lt $end ] || { echo "error: still fails: $*" >&2 && return 1; }
		sleep 0.2
	done
}
stop() { kill "$@" && wait "$@" || [ $? = 143 ]; }
# member NUMBER PROGRAM... FLAG...: starts a member on 127.0.0.NUMBER.
member() {
	local url=http://127.0.0.$1
	"${@:2}" --name "m$1" --listen-client-urls "$url:2379" --advertise-client-urls "$url:2379" \
		--listen-peer-urls "$url:2380" --initial-advertise-peer-urls "$url:2380" >>"m$1.log" 2>&1 &
}

STATE_DIRECTORY=$folder/state RUNTIME_DIRECTORY=$folder/run "${emulated[@]}" init \
	--config package/usr/share/kat-agent/cluster.kat --advertise-address 127.0.0.1 >node.log 2>&1 &
retry grep -q became_leader node.log
ctl get /kat/config/cluster_uid --print-value-only | grep .
stop $!
echo '==> the package bootstraps a cluster'

# The records have etcdctl's commands and their output, without the fields that vary.
stable() { grep -vE '^("(MemberID|Revision|RaftTerm|Endpoint|TTL)" |$)' || :; }
for archive in "$checkout"/tests/released/*/{member,migrated}.tar.gz; do
	rm -rf data && mkdir data && tar -xzf "$archive" -C data --no-same-owner --strip-components 1
	member 1 "${emulated[@]}" etcd --data-dir data
	retry ctl --user root:secret get probe
	# The member has another address now, so its list is left out.
	sed '/^\$ member list/,$d' "${archive%.tar.gz}.txt" >recorded
	sed -n 's/^\$ //p' recorded | while read -ra words; do
		echo "\$ ${words[*]}"
		ctl --user root:secret "${words[@]}" | stable
	done | diff recorded -
	stop $!
	echo "==> it serves ${archive#"$checkout"/}"
done

fixture=$checkout/tests/released/archive-1
KAT_ARCHIVE=$fixture/archive KAT_ARCHIVE_KEY_FILE=$fixture/test.key "${emulated[@]}" archive verify --all |
	grep 'revision 6 is restorable.* 2 keys, 1 leases, 1 users'
echo '==> it restores the archive of format 1'

cluster=m1=http://127.0.0.1:2380,m2=http://127.0.0.2:2380
for number in 1 2; do
	member $number "$native" etcd --initial-cluster $cluster --snapshot-count 10 --snapshot-catchup-entries 10
done
retry ctl get probe
# write NUMBER: writes small, compressible and random values through that member.
write() {
	for key in $(seq 20); do
		ctl --endpoints "127.0.0.$1:2379" put "/small/$key" "$1"
		seq $((key * 1000)) | ctl --endpoints "127.0.0.$1:2379" put "/text/$key"
		head -c 20000 /dev/urandom | ctl --endpoints "127.0.0.$1:2379" put "/random/$key"
	done >/dev/null
}
write 1
retry ctl member add m3 --peer-urls http://127.0.0.3:2380
member 3 "${emulated[@]}" etcd --initial-cluster $cluster,m3=http://127.0.0.3:2380 --initial-cluster-state existing
retry ctl --endpoints 127.0.0.3:2379 get probe
write 3
# A linearizable read shows that each member has applied all writes.
for number in 1 2 3; do ctl --endpoints "127.0.0.$number:2379" get probe; done
ctl endpoint hashkv --cluster | tee hashes
[ "$(wc -l <hashes)" = 3 ] && [ "$(cut -d, -f2- hashes | sort -u | wc -l)" = 1 ] || {
	echo 'error: the members have different hashes' >&2
	exit 1
}
echo '==> it joins two x86-64 members, with an equal hash'
