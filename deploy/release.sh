# shellcheck shell=sh disable=SC2034,SC2154
# Sets the version, the architecture and the time of the packages and of the image, and defines
# the functions that inspect a program. Source it in the root of the repository, with the path of
# the program in $program.
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
case $(readelf --file-header "$program" 2>/dev/null | grep Machine:) in
*X86-64) architecture=amd64 ;;
*AArch64) architecture=arm64 ;;
*) architecture=$(uname -m) ;;
esac
: "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct 2>/dev/null || stat -c %Y Cargo.toml)}"
export SOURCE_DATE_EPOCH

# run_program ARGUMENT...: runs the program, under emulation if it is for another architecture.
run_program() {
	if [ "$architecture" = arm64 ] && [ "$(uname -m)" != aarch64 ]; then
		qemu-aarch64-static -L /usr/aarch64-linux-gnu "$program" "$@"
	else
		"$program" "$@"
	fi
}

# glibc_of PROGRAM: prints the oldest version of glibc that has all symbols of a program.
glibc_of() {
	objdump -p "$1" | sed -n 's/GLIBC_ABI_DT_RELR/GLIBC_2.36/; s/.* GLIBC_\([0-9.]*\)$/\1/p' |
		sort -V | tail -n 1
}

# libraries_of PROGRAM: prints the shared libraries that a program names.
libraries_of() {
	objdump -p "$1" | sed -n 's/^ *NEEDED *//p'
}
