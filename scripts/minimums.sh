#!/bin/sh
# Checks that the libraries compile with the oldest direct dependencies that Cargo.toml allows.
#
#     minimums.sh BUILD_DIRECTORY
#
# A host program uses its own Cargo.lock, which may have any allowed version. The check runs in a
# copy of the sources, so kat's Cargo.lock stays unchanged.
set -eu
mkdir -p "$1"
CARGO_TARGET_DIR=$(realpath "$1")
export CARGO_TARGET_DIR
copy=$CARGO_TARGET_DIR/source

fail() {
	echo "error: $1 with the minimum versions" >&2
	echo '  fix: raise the version in Cargo.toml to the first one that works' >&2
	exit 1
}

check() {
	echo "==> checking $* with the minimum versions"
	cargo check --quiet --locked --lib --no-default-features --package "$@" ||
		fail "$1 does not compile"
}

rm -rf "$copy"
mkdir "$copy"
cp -RL Cargo.toml deploy docs src "$copy"
cd "$copy"

# A host does not get the dependencies of the tests and the program, which would raise the minimums.
sed -i '/^\[dev-dependencies\]/,/^$/d' Cargo.toml src/*/Cargo.toml
sed -i -E 's#, "(src/cli|tests/fuzz)"##g' Cargo.toml
sed -i -E 's/^(program|testing) = .*/\1 = []/; /optional = true/d' Cargo.toml src/core/Cargo.toml

# The option is unstable. RUSTC_BOOTSTRAP enables it without a nightly toolchain.
RUSTC_BOOTSTRAP=1 cargo --quiet -Z direct-minimal-versions generate-lockfile ||
	fail 'cargo cannot resolve the dependencies'

check kat-state
check kat-state --features post-quantum
check kat
check kat --features archive
