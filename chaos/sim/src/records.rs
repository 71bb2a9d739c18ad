//! The records of runs as nodes store them, and every lie that nodes can tell about one, alone or with a member's help.

use std::ops::Range;

use bytes::Bytes;
use prost::Message as _;
use unibus_client::e2e::{Refusal, Sealer};
use unibus_client::internal::{RunPlaintext, decode_messages, encrypt_run, run_key};
use unibus_client::{Client, Error, ErrorCode, Received};
use unibus_proto::run::Tree;
use unibus_proto::subject::Subject;
use unibus_proto::v1::delivery::Entry;
use unibus_proto::v1::{
    Delivery, DeliveryBatch, Envelope, OutgoingMessage, RunItem, SealedBody, SealedRun, StoredMessage, StoredRun,
};

/// The position of the message that the lies are about. A record for them has a message on either side of it.
const TARGET: usize = 1;

/// Returns the messages with these sequences, each in its single form and still encrypted.
pub async fn fetch_singles(client: &Client, room: &Subject, sequences: Range<u64>) -> Result<Vec<Received>, Error> {
    let room_id = client.room(room).await?.room_id;
    let page = client.fetch(room, sequences.start, (sequences.end - sequences.start) as u32).await?;
    decode_messages(DeliveryBatch::of(room_id, room.as_str(), &page.deliveries))
}

/// Returns what a single message has of its own. Its salt or its ciphertext would confirm a guess of its content.
pub fn item_of(single: &Received) -> RunItem {
    let sealed = SealedBody::decode(single.body.clone()).unwrap_or_default();
    RunItem { salt: sealed.run.unwrap_or_default().salt, headers: single.headers.clone(), ciphertext: sealed.attached }
}

/// A record, with what nodes state about it.
#[derive(Clone)]
pub struct Record {
    /// The first message, whose room, sender and sequence are those of the record.
    first: Received,
    run: SealedRun,
}

impl Record {
    /// Joins single messages into their record. Returns `None` unless they are the first messages of one run.
    pub fn of(singles: &[Received]) -> Option<Self> {
        let head_at = |(position, single): (u32, &Received)| {
            let sealed = SealedBody::decode(single.body.clone()).ok()?;
            (sealed.run.as_ref()?.position == position).then_some(SealedBody {
                attached: Bytes::new(),
                run: None,
                ..sealed
            })
        };
        let head = (0..).zip(singles).map(head_at).collect::<Option<Vec<_>>>()?.pop();
        Some(Self {
            first: singles.first()?.clone(),
            run: SealedRun { head, items: singles.iter().map(item_of).collect() },
        })
    }

    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut record = self.clone();
        change(&mut record);
        record
    }

    /// Returns the messages that a reader gets if nodes deliver the record whole.
    fn whole(&self) -> Result<Vec<Received>, Error> {
        let stored = StoredRun {
            count: self.run.items.len() as u32,
            user: self.first.user.to_string(),
            device_id: self.first.device.to_bytes(),
            producer_id: self.first.producer.to_bytes(),
            first_number: self.first.number,
            sealed: self.run.encode_to_vec().into(),
            originals: Vec::new(),
        };
        self.deliver(0, Entry::Run(stored))
    }

    /// Returns the message that a reader gets if nodes deliver this position alone, with its path in the tree of `paths`.
    fn single(&self, position: usize, paths: &Self) -> Result<Vec<Received>, Error> {
        let tree = Tree::over(&paths.run.items).expect("a record has messages with salts");
        let OutgoingMessage { headers, body, .. } = tree.single(&self.run, position);
        let message = StoredMessage {
            user: self.first.user.to_string(),
            device_id: self.first.device.to_bytes(),
            producer_id: self.first.producer.to_bytes(),
            headers,
            body,
            ..StoredMessage::default()
        };
        self.deliver(position as u64, Entry::Message(message))
    }

    fn deliver(&self, offset: u64, entry: Entry) -> Result<Vec<Received>, Error> {
        let Received { room_id, subject, sequence, time_ms, .. } = &self.first;
        let delivery = Delivery { sequence: sequence.0 + offset, time_ms: *time_ms, entry: Some(entry) };
        decode_messages(DeliveryBatch::of(room_id.to_bytes(), subject, &[delivery]))
    }

    /// Returns the record as a member encrypts it again under the run's key, after a `change` of its envelopes.
    fn encrypted_again(&self, opened: &[Received], change: impl FnOnce(&mut [RunPlaintext])) -> Self {
        let plaintext = |(message, item): (&Received, &RunItem)| RunPlaintext {
            envelope: Envelope {
                headers: message.headers.clone(),
                id: message.id.clone().unwrap_or_default(),
                body: message.body.clone(),
            },
            shown_headers: item.headers.clone(),
            salt: item.salt[..].try_into().expect("the message has opened"),
        };
        let mut plaintexts: Vec<_> = opened.iter().zip(&self.run.items).map(plaintext).collect();
        change(&mut plaintexts);
        let key = run_key(&opened[0]).expect("the message has opened");
        self.with(|it| it.run.items = encrypt_run(key, plaintexts).1)
    }

    /// Returns the records that nodes can make of this one and `other`.
    fn altered_by_nodes(&self, other: &Self) -> Vec<(&'static str, Self)> {
        let with_items = |change: &dyn Fn(&mut Vec<RunItem>)| self.with(|it| change(&mut it.run.items));
        let with_other_head = |it: &mut Self| {
            it.run.head.get_or_insert_default().ciphertext = other.run.head.clone().unwrap_or_default().ciphertext;
        };
        vec![
            (
                "an altered ciphertext",
                with_items(&|items| items[TARGET].ciphertext = flipped(&items[TARGET].ciphertext)),
            ),
            ("an altered salt", with_items(&|items| items[TARGET].salt = flipped(&items[TARGET].salt))),
            ("an added header", with_items(&|items| items[TARGET].headers.push(Default::default()))),
            ("two swapped messages", with_items(&|items| items.swap(TARGET, TARGET + 1))),
            ("a sibling in its place", with_items(&|items| items[TARGET] = items[0].clone())),
            (
                "a message of another run in its place",
                with_items(&|items| items[TARGET] = other.run.items[TARGET].clone()),
            ),
            ("an emptied message", with_items(&|items| items[TARGET].ciphertext.clear())),
            ("a dropped message", with_items(&|items| drop(items.remove(TARGET)))),
            ("a dropped last message", with_items(&|items| drop(items.pop()))),
            ("a repeated last message", with_items(&|items| items.extend(items.last().cloned()))),
            ("the head of another run", self.with(with_other_head)),
        ]
    }

    /// Returns the records that a member can make of this one, who has `opened` it. Their ciphertexts decrypt.
    fn forged_by_member(&self, opened: &[Received]) -> Vec<(&'static str, Self)> {
        let forged = |change: &dyn Fn(&mut [RunPlaintext])| self.encrypted_again(opened, change);
        vec![
            ("a forged body", forged(&|all| all[TARGET].envelope.body = "forged".into())),
            ("a forged id", forged(&|all| all[TARGET].envelope.id = "forged".into())),
            ("a forged header", forged(&|all| all[TARGET].envelope.headers.push(Default::default()))),
            ("two messages encrypted at each other's positions", forged(&|all| all.swap(TARGET, TARGET + 1))),
        ]
    }
}

