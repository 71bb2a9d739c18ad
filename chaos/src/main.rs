//! `unibus-chaos`. The program is part of the library, so that their generic code is compiled once.

use std::process::ExitCode;

// `.ci/fuzz` instruments the crates below. Its probes call functions of `libfuzzer_sys`, which must be linked in.
#[cfg(feature = "fuzzing")]
use libfuzzer_sys as _;

fn main() -> ExitCode {
    unibus_chaos::commands::program::main()
}
