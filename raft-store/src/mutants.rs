//! Planted bugs, to prove that the checkers catch them.
//!
//! Without the cargo feature `mutants`, [`is`] is `false` at compile time. With it, a test or the simulator
//! turns a bug on by name for the whole process.

#[cfg(feature = "mutants")]
static ENABLED: parking_lot::Mutex<std::collections::BTreeSet<&'static str>> =
    parking_lot::Mutex::new(std::collections::BTreeSet::new());

/// Returns whether the bug `name`, which is planted to check the tests, is enabled. Always false in this build.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn is(_name: &str) -> bool {
    false
}

/// Returns whether the bug `name`, which is planted to check the tests, is enabled.
#[cfg(feature = "mutants")]
pub fn is(name: &str) -> bool {
    ENABLED.lock().contains(name)
}

/// Turns the planted bug `name` on, for the rest of the process or until [`disable_all`].
#[cfg(feature = "mutants")]
pub fn enable(name: &'static str) {
    ENABLED.lock().insert(name);
}

/// Turns all planted bugs off.
#[cfg(feature = "mutants")]
pub fn disable_all() {
    ENABLED.lock().clear();
}
