//! The expectations that a walk checks.

use serde::{Deserialize, Serialize};
use unibus_client::Error;
use unibus_client::state::StateError;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rule {
    /// Acknowledged data stays, until somebody who is entitled to delete it asks for that.
    Kept,
    /// A call that answers "nothing happened" has changed nothing.
    Unchanged,
    /// Once faults end, every readable job is finished or dead, and no call hangs or fails without a reason.
    Progress,
    /// Unless a worker dies or is cut off from a working cluster, the jobs of one key run once, in order and apart. The
    /// result of a delivery that is over changes nothing.
    Owned,
    /// Members read all that they are promised, and nobody reads or changes anything without the right.
    Access,
    /// Every count and list equals what can be fetched.
    Counts,
    /// A device signs only what its user has asked for.
    Asked,
    /// Keys go only to readers whom an entitled person has chosen, and an encrypted room gets no plaintext.
    Secret,
    /// A message of a run opens only as it was sent, at its own place, and nothing of a deleted one stays with the others.
    Runs,
    /// No task panics or spins, no node exits, and the rows keep their invariants.
    Sound,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Broken {
    pub rule: Rule,
    pub what: String,
}

pub type Checked<T = ()> = Result<T, Broken>;

impl From<Error> for Broken {
    #[track_caller]
    fn from(error: Error) -> Self {
        Self { rule: Rule::Progress, what: format!("the call at {} failed: {error}", std::panic::Location::caller()) }
    }
}

impl From<StateError> for Broken {
    #[track_caller]
    fn from(error: StateError) -> Self {
        Self::from(Error::from(error))
    }
}

/// Ends the walk unless a condition holds.
macro_rules! ensure {
    ($rule:ident, $holds:expr, $($what:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err($crate::verdict::Broken { rule: $crate::verdict::Rule::$rule, what: format!($($what)+) });
        }
    };
}
pub(crate) use ensure;
