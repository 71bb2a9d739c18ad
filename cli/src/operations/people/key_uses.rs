//! Describes the two answers of `trust show` for people: which keys open a room, and what a user's keys hold or have
//! signed.

use unibus_client::e2e::{Opening, RoomReader};
use unibus_client::{KeyUse, Use};
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceBundle, DeviceKind, RosterOp};

use super::device::kind;
use crate::base::exit::Result;
use crate::base::output::{hex, preview};
use crate::base::time::rfc3339;
use crate::operations::Context;
use crate::operations::rooms::{describe_roster_event, role_name};
use crate::session::{During, sealer};

/// One key that opens a room, or one member whose key does not.
pub struct ReadingKey {
    /// The member, or the invited user.
    pub user: String,
    /// The role in the room; `-` for an invitation.
    pub role: &'static str,
    /// False for a member who is given no keys.
    pub reads: bool,
    /// The kind of key, such as `person`, `keeper`, `root`, `invitation` or `key backup`; or the reason why the member is
    /// given no keys, such as `revoked`.
    pub kind: String,
    /// The device's id; `None` for a key that is no device.
    pub device: Option<String>,
    /// The user whose device has added the member.
    pub added_by: Option<String>,
    /// Facts that deserve a look, such as a key that is not certified.
    pub notes: Vec<String>,
}

/// Returns the keys that open an encrypted room, and then the members who are given no keys.
pub async fn reading_keys(cx: &Context, subject: &Subject) -> Result<Vec<ReadingKey>> {
    let step = format!("find who reads {subject}");
    let sealer = sealer(cx.client.clone())?;
    let readers = Box::pin(sealer.readers(subject)).await.during(&step)?;
    let mut keys: Vec<ReadingKey> = readers.iter().flat_map(keys_of).collect();

    let own = readers.iter().find(|reader| reader.user == cx.client.identity().handle && reader.opening.reads());
    if let Some(own) = own
        && let Some(backup) = sealer.backup().await.during(&step)?
    {
        let notes =
            vec![format!("its recovery key opens what your devices have added since {}", rfc3339(backup.created_ms))];
        keys.push(ReadingKey { added_by: None, notes, ..key_of(own, "key backup".into()) });
    }
    keys.sort_by_key(|key| !key.reads);
    Ok(keys)
}

fn key_of(reader: &RoomReader, kind: String) -> ReadingKey {
    let is_invitation = reader.opening == Opening::Invitation;
    let mut notes = Vec::new();
    if is_invitation {
        notes.push(format!("until {}", rfc3339(reader.expires_ms)));
    } else if reader.opening.reads() && !reader.is_certified {
        notes.push("the key is not certified".into());
    }
    let added = reader.added.as_ref().filter(|event| event.op() == RosterOp::Add);
    notes.extend((added.is_some() && reader.has_ended_signer).then(|| "added by a key that has ended".into()));
    ReadingKey {
        user: reader.user.to_string(),
        role: if is_invitation { "-" } else { role_name(reader.role) },
        reads: reader.opening.reads(),
        kind,
        device: None,
        added_by: added
            .map(|event| if event.invitation.is_some() { "invitation".into() } else { event.actor_user.clone() }),
        notes,
    }
}

fn keys_of(reader: &RoomReader) -> Vec<ReadingKey> {
    let without_device = match reader.opening {
        Opening::Member => "user key",
        Opening::Root => "root",
        Opening::Invitation => "invitation",
        Opening::Revoked => "revoked",
        Opening::Replaced => "key replaced",
        Opening::Excluded => "excluded",
    };
    if reader.devices.is_empty() {
        return vec![key_of(reader, without_device.into())];
    }

    let describe = |(at, device): (usize, &DeviceBundle)| {
        // A keeper derives the service's other devices, so it is the oldest.
        let is_keeper = at == 0 && reader.devices.len() > 1 && device.kind() != DeviceKind::Person;
        let kind = match reader.opening {
            Opening::Root => "root".into(),
            _ if is_keeper => "keeper".into(),
            _ => kind(device),
        };
        let mut key = ReadingKey { device: Some(hex(&device.device_id)), ..key_of(reader, kind) };
        key.notes.extend((device.expires_ms != 0).then(|| format!("until {}", rfc3339(device.expires_ms))));
        key
    };
    reader.devices.iter().enumerate().map(describe).collect()
}

/// Returns the name of a use's kind, as JSON has it.
pub fn kind_of_use(found: &KeyUse) -> &'static str {
    match found.what {
        Use::Membership(_) => "membership",
        Use::Change(_) => "change",
        Use::Schedule(_) => "schedule",
        Use::Invitation(_) => "invitation",
        Use::User { .. } => "user",
        Use::KeyBackup => "key-backup",
    }
}

/// Describes a use of the keys of `user` as the predicate of a sentence, and says what to do if that key has ended.
pub fn describe_use(user: &Handle, found: &KeyUse) -> (String, String) {
    let subject = found.subject.as_ref().map_or("SUBJECT", Subject::as_str);
    match &found.what {
        Use::Membership(role) => (
            format!("is a member with the role {}", role_name(*role)),
            format!("an admin of the room readmits a new key, or runs: unibusctl room member remove {subject} {user}"),
        ),
        Use::Change(event) => (
            format!("{} at {}", describe_roster_event(event), rfc3339(event.created_ms)),
            match event.op() {
                RosterOp::Policy => format!("look at it with: unibusctl room info {subject}"),
                _ => format!("if that was a thief: unibusctl room member remove {subject} {}", event.subject_user),
            },
        ),
        Use::Schedule(name) => (
            format!("signed the schedule {:?}", preview(name.as_bytes(), None)),
            format!(
                "it fires no more; look at `unibusctl schedule list {subject} --bodies`, and then remove it or run \
                 `unibusctl schedule resume {subject} NAME`"
            ),
        ),
        Use::Invitation(invited) => (
            format!("invited {invited}"),
            format!("end the token for good with: unibusctl user invitation withdraw {invited}"),
        ),
        Use::User { user: added, is_admin } => (
            format!("added {added} as {}", if *is_admin { "admin" } else { "member" }),
            format!("if that was a thief: unibusctl user revoke {added}"),
        ),
        Use::KeyBackup => (
            "has a key backup".into(),
            "a thief may have its recovery key, so devices add no keys to it until you run: unibusctl key backup create \
             --replace"
                .into(),
        ),
    }
}
