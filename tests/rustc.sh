#!/usr/bin/env bash
# Stands before rustc (RUSTC_WRAPPER), because Cargo.toml cannot give a test program another level
# than its crate. Optimising the unit tests would take minutes, and so would an unoptimised simulator.
#
# It needs bash: dash drops variables with a hyphen in their names, in which cargo names programs.
# KAT_RUSTC_WRAPPER is the wrapper that the user has set, such as sccache.
set -- ${KAT_RUSTC_WRAPPER:+"$KAT_RUSTC_WRAPPER"} "$@"
case " $* " in
*' --crate-name kat_'*' --test '*) exec "$@" -C opt-level=0 -C codegen-units=16 ;;
*' --crate-name sim '*) exec "$@" -C opt-level=2 -C codegen-units=1 -C debug-assertions=on ;;
esac
exec "$@"
