//! Removes a room, purges its oldest entries, or erases one message.

use unibus_client::{Client, ErrorCode, MessageRef, PurgeBefore};
use unibus_proto::id::RoomId;
use unibus_proto::position::Sequence;
use unibus_proto::subject::Subject;
use unibus_proto::v1::preview_deletion_request::Change;
use unibus_proto::v1::{Room, StateKind, Wipe};

use super::impact::describe_deletion;
use super::usage;
use crate::base::exit::{Failure, Result};
use crate::base::output::{bytes, count, thousands};
use crate::base::warning::WarningCode;
use crate::operations::place::{self, Place};
use crate::operations::{Context, Summary};
use crate::session::During;

/// The result of removing a room, purging entries or erasing a message. Nobody can read the deleted data, but its bytes
/// may still be in the nodes' files.
pub struct Deleted {
    pub subject: Subject,
    pub room_id: RoomId,
    pub part: DeletedPart,
}

/// The deleted part of a room.
pub enum DeletedPart {
    /// The whole room was removed.
    Room,
    /// The oldest `count` entries were purged. `room` describes the room after the purge.
    Entries { room: Box<Room>, count: u64 },
    /// One message was erased, and the nodes have begun to wipe its bytes.
    Message { sequence: u64, wipe: Wipe },
}

impl Deleted {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        Summary::line(self.line()).hint(self.hint(false))
    }

    /// Formats the result as a tab-separated line.
    pub fn line(&self) -> String {
        let subject = &self.subject;
        match &self.part {
            DeletedPart::Room => format!("{subject}\tremoved"),
            DeletedPart::Entries { room, .. } => format!("{subject}\tfrom sequence {}", room.floor),
            DeletedPart::Message { sequence, .. } => format!("{subject}\t{sequence}\terased"),
        }
    }

    /// Returns a note that says when the deleted data will be removed from the nodes' disks, and what to do next.
    /// `is_wiped` is true if it has been removed already.
    pub fn hint(&self, is_wiped: bool) -> String {
        let bytes = match self.part {
            _ if is_wiped => "the deleted bytes are gone from the files of every node",
            DeletedPart::Message { .. } => "the nodes are removing its bytes from their files now",
            _ => "the deleted bytes leave the nodes' files within an hour",
        };
        match &self.part {
            DeletedPart::Room => {
                format!("{bytes}; the subject is free for a new room\nnext: unibusctl room list")
            }
            DeletedPart::Entries { count, .. } => {
                let noun = if *count == 1 { "entry" } else { "entries" };
                format!("{} {noun} deleted; {bytes}\nnext: unibusctl room info {}", thousands(*count), self.subject)
            }
            DeletedPart::Message { .. } => {
                format!("{bytes}; earlier backups, and programs that have received the message, still have it")
            }
        }
    }
}

/// Removes a room, after a confirmation. With `force`, a cluster admin can remove a room that has no working admin
/// left.
pub async fn remove(cx: &Context, subject: &Subject, force: bool) -> Result<Deleted> {
    let client = &cx.client;
    let step = format!("remove room {subject}");
    let (room, admins) = usage::find(client, subject).await.during(&step)?;
    if let Some(admins) = admins.filter(|_| !force) {
        let message = format!("{step}: you are not a member of this room, which belongs to {}", admins.join(", "));
        let remedy = format!(
            "ask them; if all of them are revoked or have a new key, run: unibusctl room remove {subject} --force"
        );
        return Err(Failure::of_code(ErrorCode::RoomNotFound, message).remedy(remedy));
    }
    let consequence = format!(
        "room {subject}, which has {}, will be permanently deleted, together with {} of messages, {}, {} and all its consumers",
        count(room.members.into(), "member"),
        bytes(room.size_bytes),
        describe_count(client, &room, StateKind::Key).await,
        describe_count(client, &room, StateKind::Schedule).await,
    );
    cx.confirm_loss(&consequence, subject.as_str())?;
    // By its id: another room may have got the subject meanwhile.
    let id = parse_room_id(&room, &step)?;
    if force {
        client.free_room(id).await.during(step)?;
    } else {
        client.remove_room_with_id(subject, id).await.during(step)?;
    }
    if force && room.policy.is_some_and(|policy| policy.encrypt || policy.sign) {
        cx.warn(WarningCode::RoomRefused.with(format!(
            "devices that knew the room refuse a new one with its subject. People then run `unibusctl room accept-new \
             {subject}`, and services accept it if its creator is entitled, or after `unibusctl trust room {subject}`"
        )));
    }
    Ok(Deleted { subject: subject.clone(), room_id: id, part: DeletedPart::Room })
}

