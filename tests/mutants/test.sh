#!/usr/bin/env bash
# Runs a crate's unit tests for `run.sh`, as cargo's runner: first those of the mutated module, then
# those of its layer, then the others, and only until one fails. Most mutants then take a second.
set -uo pipefail
program=$1

# Mutated code may send packets anywhere. As root, it gets a network that has only loopback.
if [ -z "${KAT_ISOLATED:-}" ] && unshare --net ip link set lo up 2>/dev/null; then
	KAT_ISOLATED=1 exec unshare --net sh -c 'ip link set lo up && exec bash "$@"' sh "$0" "$@"
fi

# A mutated loop may allocate without end. The limit is in KiB.
ulimit -d $((6 << 20))

# Runs the named tests. Fails as soon as one does.
run_until_failure() {
	[ $# != 0 ] || return 0
	local line
	exec 3< <(exec "$program" --test-threads 4 --exact "$@" 2>&1)
	local tests=$!
	while IFS= read -r line <&3; do
		printf '%s\n' "$line"
		if [[ $line == 'test '*' ... FAILED' ]]; then
			kill -KILL $tests
			return 1
		fi
	done
	wait $tests
}

# Cargo starts the runner in the crate's folder. In the run without a mutant, no file has the mark.
file=$(grep -rlF --include '*.rs' '~ changed by cargo-mutants ~' . | head -n 1)
module=${file#./} module=${module%.rs} module=${module//\//::}

own=() layer=() others=()
while read -r name _; do
	name=${name%:}
	case $name in
	"$module"::*) own+=("$name") ;;
	"${module%%::*}"::*) layer+=("$name") ;;
	*) others+=("$name") ;;
	esac
done < <("$program" --list --format terse ${TESTS:-})

if [ $((${#own[@]} + ${#layer[@]} + ${#others[@]})) = 0 ]; then
	echo "error: $PWD has no unit test${TESTS:+ that matches TESTS=$TESTS}" >&2
	exit 1
fi

run_until_failure "${own[@]}" && run_until_failure "${layer[@]}" && run_until_failure "${others[@]}"
