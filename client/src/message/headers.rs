//! The headers with which programs and people hold conversations in a room: threads, replies and reactions.
//!
//! They are a convention of clients, which nodes do not read.
//!
//! ```
//! use unibus_client::{Message, Received, headers};
//!
//! fn answer(question: &Received) -> Message {
//!     Message::new("the disks are fine").replying_to(question)
//! }
//!
//! let first = Message::new("how are the disks?").header(headers::THREAD, "disks");
//! ```

use unibus_proto::id::Handle;
use unibus_proto::position::Sequence;
use unibus_proto::v1::Header;

use crate::transport::trace;
use crate::{Error, ErrorCode, Message, MessageRef, Position, Received};

/// The name of the conversation to which a message belongs.
pub const THREAD: &str = "unibus-thread";
/// The sequence of the message in the same room that this one answers, in decimal. A publisher also accepts a
/// [position](Message::replying_at), and sends its sequence.
pub const REPLY_TO: &str = "unibus-reply-to";
/// The sequence of the message in the same room to which this one reacts, in decimal. The body is the reaction.
/// A publisher accepts a position here too.
pub const REACTION_TO: &str = "unibus-reaction-to";
/// The user to whom a message is addressed. All members can still read it.
pub const TO: &str = "unibus-to";
/// The reader's SDK adds this header to the message of a guest whose user key is neither known nor certified.
pub const UNVERIFIED: &str = "unibus-unverified";
/// The reader's SDK adds this header when it shows a restored message under its original sender. It names the admin who
/// has brought the message back from a backup, and who alone vouches for the sender and the content.
pub const RESTORED_BY: &str = "unibus-restored-by";
/// The subject and sequence that a message had before it was copied from a backup, as `SUBJECT/SEQUENCE`.
pub const RESTORED_FROM: &str = "unibus-restored-from";
/// The user who first published a message that was copied from a backup. Any sender can claim this, so use
/// [`Received::user`] instead.
pub const RESTORED_USER: &str = "unibus-restored-user";
/// The time at which a message was first stored before it was copied from a backup, in the form of RFC 3339.
pub const RESTORED_TIME: &str = "unibus-restored-time";
/// Marks a reply whose body is the reason why the service has failed.
pub const FAILED: &str = "unibus-failed";
/// The W3C trace context of the message's sender.
pub const TRACEPARENT: &str = "traceparent";
/// The W3C header with vendor-specific trace data, which accompanies [`TRACEPARENT`].
pub const TRACESTATE: &str = "tracestate";

impl Message {
    /// Adds the headers of the [caller's trace](crate::in_trace), if there is one, so that the message's handler
    /// continues the trace. If these headers would exceed a limit, the message is published without them.
    ///
    /// Do not trace a message that is repeated under an id or a named producer in a plaintext room. The nodes compare
    /// its headers, so a repeat in another trace would fail with `ID_REUSED`.
    #[must_use]
    pub fn traced(self) -> Self {
        match trace::current() {
            Some(traceparent) => self.with_trace(&traceparent, None),
            None => self,
        }
    }

    /// Like [`traced`](Self::traced), but with the given W3C trace context, which replaces any trace headers of the
    /// message. Does nothing if `traceparent` is malformed.
    #[must_use]
    pub fn with_trace(self, traceparent: &str, tracestate: Option<&str>) -> Self {
        if !trace::is_well_formed(traceparent) {
            return self;
        }
        let message = self.without(&[TRACEPARENT, TRACESTATE]).header(TRACEPARENT, traceparent);
        match tracestate.filter(|state| !state.is_empty()) {
            Some(state) => message.header(TRACESTATE, state),
            None => message,
        }
    }

    /// Removes all headers with these names.
    pub(crate) fn without(mut self, names: &[&str]) -> Self {
        self.headers.retain(|header| !names.contains(&header.name.as_str()));
        self
    }

    /// Makes the message a reply to another one of its room, in that message's thread. The reply names a bare
    /// sequence, so prefer [`replying_at`](Self::replying_at) in a room that stores messages.
    pub fn replying_to(self, other: &Received) -> Self {
        self.in_thread_of(other).header(REPLY_TO, other.sequence.0.to_string())
    }

    /// Makes the message a reply to `other`, which was read at `position`. Unlike with
    /// [`replying_to`](Self::replying_to), publishing the reply fails with `OUT_OF_RANGE` if a restore has lost
    /// `other`, or if `other` belongs to another room.
    pub fn replying_at(self, other: &Received, position: Position) -> Self {
        self.in_thread_of(other).header(REPLY_TO, position.to_string())
    }

