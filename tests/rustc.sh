#!/usr/bin/env bash
# Stands before rustc (RUSTC_WRAPPER): leaves the unit tests and tests/wire unoptimised, with
# overflow checks and debug assertions. To optimise them takes ten times as long, and they run
# hardly faster. The program that they start, the dependencies and the simulator are optimised,
# and have neither.
#
# It needs bash: dash drops variables with a hyphen in their names, in which cargo names programs.
case " $* " in
*' --crate-name kat '*' --test '* | *' --crate-name wire '*)
	exec "$@" -C opt-level=0 -C debug-assertions=on -C overflow-checks=on
	;;
esac
exec "$@"
