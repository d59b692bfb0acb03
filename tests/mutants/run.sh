#!/usr/bin/env bash
# Changes the source in one place at a time with cargo-mutants, and lists the changes that no unit
# test of their crate notices. It works on a copy of the checkout.
#
#     run.sh DIRECTORY
#
# DIRECTORY keeps the copy, its build and the results. The variables:
#
#     FILES   the files and folders to mutate
#     DIFF    a git revision: only what has changed since then, committed or not
#     SAMPLE  the number of mutants to try, instead of all
#     SEED    chooses the sample
#     AGAIN   1: only the mutants that the last finished run has missed
#     TESTS   words: only the unit tests with one of them in their names
set -euo pipefail
work=$1
results=$work/mutants.out

refuse() {
	printf 'error: %s\n  fix: %s\n' "$1" "$2" >&2
	exit 2
}

# Prints the names of all mutants in FILES and DIFF. Test support and fuzz targets are left out.
list_mutants() {
	local options=(--exclude fuzz.rs --exclude testing.rs --exclude '**/fuzz/**' --exclude 'tests/**')
	# The tests are built with all features, which leave this file out.
	options+=(--exclude no_codec.rs)
	for path in ${FILES:-}; do
		path=$(realpath --relative-to . "$path")
		if [ -d "$path" ]; then options+=(--file "$path/**"); else options+=(--file "$path"); fi
	done
	if [ -n "${DIFF:-}" ]; then
		print_diff >"$work/changes.diff"
		options+=(--in-diff "$work/changes.diff")
	fi
	cargo mutants --list --workspace --colors never "${options[@]}"
}

# Prints the changes since DIFF, whatever the user's settings of git. New files count as a whole.
print_diff() {
	local plain=(--no-color --no-ext-diff --src-prefix=a/ --dst-prefix=b/)
	git diff "${plain[@]}" "$DIFF" -- '*.rs'
	git ls-files --others --exclude-standard -- '*.rs' | while read -r file; do
		git diff "${plain[@]}" --no-index /dev/null "$file" || :
	done
}

# Keeps the SAMPLE names with the lowest hashes, in their order, which groups them by crate.
draw_sample() {
	[ -n "${SAMPLE:-}" ] || { cat && return; }
	local number=0
	while read -r name; do
		printf '%s\t%s\t%s\n' "$(sha256sum <<<"${SEED:-1} $name")" $((++number)) "$name"
	done | LC_ALL=C sort | sed -n "1,${SAMPLE}p" | cut -f 2- | sort -n | cut -f 2-
}

# The copy gets new times: cargo would otherwise keep the last mutant of the run before.
copy_checkout() {
	rm -rf "$work/source" "$work/tmp" && mkdir "$work/source" "$work/tmp"
	git ls-files -z --cached --others --exclude-standard |
		tar --create --null --ignore-failed-read --warning=no-failed-read --files-from - |
		tar --extract --touch --directory "$work/source"
}

cargo mutants --version >/dev/null 2>&1 ||
	refuse 'cargo-mutants is not installed' 'cargo install --locked cargo-mutants'
git rev-parse --git-dir >/dev/null 2>&1 || refuse 'this is not a git checkout' 'git init'
[ -n "${FILES:-}${DIFF:-}${AGAIN:-}" ] ||
	refuse 'make mutants needs FILES or DIFF' 'make mutants FILES=src/core/store/txn.rs, or DIFF=HEAD'
for path in ${FILES:-}; do
	[ -e "$path" ] || refuse "$path does not exist" "name files or folders, from the checkout's root"
done
[ -z "${DIFF:-}" ] || git rev-parse --quiet --verify "$DIFF^{commit}" >/dev/null ||
	refuse "$DIFF is not a git revision" 'name one, such as DIFF=HEAD or DIFF=main~3'
[[ ${SAMPLE:-1} =~ ^[1-9][0-9]*$ ]] || refuse "SAMPLE=$SAMPLE is not a count" 'use SAMPLE=50'

mkdir -p "$work"
exec 9>"$work/lock"
flock --nonblock 9 || refuse "another run uses $work" 'wait for it, or set CARGO_TARGET_DIR'

if [ -n "${AGAIN:-}" ]; then
	[ -f "$work/missed.txt" ] || refuse 'AGAIN needs a finished run' 'name FILES or DIFF instead'
	cp "$work/missed.txt" "$work/chosen.txt"
else
	list_mutants | draw_sample >"$work/chosen.txt"
fi
if [ ! -s "$work/chosen.txt" ]; then
	echo '==> there is nothing to mutate'
	exit 0
fi

copy_checkout
cd "$work/source"

# cargo-mutants applies --re only to some kinds of mutants. With --iterate it skips those that an
# earlier run has caught, so all others in the chosen files are listed as such.
mapfile -t files < <(sed 's/:.*//; s/^/--file=/' "$work/chosen.txt" | uniq)
cargo mutants --list --workspace --colors never "${files[@]}" >"$work/all.txt"
! grep -qvxFf "$work/all.txt" "$work/chosen.txt" ||
	refuse 'the code of a missed mutant has moved since the last run' 'name FILES or DIFF instead'
rm -rf "$results" && mkdir "$results"
grep -vxFf "$work/chosen.txt" "$work/all.txt" >"$results/previously_caught.txt" || :

echo "==> trying $(wc -l <"$work/chosen.txt") mutants"
status=0
env -u SEED CARGO_TARGET_DIR="$work/target" TMPDIR="$work/tmp" KAT_COMMIT=test \
	cargo mutants --in-place --workspace --iterate "${files[@]}" --output "$work" \
	--profile quick --all-features --cargo-arg=--lib --timeout-multiplier 5 \
	--cargo-arg=--config="target.'cfg(unix)'.runner=['bash', '$PWD/tests/mutants/test.sh']" \
	9>&- || status=$?

echo "==> the lists, and a diff and a log of each mutant, are in $results"
# cargo-mutants exits with 2 if a mutant is missed, and with 3 if one has made a test hang.
case $status in 0 | 2 | 3) ;; *) exit $status ;; esac
cp "$results/missed.txt" "$work/missed.txt"
[ ! -s "$results/missed.txt" ] || exit 2
[ -s "$results/caught.txt" ] || [ -s "$results/timeout.txt" ] ||
	refuse 'no mutant compiles, so nothing was tested' "read the logs, or choose more mutants"
