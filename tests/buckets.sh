#!/bin/sh
# Installs what the tests of the archive need: MinIO and rclone from conda-forge into the folder
# that is given, and Debian's age and zstd. The tests skip what cannot be installed.
set -u
if [ ! -x "$1/bin/minio" ] || [ ! -x "$1/bin/rclone" ]; then
	! command -v micromamba >/dev/null ||
		micromamba create --yes --quiet --prefix "$1" --override-channels --channel conda-forge \
			minio-server rclone
fi
if ! command -v age >/dev/null || ! command -v zstd >/dev/null; then
	[ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null ||
		{ apt-get update && apt-get install --yes --no-install-recommends age zstd; }
fi
exit 0
