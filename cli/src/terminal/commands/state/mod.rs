//! Commands for the keys, locks and schedules of rooms.

mod entries;
pub mod kv;
mod kv_file;
mod kv_run;
pub mod lock;
mod lock_run;
pub mod schedule;

use unibus_client::state::{RoomState, Unreadable};
use unibus_proto::subject::Subject;

use crate::base::exit::Result;
use crate::base::output::Output;
use crate::operations::state::{failure, state_of};
use crate::session::{Global, Session};

/// Signs in, and opens the keys, locks and schedules of a room.
async fn open(subject: &Subject, global: &Global, out: Output) -> Result<RoomState> {
    state_of(&Session::open(global, out)?.client, subject).await
}

/// Fails unless `unreadable`, the list of values that this device cannot read, is empty. The failure marks the command
/// as partly done.
fn require_readable(unreadable: impl IntoIterator<Item = Unreadable>) -> Result<()> {
    let mut unreadable = unreadable.into_iter();
    let Some(first) = unreadable.next() else { return Ok(()) };
    let first = failure(first.into()).partly();
    Err(match unreadable.count() {
        0 => first,
        others => first.during(format!("{} values cannot be read, and this is the first", others + 1)),
    })
}
