#!/bin/bash
# Records what a release stores, and what it answers on that data, for tests/wire/released/.
#
#     SLOT=N tests/released/record.sh KAT_AGENT PEERS tests/released/COMMIT [migrated | large]
#
# KAT_AGENT is the program of the release, PEERS the directory of `make peers`. The script needs
# root: it runs in namespaces of its own, so that no path or name of this machine is recorded. With
# `migrated` it records only the member that was taken over, for a format that no other one has.
# With `large` it records only a member with 90 MiB of values, for the conversion of large rows.
# Each release has a SLOT of its own, from 0 to 9. It selects the addresses and ports, so that the
# tests of all releases can run at the same time.
#
# Every member is restarted once, which flushes its store, and is killed after further writes,
# which are then in the raft log only. The keys in agent.tar.gz protect nothing but this test.
set -eu
[ -n "${IS_INSIDE:-}" ] || IS_INSIDE=1 exec unshare --net --mount --uts bash "$0" "$@"
kat=$(realpath "$1") peers=$(realpath "$2")
mkdir -p "$3" && out=$(realpath "$3")
hostname node-a && ip link set lo up && mount -t tmpfs tmpfs /mnt && cd /mnt
net=127.73.$((45 + SLOT)) port=$((7470 + 10 * SLOT))
pids=()
trap 'kill -KILL "${pids[@]}" 2>/dev/null || true' EXIT

ctl() { "$peers/etcdctl" --endpoints "$endpoint" --user root:secret "$@" 2>>ctl.log; }
start() { env -i HOME=/mnt/home "$@" 2>>server.log & pids+=($!); }
stop() { kill "-$1" "${pids[@]}"; wait "${pids[@]}" 2>/dev/null || true; pids=(); }
await() {
	for _ in $(seq 100); do ctl get probe >/dev/null && return; sleep 0.2; done
	cat server.log ctl.log; exit 1
}
revision() { ctl get probe -w fields | sed -n 's/^"Revision" : //p'; }
pack() { tar --owner=0 --group=0 --exclude=agent.sock --sparse -c "${@:2}" | gzip -9n >"$out/$1"; }

write_before_restart() {
	for value in 1 2 3; do ctl put /data/counter $value; done
	ctl put /data/deleted gone && ctl del /data/deleted
	compacted=$(revision) && ctl compact "$compacted"
	ctl put /data/empty '' && ctl put '/data/größe ✓' 'ünïcödé'
	printf '\0\377\n\t' | ctl put /data/binary
	seq 20000 | ctl put /large
	lease=$(ctl lease grant 86400 | cut -d' ' -f2) && ctl put /data/leased held --lease "$lease"
	ctl user add root:secret && ctl role add root && ctl user grant-role root root
	ctl user add reader:other && ctl role add readers && ctl user grant-role reader readers
	ctl role grant-permission readers --prefix read /data/
	middle=$(revision)
} >/dev/null

write_before_kill() {
	# The cluster has its newest storage format by now, so the log has this value in that format.
	sleep 6 && seq 20000 | ctl put /large
	ctl put /data/counter 4 && ctl del /data/empty
	printf 'value("/data/counter") = "4"\n\nput /data/txn/a 1\nput /data/txn/b 2\n\n\n' | ctl txn
	late=$(ctl lease grant 90000 | cut -d' ' -f2) && ctl put /data/late held --lease "$late"
	ctl role grant-permission readers write /data/txn/a
	ctl put /data/last acknowledged
} >/dev/null

# The test drops the same lines: they depend on the member that answers, and on its restarts.
ask() {
	echo "\$ $*"
	ctl "$@" | grep -vE '^("(MemberID|Revision|RaftTerm|Endpoint|TTL)" |$)' || true
}
ask_all() {
	ask get /data/ --prefix -w fields
	ask get /large --keys-only -w fields
	ask get /data/ --prefix --rev "$middle" -w fields
	ask get /data/counter --rev "$compacted" -w fields
	ask endpoint hashkv --rev "$(revision)" -w fields
	ask lease timetolive "$lease" --keys -w fields
	ask lease timetolive "$late" --keys -w fields
	ask user list
	ask user get reader
	ask role get readers
	ask auth status
	ask member list
}

