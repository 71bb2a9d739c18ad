//! Records the history of a run while it goes on, simulated or real.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::v1::{Delivery, Signed, delivery};

use super::registers::{Read, Register, Versions, Write};
use super::{Entry, EntryId, EphemeralSend, Given, History, Listener, Outcome, Overheard, Publish, Reader};
use crate::sim::random::hash_bytes;
use crate::sim::runtime::Handle;

/// The history in the making. Clones share it.
#[derive(Clone)]
pub struct Recorder {
    source: Source,
    history: Arc<Mutex<History>>,
}

/// The clock of the run.
#[derive(Clone)]
enum Source {
    Simulation(Handle),
    Process(Instant),
}

impl Recorder {
    /// An empty history of the running simulation.
    pub fn new() -> Self {
        Self { source: Source::Simulation(Handle::current()), history: Arc::default() }
    }

    /// An empty history of real processes.
    #[allow(clippy::disallowed_methods, reason = "outside the simulation")]
    pub fn of_processes() -> Self {
        Self { source: Source::Process(Instant::now()), history: Arc::default() }
    }

    /// Nanoseconds since the run began.
    pub fn now_nanos(&self) -> u64 {
        match &self.source {
            Source::Simulation(handle) => handle.now_nanos(),
            Source::Process(began) => began.elapsed().as_nanos() as u64,
        }
    }

    /// The history so far.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// Records that a client publishes, and returns the number of the publish.
    pub fn begin(&self, room: RoomId, producer: ProducerId, body: &[u8]) -> usize {
        self.begin_at(self.now_nanos(), room, producer, body)
    }

    /// Records a publish that was due at `began` and could not be sent before.
    pub fn begin_at(&self, began: u64, room: RoomId, producer: ProducerId, body: &[u8]) -> usize {
        let publish = Publish { room, body: hash_bytes(body), producer, began, outcome: Outcome::Unknown };
        let mut history = self.history();
        history.publishes.push(publish);
        history.publishes.len() - 1
    }

    /// Records that a client repeats publish `number` under the same message id, and returns the number of this one.
    pub fn begin_again(&self, number: usize) -> usize {
        let mut history = self.history();
        let again = Publish { outcome: Outcome::Unknown, ..history.publishes[number].clone() };
        history.publishes.push(again);
        history.publishes.len() - 1
    }

    /// Records the SDK's answer.
    pub fn end(&self, number: usize, outcome: Outcome) {
        if let (Outcome::Acked { sequence, .. }, Source::Simulation(handle)) = (outcome, &self.source) {
            handle.note(&format!("ack {number} as sequence {sequence}"));
        }
        self.history().publishes[number].outcome = outcome;
    }

    /// Adds a reader, and returns its number.
    pub fn reader(&self, name: &str) -> usize {
        let mut history = self.history();
        history.readers.push(Reader { name: name.into(), ..Reader::default() });
        history.readers.len() - 1
    }

    /// Records that a reader was told that a room begins at `to` now.
    pub fn moved(&self, reader: usize, room: RoomId, to: u64) {
        if let Source::Simulation(handle) = &self.source {
            handle.note(&format!("reader {reader} goes on at {to} in {room}"));
        }
        self.history().readers[reader].moved.insert((room, to));
    }

    /// Records that a client of a user sends to the ephemeral room, and returns the number of the message.
    pub fn begin_ephemeral(&self, body: &[u8], user: &str) -> usize {
        let (user, body, began) = (user.to_string(), hash_bytes(body), self.now_nanos());
        let send = EphemeralSend { user, body, began, outcome: Outcome::Unknown };
        let mut history = self.history();
        history.ephemeral.sends.push(send);
        history.ephemeral.sends.len() - 1
    }

    /// Records the SDK's answer.
    pub fn end_ephemeral(&self, number: usize, outcome: Outcome) {
        self.history().ephemeral.sends[number].outcome = outcome;
    }

    /// Adds a subscription of a user to the ephemeral room, and returns its number.
    pub fn listener(&self, name: &str, user: &str) -> usize {
        let mut history = self.history();
        history.ephemeral.listeners.push(Listener { name: name.into(), user: user.into(), received: Vec::new() });
        history.ephemeral.listeners.len() - 1
    }

    /// Records a message that a listener received.
    pub fn heard(&self, listener: usize, body: &[u8]) {
        self.history().ephemeral.listeners[listener].received.push(hash_bytes(body));
    }

