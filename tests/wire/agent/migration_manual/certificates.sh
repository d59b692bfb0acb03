#!/bin/sh
# Makes a CA, and one certificate for all members and clients, in the current directory.
#
#   certificates.sh ADDRESS...
set -eu
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 1'
$new -subj /CN=etcd-ca -keyout ca.key -out ca.crt
$new -subj /CN=member -keyout member.key -out member.crt -CA ca.crt -CAkey ca.key \
	-addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
	-addext "subjectAltName=IP:127.0.0.1$(printf ',IP:%s' "$@")"
