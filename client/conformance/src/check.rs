//! Expectations, and the failure of one.

use std::fmt::{Debug, Display};
use std::time::Duration;

use tokio::time::{sleep, timeout};

/// Longest wait for anything that must happen. It is generous, because only a hang should exceed it on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// Interval at which a condition is tested again. A test may start a program.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Characters of a value that a failure quotes.
const QUOTE_MAX: usize = 700;

/// The reason why a scenario has failed.
#[derive(Clone, Debug)]
pub struct Failure(pub String);

impl<E: Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// The result of a step of a scenario.
pub type Checked<T = ()> = Result<T, Failure>;

/// Shortens a text that may hold a large body.
pub fn quote(text: impl Display) -> String {
    let text = text.to_string();
    match text.char_indices().nth(QUOTE_MAX) {
        Some((end, _)) => format!("{}... ({} bytes)", &text[..end], text.len()),
        None => text,
    }
}

/// Fails with `complaint` unless the condition holds.
pub fn require(holds: bool, complaint: impl Display) -> Checked {
    if holds { Ok(()) } else { Err(quote(complaint).into()) }
}

/// Fails unless two values are equal.
pub fn same<A: PartialEq<B> + Debug, B: Debug>(what: &str, found: A, expected: B) -> Checked {
    if found == expected {
        return Ok(());
    }
    Err(format!("{what}: found {}, expected {}", quote(format!("{found:?}")), quote(format!("{expected:?}"))).into())
}

/// Fails unless two lists are equal, and names their first difference.
pub fn same_list<A: PartialEq<B> + Debug, B: Debug>(what: &str, found: &[A], expected: &[B]) -> Checked {
    for (index, (found, expected)) in found.iter().zip(expected).enumerate() {
        same(&format!("{what}, at index {index}"), found, expected)?;
    }
    same(&format!("{what}, their number"), found.len(), expected.len())
}

/// Waits until `probe` returns true.
pub async fn eventually(what: &str, probe: impl AsyncFn() -> Checked<bool>) -> Checked {
    let poll = async {
        while !probe().await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(TIMEOUT, poll).await.map_err(|_| format!("waited {TIMEOUT:?} in vain until {what}"))?
}
