#!/bin/sh
# Compiles RocksDB into the folder that is given, as a static library, from the
# sources of the crate librocksdb-sys. The crate would compile each of its 343
# sources by itself, and most of the time would go into the same headers. Here,
# fifteen sources are one file, which takes half the time. What does not compile
# together is compiled one by one.
set -eu
mkdir -p "$1"
to=$(cd "$1" && pwd)
host=$(rustc -vV | sed -n 's/^host: //p')
from=$(cargo metadata --format-version 1 --locked --filter-platform "$host" |
	sed -n 's/.*"manifest_path":"\([^"]*librocksdb-sys[^"]*\)\/Cargo\.toml".*/\1/p')
script=$(cd "$(dirname "$0")" && pwd)/rocksdb.sh
compiler=${CXX:-c++}
mark=$({ cat "$script" "$from/Cargo.toml"; $compiler --version; } | cksum)
[ "$(cat "$to/compiled" 2>/dev/null)" != "$mark" ] || exit 0

# Those of the crate's own build for Linux. The code is for the baseline of the architecture,
# because virtual machines often hide all extensions. Tables are checksummed with XXH3, which needs
# none. On ARM, RocksDB uses the CRC instructions only after it has found them at run time.
flags='-std=c++20 -O2 -fPIC -ffunction-sections -fdata-sections -w -include cstdint -I rocksdb/include
	-I rocksdb -I . -DNDEBUG -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX
	-DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
	-DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT'
case $($compiler -dumpmachine) in
x86_64-*) flags="$flags -march=x86-64" ;;
aarch64-*) flags="$flags -march=armv8-a+crc+crypto" ;;
esac

# Each of them takes up to 1.5 GB of memory.
jobs=$(awk -v cores="$(nproc)" '/^MemAvailable/ { fit = int($2 / 1500000) }
	END { jobs = fit < cores ? fit : cores; print (jobs < 1 ? 1 : jobs) }' /proc/meminfo)

echo "==> compiling RocksDB, $jobs files at a time; this takes minutes, and is kept"
# A build that was interrupted goes on where it stopped.
parts=$to/parts
[ "$(cat "$parts/mark" 2>/dev/null)" = "$mark" ] || { rm -rf "$parts"; mkdir "$parts"; }
echo "$mark" >"$parts/mark"
cd "$from"
{
	grep -v '^util/build_version.cc$' rocksdb_lib_sources.txt | sed 's|^|rocksdb/|'
	echo build_version.cc
} | split -l 15 -d -a 2 - "$parts/"
export parts compiler flags
find "$parts" -name '[0-9][0-9]' | sort | xargs -P "$jobs" -I '{}' sh -euc '
	part=$0
	[ ! -e "$part.done" ] || exit 0
	compile() { $compiler $flags -c -o "$1.o" "$2"; }
	sed "s/.*/#include \"&\"/" "$part" >"$part.cc"
	if ! compile "$part" "$part.cc" 2>"$part.log"; then
		while read -r source; do compile "$part-$(basename "$source")" "$source"; done <"$part"
	fi
	touch "$part.done"
	echo "    $(find "$parts" -name "*.done" | wc -l) of $(find "$parts" -name "[0-9][0-9]" | wc -l)"' '{}'
rm -f "$to/librocksdb.a"
"${AR:-ar}" rcs "$to/librocksdb.a" "$parts"/*.o
rm -r "$parts"
echo "$mark" >"$to/compiled"
