#!/bin/sh
# `make chart`: lints the Helm chart, and checks what it renders. It needs no cluster.
#
#     tests/chart/run.sh FOLDER
#
# Helm is installed from conda-forge into FOLDER. If that fails, the one in PATH is used.
set -eu
if [ ! -x "$1/bin/helm" ] && command -v micromamba >/dev/null; then
	micromamba create --yes --quiet --prefix "$1" --override-channels --channel conda-forge \
		kubernetes-helm || true
fi
PATH=$(realpath -m "$1")/bin:$PATH
if ! command -v helm >/dev/null || ! command -v python3 >/dev/null; then
	echo 'SKIPPED chart (needs python3, and helm or micromamba)'
	exit 0
fi
exec python3 -B "$(dirname "$0")/render.py"
