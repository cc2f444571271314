#!/bin/sh
# cargo calls it in place of rustc for the crates of this workspace: `rustc.sh RUSTC ARGUMENT..`. clippy lints what it
# compiles, and rustdoc reads it, so that neither needs the crates below compiled once more for itself.

# Questions that cargo has are about no crate.
[ "$CARGO_PRIMARY_PACKAGE" ] || exec "$@"

# A crate is linted once, as its tests have it: with all that it has otherwise. The programs in tests/ have none.
case " $* " in
*' --test '* | *' build_script_build '* | *' tests/'*'/main.rs '*) driver=${1%rustc}clippy-driver ;;
*) driver= ;;
esac
# The checks of the standard library's unsafe preconditions are a sixth of the time to compile. The option is not stable yet.
RUSTC_BOOTSTRAP=1 ${driver:+"$driver"} "$@" -Zub-checks=no -Zallow-features= || exit

# Tests and build scripts are documented nowhere.
case " $* " in *' --test '* | *' build_script_build '*) exit ;; esac

rustdoc=${1%rustc}rustdoc
shift
for argument; do
    shift
    case $argument in
    --emit=*) ;;
    *) set -- "$@" "$argument" ;;
    esac
done
# To check alone is not stable yet.
RUSTC_BOOTSTRAP=1 exec "$rustdoc" "$@" --document-private-items -Zunstable-options --check