    /// Returns the position of the newest message that this one replies or reacts to, from the headers [`REPLY_TO`] and
    /// [`REACTION_TO`]. If that message has survived a restore, so have the earlier ones. Fails if the positions belong
    /// to different rooms, or if the cluster was restored between their reads.
    pub(crate) fn reply_position(&self) -> Result<Option<Position>, Error> {
        let positions = || self.headers.iter().filter_map(position_in);
        let Some(last) = positions().max_by_key(|position| position.sequence) else { return Ok(None) };
        if positions().all(|position| position.room_id == last.room_id && position.is_in_history(last.history)) {
            return Ok(Some(last));
        }
        let message = format!(
            "publish: the headers {REPLY_TO} and {REACTION_TO} have positions of different rooms or histories; publish \
             a message for each"
        );
        Err(Error::new(ErrorCode::Invalid, message))
    }

    /// Rewrites the reply and reaction headers from full positions (room, history number and sequence) to plain
    /// sequence numbers, and returns the [highest position](Self::reply_position). Invalid positions stay, so that
    /// [`check`](Self::check) refuses them.
    pub(crate) fn take_reply_position(&mut self) -> Option<Position> {
        let last = self.reply_position().ok()??;
        for header in &mut self.headers {
            if let Some(position) = position_in(header) {
                header.value = position.sequence.to_string();
            }
        }
        Some(last)
    }

    /// Makes the message a reaction to another one of its room, in that message's thread.
    pub fn reacting_to(self, other: &Received) -> Self {
        self.in_thread_of(other).header(REACTION_TO, other.sequence.0.to_string())
    }

    fn in_thread_of(self, other: &Received) -> Self {
        match other.thread() {
            Some(thread) => self.header(THREAD, thread),
            None => self,
        }
    }
}

/// Returns the position in a reply or reaction header. Returns `None` for other headers, and for a bare sequence.
fn position_in(header: &Header) -> Option<Position> {
    if header.name != REPLY_TO && header.name != REACTION_TO {
        return None;
    }
    let MessageRef::Position(position) = header.value.parse().ok()? else { return None };
    Some(position)
}

impl Received {
    /// The sender's trace context for [`in_trace`](crate::in_trace), unless it is missing or malformed.
    pub fn traceparent(&self) -> Option<&str> {
        self.header(TRACEPARENT).filter(|traceparent| trace::is_well_formed(traceparent))
    }

    /// The name of the message's conversation.
    pub fn thread(&self) -> Option<&str> {
        self.nonempty_header(THREAD)
    }

    /// Returns the sequence of the message in the same room to which this one replies.
    pub fn reply_to(&self) -> Option<Sequence> {
        self.nonempty_header(REPLY_TO)?.parse().ok().map(MessageRef::sequence)
    }

    /// Returns the sequence of the message in the same room to which this one reacts.
    pub fn reaction_to(&self) -> Option<Sequence> {
        self.nonempty_header(REACTION_TO)?.parse().ok().map(MessageRef::sequence)
    }

    /// The user to whom the message is addressed.
    pub fn addressee(&self) -> Option<&str> {
        self.nonempty_header(TO)
    }

    /// Returns whether the sender is a guest of an encrypted room whose name this device could not verify. The name is
    /// then only the nodes' claim.
    pub fn is_unverified(&self) -> bool {
        self.headers.iter().any(|header| header.name == UNVERIFIED)
    }

    /// Returns the admin who has brought this message back from a backup. That admin, and not [`user`](Self::user), has
    /// then encrypted or signed it.
    pub fn restored_by(&self) -> Option<&str> {
        self.header(RESTORED_BY)
    }

    /// Shows a restored message under its original sender, and names the publisher in [`RESTORED_BY`]. Call it after the
    /// message has passed all checks as one of its publisher.
    #[doc(hidden)]
    pub fn restore_sender(&mut self) {
        if !self.restores_sender {
            return;
        }
        let Some(sender) = self.header(RESTORED_USER).and_then(|user| user.parse::<Handle>().ok()) else { return };
        if *self.user == *sender.as_str() && self.restored_by().is_some() {
            return;
        }
        let publisher = std::mem::replace(&mut self.user, sender.as_str().into());
        self.headers.retain(|header| header.name != RESTORED_BY);
        self.headers.push(Header { name: RESTORED_BY.into(), value: publisher.to_string() });
    }

    pub(crate) fn mark_unverified(&mut self) {
        // The sender must not be able to choose the value.
        self.headers.retain(|header| header.name != UNVERIFIED);
        self.headers.push(Header { name: UNVERIFIED.into(), value: "true".into() });
    }

    /// The value of the first header with this name, unless it is empty.
    fn nonempty_header(&self, name: &str) -> Option<&str> {
        let header = self.headers.iter().find(|header| header.name == name)?;
        Some(header.value.as_str()).filter(|value| !value.is_empty())
    }
}