    /// Records that the removal of a member of the ephemeral room was acknowledged.
    pub fn removed(&self, user: &str) {
        let at = self.now_nanos();
        self.history().ephemeral.removed.insert(user.into(), at);
    }

    /// Records that the access of the user who loses it is gone.
    pub fn loses(&self) {
        let now = self.now_nanos();
        self.history().fences.lost.push((now, None));
    }

    /// Records that a client is about to give the access back.
    pub fn regains(&self) {
        let now = self.now_nanos();
        if let Some((_, until)) = self.history().fences.lost.last_mut() {
            until.get_or_insert(now);
        }
    }

    /// Records a message that this user received.
    pub fn overheard(&self, node: &str, body: &[u8]) {
        let heard = Overheard { node: node.into(), body: hash_bytes(body), at: self.now_nanos() };
        self.history().fences.overheard.push(heard);
    }

    /// Records a one-time key that was handed out.
    pub fn took_key(&self, id: u64) {
        self.history().taken_keys.push(id);
    }

    /// Records a repeated request for one-time keys, and if it got the same answer.
    pub fn asked_again(&self, is_same: bool) {
        self.history().other_answers += u64::from(!is_same);
    }

    /// Records messages that a consumer handed out to a client that had asked at `asked`.
    pub fn handed_out(&self, asked: u64, sequences: &[Sequence]) {
        self.history().work.extend(sequences.iter().map(|&Sequence(sequence)| Given { sequence, asked }));
    }

    /// Records that a client begins to acknowledge these messages to the consumer.
    pub fn ack_begun(&self, sequences: &[Sequence]) {
        self.history().ack_begun.extend(sequences.iter().map(|sequence| sequence.0));
    }

    /// Records that the cluster has answered that these messages are done.
    pub fn work_done(&self, sequences: &[Sequence]) {
        let now = self.now_nanos();
        self.history().work_done.extend(sequences.iter().map(|&Sequence(sequence)| (sequence, now)));
    }

    /// Records that a client begins to write a version of a register, and returns the number of the write.
    pub fn begin_write(&self, register: Register, version: u64) -> usize {
        let write = Write { register, version, began: self.now_nanos(), acked: None };
        let mut history = self.history();
        history.registers.writes.push(write);
        history.registers.writes.len() - 1
    }

    /// Records that the cluster has acknowledged a write.
    pub fn end_write(&self, number: usize) {
        let now = self.now_nanos();
        self.history().registers.writes[number].acked = Some(now);
    }

    /// Records the answer to a client that had asked a node at `began`.
    pub fn read_register(&self, register: Register, node: &str, began: u64, found: Versions) {
        let read = Read { register, node: node.into(), began, ended: self.now_nanos(), found };
        self.history().registers.reads.push(read);
    }

    /// Records an entry that a reader received.
    pub fn read(&self, reader: usize, room: RoomId, entry: Entry) {
        self.history().readers[reader].rooms.entry(room).or_default().push(entry);
    }
}

impl Default for Recorder {
    fn default() -> Self {
        Self::new()
    }
}

/// The entry of a roster event.
pub fn roster_entry(sequence: u64, event: Option<&Signed>) -> Entry {
    let hash = event.map_or(0, |event| hash_bytes(&event.payload));
    Entry { sequence, id: EntryId::Roster(hash), body: hash }
}

/// Decodes an entry as a replica stores it.
pub fn of_stored(bytes: &[u8]) -> Result<Entry, String> {
    let delivery = Delivery::decode(bytes).map_err(|error| format!("stored delivery: {error}"))?;
    match delivery.entry {
        Some(delivery::Entry::Message(message) | delivery::Entry::Part(message)) => {
            let producer = ProducerId::from_bytes(&message.producer_id).map_err(|error| error.to_string())?;
            let id = EntryId::Message(producer, message.number);
            Ok(Entry { sequence: delivery.sequence, id, body: hash_bytes(&message.body) })
        }
        Some(delivery::Entry::Roster(roster)) => Ok(roster_entry(delivery.sequence, roster.event.as_ref())),
        Some(delivery::Entry::Run(_)) => {
            Err(format!("stored delivery {} is a run that was not split", delivery.sequence))
        }
        None => Err(format!("stored delivery {} has no entry", delivery.sequence)),
    }
}
