#!/bin/sh
# The preStop hook of generation 8: removes this member through the others, in a single attempt.
others=$(echo "$ETCD_INITIAL_CLUSTER" | tr , '\n' | grep -v "^$ETCD_NAME=" |
	sed 's/.*=//; s/2380$/2379/' | tr '\n' ,)
etcdctl --endpoints "${others%,}" --dial-timeout 10s --command-timeout 10s \
	member remove "$(cat "$ETCD_DATA_DIR/member_id")" >/bitnami/etcd/member_removal.log 2>&1 ||
	{ cat /bitnami/etcd/member_removal.log >&2; exit 1; }
