#!/bin/sh
# Collects stock etcdctl and etcdutl with their licences, for deploy/Containerfile.etcd.
#
#     deploy/etcd-tools.sh DIRECTORY PEERS
#
# PEERS is the directory of `make peers`. The files go to DIRECTORY/etcd-tools.
set -eu
umask 022
export LC_ALL=C
mkdir -p "$1/etcd-tools"
to=$(realpath "$1/etcd-tools")
peers=$(realpath "$2")
cd "$(dirname "$0")/../tests/peers"

install -m 755 "$peers/etcdctl" "$peers/etcdutl" "$to"
install -m 644 "$(go list -m -f '{{.Dir}}' go.etcd.io/etcd/etcdctl/v3)/LICENSE" "$to"

# Both programs are linked statically, with Go's standard library and these modules.
modules=$(CGO_ENABLED=0 go list -deps -f '{{with .Module}}{{.Path}}@{{.Version}} {{.Dir}}{{end}}' \
	go.etcd.io/etcd/etcdctl/v3 go.etcd.io/etcd/etcdutl/v3)
printf '%s\n' "$(go env GOVERSION) $(go env GOROOT)" "$modules" | sort -u |
	while read -r module path; do
		printf '==== Licence of %s\n\n' "$module"
		find "$path/" -maxdepth 1 -type f \( -iname 'licen[cs]e*' -o -iname 'copying*' \
			-o -iname 'notice*' \) | sort | xargs -r -d '\n' cat
		echo
	done | gzip -9n >"$to/libraries.gz"
echo "    $to"
