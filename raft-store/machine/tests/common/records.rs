//! Encrypted messages as nodes see them. Each has a label in place of its ciphertext, which tests choose to be its sequence.
#![allow(dead_code)] // Each test binary uses a part of it.

use std::ops::Range;

use prost::Message;
use unibus_proto::run::Tree;
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{Delivery, Header, MessageId, OutgoingMessage, RunItem, SealedBody, SealedRun};

pub fn ciphertext(label: u64) -> String {
    format!("<ciphertext {label}>")
}

pub fn salt(label: u64) -> String {
    format!("<salt {label:09}>")
}

/// The fields that the messages of a run share.
pub fn head() -> SealedBody {
    SealedBody {
        session_id: vec![1; 32].into(),
        ciphertext: "head".into(),
        in_memory: true,
        has_envelope: true,
        ..Default::default()
    }
}

/// A run whose messages have one of two values in their header `key`.
pub fn run(labels: Range<u64>) -> SealedRun {
    let item = |label: u64| RunItem {
        salt: salt(label).into(),
        headers: vec![Header { name: "key".into(), value: format!("{:016x}", label % 2) }],
        ciphertext: ciphertext(label).into(),
    };
    SealedRun { head: Some(head()), items: labels.map(item).collect() }
}

/// The messages of a request that publishes `run` as a record.
pub fn messages_of(run: &SealedRun) -> Vec<OutgoingMessage> {
    let at = |position| OutgoingMessage { run_position: Some(position), ..Default::default() };
    let mut messages: Vec<_> = (0..run.items.len() as u32).map(at).collect();
    messages[0].body = run.encode_to_vec().into();
    messages
}

pub fn record(labels: Range<u64>) -> Vec<OutgoingMessage> {
    messages_of(&run(labels))
}

/// The message at `position` of a run, with the path by which a reader verifies it.
pub fn single(run: &SealedRun, position: usize) -> OutgoingMessage {
    Tree::over(&run.items).unwrap().single(run, position)
}

/// A message without an envelope.
pub fn bare(label: u64) -> OutgoingMessage {
    let sealed = SealedBody { has_envelope: false, attached: ciphertext(label).into(), ..head() };
    OutgoingMessage { body: sealed.encode_to_vec().into(), ..Default::default() }
}

pub fn id(text: &str) -> Option<Box<MessageId>> {
    Some(Box::new(MessageId { text: text.into(), ..Default::default() }))
}

/// Describes entries, such as `1-4 5 (6)` for a record, a single message, and an entry without a message. Checks that
/// each message is the one whose label is its sequence.
pub fn describe(entries: impl IntoIterator<Item = Delivery>) -> String {
    let describe = |Delivery { sequence, entry, .. }| match entry.unwrap() {
        Entry::Run(stored) => {
            let end = sequence + u64::from(stored.count);
            assert_eq!(SealedRun::decode(stored.sealed).unwrap().items, run(sequence..end).items);
            format!("{sequence}-{}", end - 1)
        }
        Entry::Message(message) => {
            assert_eq!(SealedBody::decode(message.body).unwrap().attached, ciphertext(sequence));
            sequence.to_string()
        }
        Entry::Part(part) => {
            assert!(part.body.is_empty() && part.headers.is_empty(), "{part:?}");
            format!("({sequence})")
        }
        Entry::Roster(_) => format!("({sequence})"),
    };
    entries.into_iter().map(describe).collect::<Vec<_>>().join(" ")
}
