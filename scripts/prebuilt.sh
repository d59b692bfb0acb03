#!/bin/sh
# Chooses the C and C++ libraries of a build, and writes the variables that cargo needs for them
# into the file `env` of the first folder. It takes conda-forge's RocksDB and Debian's jemalloc if
# they can be fetched and work here. Otherwise, or with PREBUILT=0, RocksDB is compiled into the
# second folder, and jemalloc by its crate. Both are linked statically in either case.
set -eu
mkdir -p "$1"
to=$(cd "$1" && pwd)
compiled=$2
# A make in another terminal would delete the files that this one is fetching.
exec 9>"$to/lock" && flock 9
here=$(cd "$(dirname "$0")" && pwd)
version=$(sed -n '/^name = "librocksdb-sys"/{n;s/.*+\(.*\)"/\1/p;}' "$here/../Cargo.lock")
# cargo notices another library only by its path. No fetched library is deleted, because the
# configuration of another clone may name it.
prebuilt=$to/$version-$(cksum <"$0" | cut -d' ' -f1)

# The packages, for x86-64. On another platform, or for a file with another SHA-256, the library is
# compiled. After an update of RocksDB in Cargo.lock, set its build and the hash of its archive.
rocksdb_package=rocksdb=$version=h5280e37_1_default
libstdcxx_package=libstdcxx-devel_linux-64=16.2.0=h86e191b_107
jemalloc_package=libjemalloc-dev=5.3.0-1
verify() {
	grep " $1\$" <<-END | sha256sum --check --strict
		8fede0587dfe3c34d9de2c511440970501919d27f2f97b1f19a3e169078fa39b  librocksdb.a
		d98becf54a78aa4a20be3c8d8be2905d2471b804f110e983205aaed710831fe8  libstdc++.a
		1a883483ac9cb9adb62e1359438fa49a84bfe0b526fb62c64285031530672665  jemalloc.deb
	END
}

# conda-forge's archive needs a newer libstdc++ than Debian 12 has, which is added to it. It also
# names four compression libraries. kat compresses no table, and its own build has none of them:
# each of their functions becomes one that aborts, under another name: the archive links zstd.
fetch_rocksdb() {
	micromamba create --yes --quiet --no-deps --prefix "$PWD/conda" --override-channels \
		--channel conda-forge "$rocksdb_package" "$libstdcxx_package" || return
	cp conda/lib/librocksdb.a conda/lib/gcc/*/*/libstdc++.a . || return
	verify librocksdb.a && verify libstdc++.a && strip -g libstdc++.a || return
	nm -u librocksdb.a | awk '$2 ~ /^(ZSTD|ZDICT|LZ4|BZ2)_|^(de|in)flate|^_Z(N|T.N)6snappy/ &&
		!seen[$2]++ { print $2, "absent_" $2 }' >absent.txt
	objcopy --redefine-syms=absent.txt librocksdb.a || return
	awk '{ print "void " $2 "(void) { __builtin_abort(); }" }' absent.txt >absent.c
	cc -w -fPIC -c absent.c || return
	printf 'open librocksdb.a\naddmod absent.o\naddlib libstdc++.a\nsave\nend\n' | ar -M || return
	cat >try.c <<-'END'
		#include <rocksdb/c.h>
		int main(void) {
			char *error = 0;
			rocksdb_options_t *options = rocksdb_options_create();
			rocksdb_options_set_create_if_missing(options, 1);
			rocksdb_t *db = rocksdb_open(options, "db", &error);
			if (db) rocksdb_close(db);
			return !db;
		}
	END
	cc -I conda/include try.c librocksdb.a -lpthread -ldl -lm && ./a.out &&
		mv librocksdb.a "$prebuilt"
}

# The package is unpacked, not installed. A release before 5.3 refuses kat's settings.
fetch_jemalloc() {
	apt-get download "$jemalloc_package" && mv libjemalloc-dev*.deb jemalloc.deb || return
	verify jemalloc.deb && dpkg-deb -x jemalloc.deb debian || return
	cp debian/usr/lib/*/libjemalloc_pic.a . || return
	echo 'void *mallocx(unsigned long, int); int main(void) { return !mallocx(1, 0); }' >try.c
	cc try.c "$here/../src/malloc_conf.c" libjemalloc_pic.a -lpthread -ldl -lm &&
		MALLOC_CONF=abort_conf:true ./a.out && mv libjemalloc_pic.a "$prebuilt"
}

# has FILE: succeeds if the prebuilt library exists, and may be used.
has() { [ "${PREBUILT:-1}" != 0 ] && [ -e "$prebuilt/$1" ]; }

# A download that has failed is repeated only with another micromamba.
attempt="micromamba $(command -v micromamba || :)"
if [ "${PREBUILT:-1}" != 0 ] && [ "$(uname -m)" = x86_64 ] &&
	[ "$(cat "$prebuilt/attempt" 2>/dev/null)" != "$attempt" ]; then
	rm -rf "$to/work"
	mkdir -p "$to/work" "$prebuilt"
	(
		cd "$to/work" || exit
		has librocksdb.a || fetch_rocksdb
		has libjemalloc_pic.a || fetch_jemalloc
	) >"$to/log" 2>&1 || :
	rm -rf "$to/work"
	echo "$attempt" >"$prebuilt/attempt"
fi

rocksdb="prebuilt (conda-forge)" jemalloc="prebuilt (Debian)" folder=$prebuilt
if ! has librocksdb.a; then
	why="the prebuilt one failed: see $to/log; remove its folder to try again"
	command -v micromamba >/dev/null || why="with micromamba, it would be fetched"
	[ "$(uname -m)" = x86_64 ] || why="the prebuilt one is for x86-64"
	[ "${PREBUILT:-1}" != 0 ] || why=PREBUILT=0
	rocksdb="compiled ($why)" folder=$compiled
fi
has libjemalloc_pic.a || jemalloc=compiled
echo "==> RocksDB: $rocksdb; jemalloc: $jemalloc"
# ROCKSDB_STATIC may have any value, and a new one makes cargo link a library that was compiled again.
build=1
if [ "$folder" != "$prebuilt" ]; then
	sh "$here/rocksdb.sh" "$folder"
	build=$(cut -d' ' -f1 "$folder/compiled")
	# The linker finds this before the shared library, which may be too new for the tests' guests.
	archive=$(${CXX:-c++} -print-file-name=libstdc++.a)
	[ ! -f "$archive" ] || ln -sf "$archive" "$folder"
fi
{
	echo "export ROCKSDB_LIB_DIR='$folder' ROCKSDB_STATIC=$build"
	echo "unset JEMALLOC_OVERRIDE"
	[ "$jemalloc" = compiled ] || echo "export JEMALLOC_OVERRIDE='$prebuilt/libjemalloc_pic.a'"
} >"$to/env"
