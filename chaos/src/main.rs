//! The program `unibus-chaos`.

use std::process::ExitCode;

// `chaos/drills/fuzz/run` instruments the crates below. Its probes call functions of `libfuzzer_sys`, which must be linked in.
#[cfg(feature = "fuzzing")]
use libfuzzer_sys as _;

fn main() -> ExitCode {
    unibus_chaos::commands::program::main()
}
