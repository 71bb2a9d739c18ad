//! The keys, locks and schedules of rooms.

pub mod keys;
pub mod locks;
mod refused;
pub mod rights;
pub mod schedules;
pub mod times;

use serde_json::{Value, json};
use unibus_client::Client;
use unibus_client::state::{Entry, Fence, RoomState, Snapshot, StateError, StateKind, Write};
use unibus_proto::subject::Subject;

pub use refused::{StateFailure, failure};

use super::open_rooms::room::Rooms;
use crate::base::exit::Failure;
use crate::base::output::preview;
use crate::base::time::rfc3339;
use crate::session::{During, bus};

/// A revision that no key, lock or schedule ever has, so a conditional write that requires it always fails.
pub const IMPOSSIBLE_REVISION: u64 = u64::MAX;
/// Maximum number of names that a warning lists.
const LISTED_NAMES_MAX: usize = 20;

/// The room on whose keys, locks or schedules an operation works, and whether its handle is opened anew or cached.
#[derive(Clone, Copy)]
pub enum StateSource<'a> {
    /// The operation opens the room itself, with this client.
    Direct(&'a Client, &'a Subject),
    /// The operation uses the room from the cache that the gate or the MCP server keeps between requests.
    Cached(&'a Rooms, &'a Subject),
}

impl<'a> StateSource<'a> {
    fn subject(self) -> &'a Subject {
        match self {
            Self::Direct(_, subject) | Self::Cached(_, subject) => subject,
        }
    }

    fn client(self) -> &'a Client {
        match self {
            Self::Direct(client, _) => client,
            Self::Cached(rooms, _) => rooms.client(),
        }
    }

    /// Runs `call` on the room's keys, locks and schedules. `step` names the operation in error messages. If the cached
    /// room was outdated and the call had no effect, the call is retried.
    async fn call<T, F>(self, step: String, call: impl Fn(RoomState) -> F) -> Result<T, StateFailure>
    where
        F: Future<Output = Result<T, StateError>>,
    {
        let called = match self {
            Self::Direct(client, subject) => {
                let state = Box::pin(state_of(client, subject)).await?;
                Box::pin(call(state)).await
            }
            Self::Cached(rooms, subject) => Box::pin(rooms.with_state(subject, call)).await?,
        };
        called.map_err(|error| StateFailure::State { step, error: error.into() })
    }
}

/// Opens the keys, locks and schedules of a room.
pub async fn state_of(client: &Client, subject: &Subject) -> Result<RoomState, Failure> {
    Box::pin(bus(client.clone())?.state(subject.as_str())).await.during(format!("open room {subject}"))
}

/// Returns a key, a held lock or a schedule, even if its value cannot be read.
pub async fn get(source: StateSource<'_>, kind: StateKind, name: &str) -> Result<Option<Entry>, StateFailure> {
    let step = format!("get {name:?} from {}", source.subject());
    source.call(step, |state| async move { state.get_of(kind, name).await }).await
}

/// Returns a consistent snapshot of a room's keys, locks or schedules whose names begin with `prefix`.
pub async fn list(source: StateSource<'_>, kind: StateKind, prefix: &str) -> Result<Snapshot, StateFailure> {
    let step = format!("list the {}s of {}", kind.noun(), source.subject());
    source.call(step, |state| async move { state.list_of(kind, prefix).await }).await
}

/// The preconditions of a write to a key or schedule. The nodes check them atomically with the write.
#[derive(Clone, Debug, Default)]
pub struct Conditions {
    /// The revision that the entry must have; 0 stands for an absent entry.
    pub if_revision: Option<u64>,
    /// A lock of the same room that must still be held.
    pub fence: Option<Fence>,
}

impl Conditions {
    fn add_to(&self, write: Write) -> Write {
        let write = self.if_revision.into_iter().fold(write, Write::if_revision);
        self.fence.iter().cloned().fold(write, Write::fence)
    }
}

/// Parses `LOCK=TOKEN`. The error names `example` as the expected form.
pub fn parse_fence(text: &str, example: &str) -> Result<Fence, String> {
    let invalid = || format!("found {text:?}, expected a lock's name and its token, such as {example}");
    let (lock, token) = text.rsplit_once('=').ok_or_else(invalid)?;
    let token = token.parse().map_err(|_| invalid())?;
    StateKind::Lock.check_name(lock)?;
    Ok(Fence { lock: lock.into(), token })
}

/// Renders a key, lock or schedule as JSON for the gate and the MCP server, without its value. If the value is
/// unreadable, the JSON has the reason.
pub fn describe(entry: &Entry) -> Value {
    let mut value = json!({ "name": entry.name, "user": entry.user, "time": rfc3339(entry.time_ms) });
    let revision = if entry.kind() == StateKind::Lock { "fencing_token" } else { "revision" };
    value[revision] = entry.revision.into();
    if let Err(unreadable) = entry.value() {
        value["unreadable"] = unreadable.refusal.as_str().into();
    }
    match entry.kind() {
        StateKind::Schedule => schedules::add_fields(entry, &mut value),
        _ => value["expires"] = entry.due_ms.map(rfc3339).into(),
    }
    value
}

/// Makes text from a node safe to print on one line, by escaping control characters, including bidirectional overrides.
pub fn escape_for_display(text: &str) -> String {
    let mut shown = String::new();
    for c in preview(text.as_bytes(), None).chars() {
        match c {
            '\t' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => shown.extend(c.escape_default()),
            c => shown.push(c),
        }
    }
    shown
}

/// Formats the first 20 `names` as a quoted list. If there are more, it appends `list`, the command that shows all of
/// them.
pub fn abbreviated_names<'a>(mut names: impl Iterator<Item = &'a String>, list: &str) -> String {
    let mut named: Vec<_> = names.by_ref().take(LISTED_NAMES_MAX).map(|name| format!("{name:?}")).collect();
    named.extend(names.next().map(|_| format!("... ({list})")));
    named.join(", ")
}