/// Returns a phrase such as "3 keys" for a room's keys or schedules, or "all its keys" if they cannot be counted.
async fn describe_count(client: &Client, room: &Room, kind: StateKind) -> String {
    match client.count_state(room, kind).await {
        Ok((number, false)) => count(number as u64, kind.noun()),
        _ => format!("all its {}s", kind.noun()),
    }
}

/// Deletes a room's entries that precede `before`, after a confirmation.
pub async fn purge(cx: &Context, subject: &Subject, before: Place) -> Result<Deleted> {
    let client = &cx.client;
    let step = format!("purge room {subject}");
    let (room, admins) = usage::find(client, subject).await.during(&step)?;
    let id = parse_room_id(&room, &step)?;
    let change = match before {
        Place::Earliest => Change::BeforeSequence(room.floor),
        Place::Latest => Change::BeforeSequence(room.head + 1),
        Place::Message(message) => {
            let Sequence(sequence) = client.resolve(id, message).await.during(&step)?;
            if sequence > room.head + 1 {
                let head = room.head;
                let message = format!(
                    "--before: found {sequence}, expected at most {}, because the room's newest sequence number is \
                     {head}",
                    head + 1
                );
                return Err(Failure::usage(message).during(step).remedy(format!("unibusctl room info {subject}")));
            }
            Change::BeforeSequence(sequence)
        }
        Place::Time(moment) => Change::BeforeTimeMs(place::time_ms(cx, "--before", moment).await?),
    };

    let preview = client.preview_deletion(id, change).await.during(&step)?;
    let owners = admins
        .map(|admins| format!("; the room belongs to {}, and the audit log records the purge", admins.join(", ")));
    let consequence = describe_deletion(subject.as_str(), &preview) + &owners.unwrap_or_default();
    cx.confirm_loss(&consequence, subject.as_str())?;
    let before = PurgeBefore::Sequence(Sequence(preview.before_sequence));
    let (purged, count) = unibus_client::internal::purge_and_count(client, id, before).await.during(step)?;
    let count = count.unwrap_or(purged.floor.saturating_sub(room.floor));
    Ok(Deleted { subject: subject.clone(), room_id: id, part: DeletedPart::Entries { room: Box::new(purged), count } })
}

/// Erases one message from a room, so that nobody can read it any more. The nodes then wipe its bytes from their files.
pub async fn erase(cx: &Context, subject: &Subject, message: MessageRef) -> Result<Deleted> {
    let client = &cx.client;
    let step = format!("erase message {message} of room {subject}");
    let id = parse_room_id(&client.room(subject).await.during(&step)?, &step)?;
    let Sequence(sequence) = client.resolve(id, message).await.during(&step)?;
    let consequence = format!("message {sequence} in {subject} will be erased for every reader");
    cx.confirm_loss(&consequence, subject.as_str())?;
    let wipe = client.erase_message(id, Sequence(sequence)).await.during(step)?;
    Ok(Deleted { subject: subject.clone(), room_id: id, part: DeletedPart::Message { sequence, wipe } })
}

fn parse_room_id(room: &Room, step: &str) -> Result<RoomId> {
    RoomId::from_bytes(&room.room_id).map_err(|error| Failure::local(format!("{step}: {error}")))
}
