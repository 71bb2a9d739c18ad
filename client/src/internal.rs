//! What the C library, `unibusctl` and the tests of this repository need beyond the public API. It promises nothing:
//! any release may change or remove these items.

pub use crate::error::doubt::allows_unknown_outcome;
use crate::{Error, ErrorCode};

/// Returns the error of a call that has failed with `error` after its first steps may have taken effect.
pub fn after_partial_effect(error: Error) -> Error {
    error.after_partial_effect()
}

/// Returns the code of the last failure of a call, also if the call's own code is `OUTCOME_UNKNOWN`.
pub fn last_code(error: &Error) -> ErrorCode {
    error.last_code()
}