# Members of `kat-agent etcd`. The test starts them with the same flags.
member() {
	local name=$1 host=$net.$2
	start "${program[@]}" --name "$name" --data-dir "$name" --bcrypt-cost 4 "${@:3}" \
		--listen-client-urls "http://$host:7379" --advertise-client-urls "http://$host:7379" \
		--listen-peer-urls "http://$host:7380" --initial-advertise-peer-urls "http://$host:7380"
}

if [ "${4:-}" = large ]; then
	endpoint=http://$net.7:7379 program=("$kat" etcd)
	member data 7 --initial-cluster "data=http://$net.7:7380" && await
	for n in $(seq 0 719); do yes "$(printf %03d "$n")" | head -c 131072 | ctl put "kept/$n"; done >/dev/null
	stop TERM && pack large.tar.gz data
	exit
fi

# A member that was taken over from etcd 3.5, with etcd's entries in its log.
endpoint=http://$net.8:7379
program=("$peers/etcd-3.5")
member migrated 8 --initial-cluster migrated=http://$net.8:7380
await && write_before_restart && stop KILL
program=("$kat" etcd)
member migrated 8 && await && write_before_kill && ctl auth enable >/dev/null
ask_all >"$out/migrated.txt"
stop KILL && pack migrated.tar.gz migrated
[ "${4:-}" != migrated ] || exit 0

# A node of kat.
cat >cluster.kat <<-END
	apiVersion: kat.dws.rip/v1alpha1
	kind: ClusterConfiguration
	metadata:
	  name: released
	spec:
	  advertiseAddress: 127.0.0.1
	  agentPort: $((port + 3))
	  apiPort: $((port + 2))
	  etcdClientPort: $port
	  etcdPeerPort: $((port + 1))
	  leaderLeaseTTLSeconds: 5
	  storeCompactionHours: 0
	  backupRetention: {keep: 3, daily: 2, weekly: 1}
	  telemetry: {metricsListen: "http://127.0.0.1:$((port + 4))"}
END
endpoint=http://127.0.0.1:$port
node=(STATE_DIRECTORY=/mnt/kat-agent:/mnt/kat RUNTIME_DIRECTORY=/mnt/run "$kat")
start "${node[@]}" init --config cluster.kat && await && write_before_restart && stop TERM
start "${node[@]}" run && await && write_before_kill
{ ask_all; ask get /kat/config/ --prefix; } >"$out/agent.txt"
env -i "${node[@]}" snapshot save snapshot.db >/dev/null
stop KILL
pack agent.tar.gz kat-agent kat && pack snapshot.tar.gz snapshot.db
cp cluster.kat "$out/"
"$kat" config example >"$out/example.kat"
for name in cluster example; do
	env -i "$kat" config print --json --config "$out/$name.kat" | python3 -c 'import json, sys
config = json.load(sys.stdin)
print(json.dumps({part: config[part] for part in ("metadata", "spec")}, indent=2))' >"$out/$name.json"
done

# A member of `kat-agent etcd`.
endpoint=http://$net.9:7379
member alone 9 --initial-cluster alone=http://$net.9:7380
await && write_before_restart && stop TERM
member alone 9 && await && write_before_kill && ctl auth enable >/dev/null
ask_all >"$out/member.txt"
stop KILL && pack member.tar.gz alone

# The third member misses the last writes.
endpoint=http://$net.1:7379
all=m1=http://$net.1:7380,m2=http://$net.2:7380,m3=http://$net.3:7380
for n in 1 2 3; do member m$n $n --initial-cluster $all; done
for n in 3 2 1; do endpoint=http://$net.$n:7379 && await; done
write_before_restart && stop TERM
for n in 1 2; do member m$n $n; done
await && write_before_kill && ask_all >"$out/three.txt"
stop KILL && pack three.tar.gz m1 m2 m3
