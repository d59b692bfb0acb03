#!/bin/sh
# Builds the program of `make dist`, for this machine, or with CROSS=arm64 for that architecture.
#
#     dist.sh BUILD_DIRECTORY ROCKSDB_DIRECTORY OUTPUT
#
# Everything is compiled from source and fully optimised, cold crates too. An instrumented program
# runs the bench first, and its profile guides the optimiser. PGO=0 builds without a profile, and
# PGO=FILE with one of the same commit and toolchain. Only those two are reproducible.
set -eu
target=$1 rocksdb=$2 output=$3 checkout=$PWD profile=${PGO:-}
host=$(rustc -vV | sed -n 's/^host: //p')
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
work=$target/pgo
triple=$host cc=${CC:-cc} cxx=${CXX:-c++} ar=${AR:-ar}
if [ -n "${CROSS:-}" ]; then
	# The bench cannot run the program, so there is no profile.
	triple=aarch64-unknown-linux-gnu profile=0
	cc=aarch64-linux-gnu-gcc cxx=aarch64-linux-gnu-g++ ar=aarch64-linux-gnu-ar
	export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=$cc CC_aarch64_unknown_linux_gnu=$cc
	export BINDGEN_EXTRA_CLANG_ARGS_aarch64_unknown_linux_gnu=--sysroot=/usr/aarch64-linux-gnu
fi
# jemalloc aborts on a kernel with larger pages than it was built for. arm64 has up to 64 KiB.
export AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE=16
built=$target/$triple/dist/kat-agent
paths="--remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo --remap-path-prefix=$PWD=kat"
# The counters are in a mapped file, because the bench kills its servers. LLVM profiles no values
# in that mode.
counters='-C llvm-args=-disable-vp'

# Provides Rust's standard library for the target: from rustup, or else with conda-forge's compiler.
add_target() {
	[ ! -d "$(rustc --print target-libdir --target "$triple")" ] || return 0
	rust=$target/rust-$CROSS
	if [ ! -d "$rust/lib/rustlib/$triple" ]; then
		! rustup target add "$triple" || return 0
		echo "==> installing conda-forge's Rust into $rust"
		micromamba create --yes --quiet --no-deps --prefix "$rust" --override-channels \
			--channel conda-forge rust=1.94 "rust-std-$host=1.94" "rust-std-$triple=1.94" || {
			echo "error: Rust has no standard library for $triple" >&2
			echo '  fix: install rustup or micromamba' >&2
			exit 1
		}
	fi
	PATH=$rust/bin:$PATH
}

# libstdc++ is linked statically: the linker finds the archive in $static before the shared library.
static=$target/$triple/static
link_statically() {
	archive=$($cxx -print-file-name=libstdc++.a)
	[ -f "$archive" ] || {
		echo 'error: the compiler has no static libstdc++' >&2
		echo "  fix: install it; Fedora's package is libstdc++-static" >&2
		exit 1
	}
	mkdir -p "$static"
	ln -sf "$archive" "$static"
	$cc -O2 -fPIC -c -o "$static/old_glibc.o" scripts/old_glibc.c
}

# With --target, build scripts and macros do not get the flags. cargo runs outside the checkout,
# whose .cargo/config.toml names the prebuilt libraries.
build() (
	# rustup chooses its toolchain by the directory too.
	PATH=$(rustc --print sysroot)/bin:$PATH
	cd /
	env -u JEMALLOC_OVERRIDE ROCKSDB_LIB_DIR="$rocksdb" ROCKSDB_STATIC=1 \
		RUSTFLAGS="${RUSTFLAGS:-} -C opt-level=3 $paths $1" \
		cargo rustc --manifest-path "$checkout/Cargo.toml" --target-dir "$target" \
		--locked --profile dist --target "$triple" --package kat --bin kat-agent -- \
		-L "native=$static" -C "link-arg=$static/old_glibc.o"
)

have_profdata() { [ -x "$profdata" ] || rustup component add llvm-tools; }

train() {
	echo '==> building an instrumented program'
	build "-C profile-generate $counters -C llvm-args=-runtime-counter-relocation"
	rm -rf "$work/raw"
	# Code that has not run is optimised for size, so all rows run but those that mostly wait.
	KAT_AGENT=$built LLVM_PROFILE_FILE=$work/raw/%p%c.profraw make --no-print-directory bench \
		BENCH='--quick --only kat --skip volumes --skip disk --skip "the leader is" --skip embedded' \
		>"$work/bench.txt"
	grep -A 1 '^workload: Kubernetes' "$work/bench.txt" | grep -q 'per second  *[0-9]' || {
		echo "error: the instrumented program has not served the bench: see $work/bench.txt" >&2
		echo '  fix: remove the cause, or build with PGO=0' >&2
		exit 1
	}
	"$profdata" merge --failure-mode=all --output "$profile" "$work/raw"
	rm -r "$work/raw"
}

mkdir -p "$work"
add_target
link_statically
CXX=$cxx AR=$ar sh scripts/rocksdb.sh "$rocksdb"
if [ -z "$profile" ]; then
	if make --silent peers && have_profdata; then
		profile=$work/kat.profdata
		train
	else
		echo "warning: the program will be slower: a profile takes Go and rustup's llvm-tools" >&2
		profile=0
	fi
fi
if [ "$profile" = 0 ]; then
	echo '==> building the program without a profile'
	build ''
else
	echo "==> building the program with $profile"
	have_profdata
	"$profdata" show "$profile" >/dev/null
	# cargo notices another profile only by its path.
	named=$work/$(cksum <"$profile" | cut -d' ' -f1).profdata
	[ -e "$named" ] || cp "$profile" "$named"
	build "-C profile-use=$named $counters"
fi
install -D "$built" "$output"
sh deploy/portable.sh "$built" || echo 'warning: to run on older systems, build on Debian 12' >&2
