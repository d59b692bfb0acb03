#!/bin/sh
# Runs the long steps of `make release`, and leaves the packages in dist/.
#
#     release.sh BUILD_DIRECTORY PEERS SHIPPED_PROGRAM
set -eu
target=$1 peers=$2 shipped=$3 passed=dist/.passed
. "$(dirname "$0")/steps.sh"

check_program() {
	once make image
	timed sh tests/release.sh dist "$peers"
	for suite in systemd suites; do once make $suite PROGRAM="$shipped"; done
	once make robustness RUNS=5 PROGRAM="$shipped"
	once make kubernetes PROGRAM="$shipped"
}

# Waits for the build at the other end of the pipe, and repeats it to show its errors.
finish_arm64() {
	cat
	make dist ARCH=arm64
}

once make minimums

# The next steps are repeated if a `make dist` has replaced the program since they passed.
program=$shipped

# The build for arm64 uses the time that the checks leave idle. Ctrl-C would not stop a background
# job, so the two form a pipeline.
{ nice -n 19 make dist ARCH=arm64 >/dev/null 2>&1 || :; } | {
	check_program </dev/null
	timed finish_arm64
}
timed bash tests/arm64.sh dist "$shipped" "$peers"
# This one needs idle cores.
once make helm PROGRAM="$shipped"

# CI has run most of these tests before, so they are the least likely step to fail.
program=/dev/null
once env NO_SKIPS=1 .ci/run

# `make chart` installs Helm. A resumed release has skipped it, and may have a new build directory.
timed make chart
PATH=$target/helm/bin:$PATH
timed helm package deploy/helm/kat --destination dist

# SHA256SUMS comes last, and shows that all steps have passed.
finish
cd dist
sha256sum -- * >SHA256SUMS
