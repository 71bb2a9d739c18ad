//! The calls with which `backup extract` fills a room. The command itself reads a folder of the real disk and belongs to
//! `unibusctl`, so this step invents the entries of a backup.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use prost::Message as _;
use unibus_client::headers::RESTORED_USER;
use unibus_client::{ImportedEntry, Item, Message};
use unibus_proto::id::{ProducerId, RoomId};
use unibus_proto::row::MessageIdRow;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomCopy, RoomRole, SavedId};
use unibus_sim::records::fetch_singles;

use super::rooms::settings;
use crate::route::{Keeping, Protection, User};
use crate::site::sleep;
use crate::verdict::{Checked, ensure};
use crate::witness::Wish;
use crate::world::World;

/// The sender of the invented messages, who is no user any more.
const SENDER: &str = "former";
/// The id under which the member has published the newest message of the backup.
const ID: &str = "order-17";
/// The time for which the member's publish meets an incomplete copy.
const PAUSE: Duration = Duration::from_millis(700);

impl World {
    /// Copies messages in two runs, and adds the user between them. The user's publishes must wait for the complete copy,
    /// and the user must read each message of their membership once, under its original sender.
    pub async fn extract(&mut self, user: User, protection: Protection) -> Checked<bool> {
        let is_allowed = protection.encrypts() || !self.model.forbids_plaintext;
        if user == User::Ada || !self.is_active(user) || !is_allowed || !self.come_to_rest().await? {
            return Ok(false);
        }
        let admin = self.bus(User::Ada);
        let member = self.bus(user);
        let mut wanted = settings(protection, Keeping::Always).private(true);
        // The backup's id was stored readable, so the member must find it by its unkeyed hash.
        wanted.has_readable_ids = true;
        let subject = self.own_room(User::Ada, wanted).await?;
        let id = self.room_id(&admin, subject.as_str()).await?;
        let early = 1 + self.random.below(4);
        let total = early + 1 + self.random.below(40);

        self.copy_in_one_run(&subject, id, 1..=early).await?;
        self.ask(User::Ada, Wish::Member(subject.to_string(), user.name(), Some(RoomRole::Member)));
        Box::pin(admin.add_member(subject.as_str(), user.name(), RoomRole::Member)).await?.history?;
        let publish = async {
            let publisher = member.publisher(subject.as_str()).await?;
            let repeat = publisher.send_with_id(ID, total.to_string()).await?;
            publisher.send("new").await?;
            Checked::Ok(repeat)
        };
        let complete = async {
            sleep(PAUSE).await;
            let sequence = self.copy_in_one_run(&subject, id, early + 1..=total).await?;
            let hash = sha256(&[user.name().as_bytes(), &[0], ID.as_bytes()].concat())[..16].to_vec().into();
            let record = MessageIdRow { sequence, ..MessageIdRow::default() }.encode_to_vec().into();
            admin.client().restore_ids(id, &[SavedId { hash, record, stored_ms: u64::MAX }]).await?;
            admin.client().finish_room_copy(id).await?;
            Checked::Ok(sequence)
        };
        let (repeat, newest) = try_join(Box::pin(publish), Box::pin(complete)).await?;
        ensure!(Kept, repeat.duplicate && repeat.sequence.0 == newest, "a restored id gives {repeat:?}, not {newest}");

        let mut found = Vec::new();
        let mut items = member.subscribe(subject.as_str()).from_sequence(0).until_end().await?;
        while let Some(item) = items.next_item().await {
            if let (Item::Message(message), None) = item? {
                let body = String::from_utf8_lossy(&message.body);
                found.push(format!("{body} of {}, restored by {:?}", message.user, message.restored_by()));
                let has_id = protection != Protection::Signed && message.restored_by().is_some();
                let id = has_id.then(|| format!("original-{body}"));
                ensure!(Kept, message.id == id, "a copy has the id {:?}, expected {id:?}", message.id);
            }
        }
        let first = if protection == Protection::Encrypted { early + 1 } else { 1 };
        let restored =
            (first..=total).map(|body| format!("{body} of {SENDER}, restored by {:?}", Some(User::Ada.name())));
        let expected: Vec<_> = restored.chain([format!("new of {}, restored by None", user.name())]).collect();
        ensure!(Access, found == expected, "the member of a copy reads {found:?}, expected {expected:?}");
        if protection == Protection::Encrypted {
            Box::pin(self.pass_naming_key_on(&subject, id)).await?;
        }
        self.remove_own_room(User::Ada, &subject).await?;
        Ok(true)
    }

    /// Gives a new room the naming key of `original`, twice. A value must then have the same hash in both rooms.
    async fn pass_naming_key_on(&mut self, original: &Subject, original_id: RoomId) -> Checked {
        let admin = self.bus(User::Ada);
        let copy = self.own_room(User::Ada, settings(Protection::Encrypted, Keeping::Always).private(true)).await?;
        let copy_id = self.room_id(&admin, copy.as_str()).await?;
        let keys = admin.keys();
        for attempt in 1..=2 {
            let is_copied = keys.copy_naming_key(&keys, original_id, copy_id).await?;
            ensure!(Kept, is_copied, "attempt {attempt} has not given a copy the naming key of its original");
        }

        let mut hashes = Vec::new();
        for room in [original, &copy] {
            let ack = admin.publisher(room.as_str()).await?.send(Message::new("last").header("order", "17")).await?;
            let stored = fetch_singles(admin.client(), room, ack.sequence.0..ack.sequence.0 + 1).await?;
            hashes.extend(stored.iter().filter_map(|message| message.header("order")).map(str::to_owned));
        }
        ensure!(
            Kept,
            hashes.len() == 2 && hashes[0] == hashes[1],
            "a copy and its original have the hashes {hashes:?}"
        );
        self.remove_own_room(User::Ada, &copy).await
    }

    /// Begins a run, copies the entries with these original sequences, and returns the new sequence of the last one.
    async fn copy_in_one_run(&self, subject: &Subject, id: RoomId, originals: RangeInclusive<u64>) -> Checked<u64> {
        let admin = self.bus(User::Ada);
        let producer: ProducerId = admin.client().new_producer_id();
        let asked = RoomCopy { producer_id: producer.to_bytes(), restores_senders: true, ..RoomCopy::default() };
        let copied_to = admin.client().begin_room_copy(id, asked).await?.copied_to;
        ensure!(Kept, copied_to + 1 == *originals.start(), "a copy continues after {copied_to}, before {originals:?}");

        let entry = |original_sequence: u64| ImportedEntry {
            original_sequence,
            content: Message::new(original_sequence.to_string()).header(RESTORED_USER, SENDER),
            id: Some(format!("original-{original_sequence}")),
            ttl: None,
            upload: None,
        };
        let importer = admin.importer(subject.as_str(), producer).await?;
        let acks = try_join_all(importer.enqueue(originals.map(entry).collect()).await?).await?;
        Ok(acks.last().map_or(0, |ack| ack.sequence.0))
    }
}
