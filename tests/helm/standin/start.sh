#!/bin/sh
# Starts etcd, and keeps the member's id in the data directory, as Bitnami's older images do.
set -eu

# etcd exits if it cannot resolve its own peer URL.
until nslookup -type=a "$ETCD_NAME.$DOMAIN" >/dev/null; do sleep 1; done

record_id() {
	until status=$(wget -qO- --post-data '{}' http://127.0.0.1:2379/v3/maintenance/status); do
		sleep 1
	done 2>/dev/null
	id=$(echo "$status" | sed 's/.*"member_id": *"\([0-9]*\)".*/\1/')
	printf '%x\n' "$id" >"$ETCD_DATA_DIR/member_id"
}
[ -f "$ETCD_DATA_DIR/member_id" ] || record_id &
exec etcd
