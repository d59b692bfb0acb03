#!/bin/sh
# Runs the long steps of `make release`, and leaves the packages in dist/.
#
#     release.sh BUILD_DIRECTORY PEERS SHIPPED_PROGRAM
#
# The steps take hours, so each one that passes is recorded in dist/.passed. A run after a failure
# or an interruption skips those steps, if the commit, the compiler and make's arguments are the same.
set -eu
target=$1 peers=$2 shipped=$3 passed=dist/.passed
if env | grep -E '^(TESTS|SUITES|HELM|SYSTEMD|SEED|RUNS|FUZZ_[A-Z]*|KAT_[A-Z_]*)=.' | grep -vE '^KAT_(CHECKOUT|FULL|SLOW)=' >&2; then
	echo 'error: a release runs all tests, and the variable above may change or select them' >&2
	exit 1
fi

inputs() {
	echo "$(git rev-parse HEAD) $(git status --porcelain) $(rustc -V) ${MAKEFLAGS:-} ${PGO:-}" | cksum
}
inputs=$(inputs)
grep -qsxF "$inputs" $passed || { rm -rf dist && mkdir dist && echo "$inputs" >$passed; }

check_inputs() {
	[ "$(inputs)" = "$inputs" ] || {
		echo 'error: the checkout or the compiler has changed during the release' >&2
		exit 1
	}
}

# record COMMAND...: prints the line of a step, with the checksum of the program that it is about.
program=/dev/null
record() { echo "$* $(cksum "$program" 2>&1)"; }

# once COMMAND...: runs a step, unless it has passed before.
once() {
	if grep -qxF "$(record "$@")" $passed; then
		echo "==> passed in an earlier run: $*"
		return
	fi
	"$@"
	check_inputs
	record "$@" >>$passed
}

once make minimums
once env NO_SKIPS=1 .ci/run
once make fuzz

# The next steps are repeated if a `make dist` has replaced the program since they passed.
program=$shipped
once make image
sh tests/release.sh dist "$peers"
for suite in systemd suites robustness kubernetes helm; do once make $suite PROGRAM="$shipped"; done
make dist ARCH=arm64
bash tests/arm64.sh dist "$shipped" "$peers"

# `make chart` installs Helm. A resumed release has skipped it, and may have a new build directory.
make chart
PATH=$target/helm/bin:$PATH helm package deploy/helm/kat --destination dist

# SHA256SUMS comes last, and shows that all steps have passed.
check_inputs
rm $passed
cd dist
sha256sum -- * >SHA256SUMS