fn flipped(bytes: &Bytes) -> Bytes {
    let mut bytes = bytes.to_vec();
    bytes[0] ^= 1;
    bytes.into()
}

/// Lets `reader`, a new program, hear every lie about `record`, before and after it has read the true one. `member` is another
/// program that can read the record, and `later` is a later record of the same session. Returns the number of refused lies.
///
/// Fails with `CORRUPT` if the reader accepts a false message or refuses a true one. Both records need three messages.
pub async fn tell_lies(reader: &Sealer, member: &Sealer, record: &Record, later: &Record) -> Result<u64, Error> {
    let truth = open_all(member, record.whole()?).await?;
    if record.encrypted_again(&truth, |_| {}).run != record.run {
        return Err(believed("the member cannot encrypt the true record, so its forgeries would show nothing".into()));
    }

    let mut lies = Vec::new();
    for (lie, false_record) in record.altered_by_nodes(later) {
        lies.push((lie, false_record.whole()?, Refusal::Misbound));
    }
    for (lie, forged) in record.forged_by_member(&truth) {
        let forms = [forged.whole()?, forged.single(TARGET, &forged)?, forged.single(TARGET, record)?];
        lies.extend(forms.map(|shown| (lie, shown, Refusal::Misbound)));
    }
    let mut count = refuse_all(reader, &lies).await?;
    require_same(&open_all(reader, record.whole()?).await?, &truth)?;

    // Only a reader that has seen the true record can know that it has moved.
    let moved = record.with(|it| it.first.sequence = later.first.sequence);
    let shifted = record.with(|it| it.first.sequence = it.first.sequence.next());
    lies.push(("a replayed record", moved.whole()?, Refusal::Replay));
    lies.push(("a replayed message of a record", moved.single(TARGET, record)?, Refusal::Replay));
    lies.push(("a record that is moved by one", shifted.whole()?, Refusal::Replay));
    count += refuse_all(reader, &lies).await?;
    require_same(&open_all(reader, record.single(TARGET, record)?).await?, &truth[TARGET..=TARGET])?;
    open_all(reader, later.whole()?).await?;
    Ok(count)
}

fn believed(what: String) -> Error {
    Error::new(ErrorCode::Corrupt, format!("lies about a record: {what}"))
}

async fn open_all(reader: &Sealer, messages: Vec<Received>) -> Result<Vec<Received>, Error> {
    let mut all = Vec::new();
    for message in messages {
        let opened = Box::pin(reader.open(message)).await?;
        if let Some(refusal) = opened.refusal {
            return Err(believed(format!("the true message {} is refused as {refusal:?}", opened.message.sequence)));
        }
        all.push(opened.message);
    }
    Ok(all)
}

fn require_same(found: &[Received], expected: &[Received]) -> Result<(), Error> {
    let content = |it: &Received| (it.sequence, it.id.clone(), it.headers.clone(), it.body.clone());
    if found.iter().map(content).eq(expected.iter().map(content)) {
        return Ok(());
    }
    Err(believed(format!("the reader has got {found:?}, expected {expected:?}")))
}

async fn refuse_all(reader: &Sealer, lies: &[(&str, Vec<Received>, Refusal)]) -> Result<u64, Error> {
    for (lie, messages, reason) in lies {
        for message in messages {
            let found = Box::pin(reader.open(message.clone())).await?.refusal;
            if found != Some(*reason) {
                return Err(believed(format!("{lie}: found {found:?} at {}, expected {reason:?}", message.sequence)));
            }
        }
    }
    Ok(lies.len() as u64)
}
