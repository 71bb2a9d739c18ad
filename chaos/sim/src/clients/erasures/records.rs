//! Erasures and purges in the middle of a record. The other messages of the record must stay readable.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use openraft_rt::AsyncRuntime;
use unibus_client::e2e::KeyStore;
use unibus_client::{Client, Error, ErrorCode, Item, Message, MessageId, PurgeBefore, Start, SubscribeOptions, Unibus};
use unibus_proto::id::{GroupId, NodeId, RoomId};
use unibus_proto::position::Sequence;
use unibus_proto::run::Salt;
use unibus_proto::subject::Subject;
use unibus_proto::v1::RunItem;
use unibus_raft_store::Runs;
use unibus_sim_node::history::erasures::Reading;
use unibus_sim_node::sim::runtime::SimRuntime;

use super::{Eraser, ROUND_PATIENCE};
use crate::records::{fetch_singles, item_of};

/// Number of messages in a record: one on either side of the deleted one, and a last leaf without a partner.
const RECORD_MESSAGES: usize = 3;
/// Interval at which a replica is asked whether it has applied an erase. It is shorter than any write to a disk.
const APPLY_POLL: Duration = Duration::from_micros(100);
/// The start of every body, id and header's value in the room. No disk may have it.
const MARK: &str = "sealed";

fn room() -> Subject {
    "erasures.records".parse().expect("a subject")
}

/// The program that uses the encrypted room.
pub(super) struct Records {
    bus: Unibus,
    /// The message that the next round deletes.
    doomed: Option<Doomed>,
}

/// The middle message of a record.
struct Doomed {
    sequence: Sequence,
    text: String,
    item: RunItem,
}

impl Records {
    pub(super) fn new(client: &Client) -> Self {
        Self { bus: Unibus::with_store(client.clone(), KeyStore::in_memory()), doomed: None }
    }
}

impl Eraser {
    /// Publishes a record, and cuts that of the last round, which a wipe has since moved into a segment. Returns true if
    /// every node has wiped the deleted message within `patience`.
    pub(super) async fn round_in_records(&mut self, patience: Duration) -> Result<bool, Error> {
        let Doomed { sequence, text, item } = match self.records.doomed.take() {
            Some(doomed) => doomed,
            None => Box::pin(self.publish_record()).await?,
        };
        self.records.doomed = Some(Box::pin(self.publish_record()).await?);

        let wipe = if self.random.below(2) == 0 {
            let wipe = self.client.erase_message(room(), sequence).await?;
            let at = self.run.recorder.now_nanos();
            self.run.recorder.history().records.erased.insert(text.clone(), at);
            wipe
        } else {
            let before = self.run.recorder.history().records.purged_before.max(sequence.next().0);
            self.run.recorder.history().records.purged_before = before;
            self.client.purge_room(room(), PurgeBefore::Sequence(sequence.next())).await?;
            self.client.begin_wipe(room()).await?
        };
        let node = self.random.below(self.pinned.len() as u64) as usize;
        // A fault may have stopped the chosen node, so a read that gets no answer is no failure.
        SimRuntime::timeout(ROUND_PATIENCE, Box::pin(self.read_records(node))).await.ok();

        let mut secrets = vec![
            (format!("the salt of {text}"), item.salt),
            (format!("the ciphertext of {text}"), item.ciphertext),
            ("a body, an id or a header of an encrypted room".into(), Bytes::from(format!("<{MARK} "))),
        ];
        secrets.retain(|(_, secret)| !secret.is_empty());
        self.follow(wipe, &secrets, patience).await
    }

