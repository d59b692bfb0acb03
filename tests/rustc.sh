#!/usr/bin/env bash
# Stands before rustc (RUSTC_WRAPPER): leaves the unit tests of the hot crates unoptimised. To
# optimise them takes much longer, and they run hardly faster. The simulator and tidy compute, and
# are optimised. No crate of kat is optimised a second time across its codegen units.
#
# It needs bash: dash drops variables with a hyphen in their names, in which cargo names programs.
# KAT_RUSTC_WRAPPER is the wrapper that the user has set, such as sccache.
set -- ${KAT_RUSTC_WRAPPER:+"$KAT_RUSTC_WRAPPER"} "$@"
case " $* " in
*' --crate-name kat_'*' --test '*) exec "$@" -C opt-level=0 ;;
*' --crate-name sim '* | *' --crate-name tidy '*) exec "$@" -C opt-level=1 -C lto=off ;;
*' --crate-name kat_'*) exec "$@" -C lto=off ;;
esac
exec "$@"