    /// Erases a message of a record, and reads it from each replica that has just applied that. The replica's files still
    /// have the record then, but only for milliseconds, so that a client's read comes too late. No node may fail meanwhile.
    pub(super) async fn read_before_the_wipe(&mut self) -> Result<(), Error> {
        let Doomed { sequence, text, item } = Box::pin(self.publish_record()).await?;
        let room_id = RoomId::from_bytes(&self.client.room(room()).await?.room_id).expect("a room's id");
        let wipe = self.client.erase_message(room(), sequence).await?;
        self.run.recorder.history().records.erased.insert(text.clone(), self.run.recorder.now_nanos());

        let read = async |id: NodeId| {
            let group = self.run.cluster.node(id)?.store().group(GroupId(wipe.shard))?;
            SimRuntime::sleep(APPLY_POLL).await;
            while group.view(|machine| machine.wipes().asked) < wipe.number {
                SimRuntime::sleep(APPLY_POLL).await;
            }
            let first = Sequence(sequence.0 - 1);
            let entries = group.read_timeline(room_id, first, usize::MAX, RECORD_MESSAGES, Runs::Whole).await.ok()?;
            let has_salt = entries.iter().any(|entry| entry.bytes.windows(size_of::<Salt>()).any(|it| it == item.salt));
            let messages = has_salt.then(|| (sequence.0, text.clone())).into_iter().collect();
            Some(Reading { node: format!("n{id}"), asked: self.run.recorder.now_nanos(), start: 0, end: 0, messages })
        };
        let reads = self.pinned.iter().map(|(id, _)| SimRuntime::timeout(ROUND_PATIENCE, Box::pin(read(*id))));
        let readings = join_all(reads).await;
        self.run.recorder.history().records.readings.extend(readings.into_iter().flatten().flatten());
        Ok(())
    }

    /// Publishes messages that have their text as body, id and header.
    async fn publish_record(&mut self) -> Result<Doomed, Error> {
        let subject = room();
        match Box::pin(self.records.bus.create_room(subject.as_str())).await {
            Err(error) if error.code != ErrorCode::AlreadyExists => return Err(error),
            _ => {}
        }
        let mut texts: Vec<_> = (0..RECORD_MESSAGES).map(|_| self.body(MARK)).collect();
        let message = |text: &String| (MessageId::new(text), Message::new(text.clone()).header("text", text));
        let publisher = Box::pin(self.records.bus.publisher(subject.as_str())).await?;
        let mut acks = try_join_all(publisher.submit_with_ids(texts.iter().map(message).collect()).await?).await?;

        let sequence = acks.remove(1).sequence;
        let text = texts.remove(1);
        self.run.recorder.history().records.kept.extend(acks.iter().map(|ack| ack.sequence.0).zip(texts));
        // The last round of the client that ran under faults may have purged the message by now.
        let single = fetch_singles(&self.client, &subject, sequence.0..sequence.0 + 1).await?;
        let item = single.iter().find(|single| single.sequence == sequence).map(item_of).unwrap_or_default();
        Ok(Doomed { sequence, text, item })
    }

    /// Reads the encrypted room through one node, which may deliver records whole, and records what it has.
    pub(super) async fn read_records(&self, node: usize) -> Result<(), Error> {
        let (id, client) = &self.pinned[node];
        let asked = self.run.recorder.now_nanos();
        // The answer is linearizable, so the node has applied every earlier erase.
        let end = client.room(room()).await?.head + 1;
        let filter = room().as_str().parse().expect("a subject is a filter");
        let options = SubscribeOptions { until_end: true, ..SubscribeOptions::default() };
        let mut items = client.subscribe(&filter, Start::Earliest, options).await?;
        let keys = self.records.bus.keys();
        let mut messages = BTreeMap::new();
        while let Some(item) = items.next().await {
            let Item::Message(message) = item? else { continue };
            let opened = Box::pin(keys.open(message)).await?;
            let message = &opened.message;
            let text = String::from_utf8_lossy(&message.body).into_owned();
            let is_intact = [message.id.as_deref(), message.header("text")] == [Some(&*text); 2];
            let text = if is_intact { text } else { format!("{:?} for {message:?}", opened.refusal) };
            messages.insert(message.sequence.0, text);
        }

        let mut history = self.run.recorder.history();
        let start = history.records.purged_before;
        history.records.readings.push(Reading { node: format!("n{id}"), asked, start, end, messages });
        Ok(())
    }
}
