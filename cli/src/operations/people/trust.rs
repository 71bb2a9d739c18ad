//! Builds and writes the trust files of new identities.

use std::collections::BTreeSet;
use std::path::Path;

use unibus_client::e2e::{Sealer, Trust};
use unibus_client::{Client, ErrorCode, Unibus};
use unibus_host::files::{PUBLIC_MODE, rewrite, trust_path};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::subject::Subject;

use crate::base::exit::{Failure, Result};
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::session::{During, sealer};

/// The phrase that begins the error messages from building a trust file.
pub const STEP: &str = "export the trust file";

/// Builds the trust file, the list of known rooms and user keys, for a user whom `creator` has just added. `user` is a
/// client that is signed in as the new user.
///
/// The new user's rooms are checked against what `creator` already knows, so that a node cannot show the new identity
/// false rooms at its first contact. The file records the named `rooms`. Of the user's other rooms, it records only
/// those that `creator` has verified before, because anybody can add a room to the user's list.
pub async fn build_for_new_user(creator: &Client, user: Client, rooms: Vec<Subject>) -> Result<Trust> {
    build_trust_for_user(creator, user, rooms, &Trust::default()).await
}

/// Builds a trust file like [`build_for_new_user`], but keeps the rules of the `earlier` trust file and renews its pins
/// (the member lists and user keys that it remembers).
pub async fn build_renewed(author: &Client, user: Client, earlier: Trust) -> Result<Trust> {
    let as_before = Unibus::from_client(user.clone()).keys_in_memory().trusting(earlier.clone()).keys();
    let mut trust = as_before.export_trust_of(&earlier.pinned_subjects()).await.during(STEP)?;
    let added = Box::pin(build_trust_for_user(author, user, Vec::new(), &earlier)).await?;
    trust.keep_rules_of(added.clone());
    trust.keep_pins_of(added);
    Ok(trust)
}

/// Warns of each room in which the cluster contradicts the pins of trust files that are about to be `discarded`, and
/// names its members. Those pins may be the only record of a removal that a restore has lost, but they do not say
/// whose. `user` is a client that is signed in as the owner of the files.
pub async fn warn_of_discarded_pins(cx: &Context, user: &Client, discarded: Vec<Trust>) -> Result<()> {
    let keys = |trust| Unibus::from_client(user.clone()).keys_in_memory().trusting(trust).keys();
    let mut contradicted = BTreeSet::new();
    for mut trust in discarded {
        // A lost rotation of the owner's own devices brings back no member.
        trust.forget_device_list(&user.identity().handle);
        let subjects = trust.pinned_subjects();
        let as_before = keys(trust);
        if !is_contradicted(&as_before, &subjects).await? {
            continue;
        }
        for subject in subjects {
            if is_contradicted(&as_before, std::slice::from_ref(&subject)).await? {
                contradicted.insert(subject);
            }
        }
    }

    for subject in contradicted {
        let members = match Box::pin(keys(Trust::default()).room_with_members(&subject)).await {
            Ok((_, members)) => members.into_iter().map(|member| member.user).collect::<Vec<_>>().join(", "),
            Err(error) if error.is_transient() => return Err(error).during(STEP),
            // Programs with the new file cannot use this room either.
            Err(_) => continue,
        };
        cx.warn(WarningCode::HistoryCut.with(format!(
            "{subject}: the discarded pins record something that the cluster lacks, which may be the removal of a \
             member or of a member's device. With the new file, these members can read: {members}. Before a program \
             starts with it, check `unibusctl trust show {subject}`, and remove again whoever had been removed"
        )));
    }
    Ok(())
}

/// Returns whether the cluster contradicts what the trust file of `keys` pins about these rooms or their members.
async fn is_contradicted(keys: &Sealer, subjects: &[Subject]) -> Result<bool> {
    match Box::pin(keys.export_trust_of(subjects)).await {
        Err(error) if error.is_transient() => Err(error).during(STEP),
        exported => Ok(exported.is_err_and(|error| error.code == ErrorCode::Corrupt)),
    }
}

/// Returns the user who created the room `subject`, if no certificate under the caller's root of trust allows that user
/// to create it. Returns `None` if one does, or if the caller has no root of trust.
pub async fn unentitled_creator(client: &Client, subject: &Subject) -> Result<Option<Handle>> {
    if client.root().is_none() {
        return Ok(None);
    }
    let step = format!("room {subject}");
    let room = client.room(subject).await.during(&step)?;
    let id = RoomId::from_bytes(&room.room_id).map_err(|error| Failure::local(format!("{step}: {error}")))?;
    let creation = client.room_creation(subject, id).await.during(&step)?;
    Ok((!creation.is_entitled).then_some(creation.creator))
}

async fn build_trust_for_user(
    creator: &Client,
    user: Client,
    mut rooms: Vec<Subject>,
    earlier: &Trust,
) -> Result<Trust> {
    let listed = user.list_rooms(None).await.during(STEP)?;
    let creator = sealer(creator.clone())?;
    for room in &listed {
        let Ok(subject) = room.subject.parse() else { continue };
        let Ok(id) = RoomId::from_bytes(&room.room_id) else { continue };
        // A pin exempts a room from the checks of its creator.
        if creator.has_pin(&subject).await.during(STEP)?
            && !earlier.lacks_pin(&subject)
            && (user.root().is_none() || user.room_creation(&subject, id).await.is_ok_and(|it| it.is_entitled))
        {
            rooms.push(subject);
        }
    }
    rooms.sort();
    rooms.dedup();
    let known = creator.export_trust_of(&rooms).await.during(STEP)?;
    Unibus::from_client(user).keys_in_memory().trusting(known).keys().export_trust_of(&rooms).await.during(STEP)
}

/// Writes the trust file beside a new identity file, and returns its path. A failure is only a warning, because the
/// identity exists by now and works without the file.
pub fn write_beside(cx: &Context, identity: &Path, trust: Result<Trust>) -> Option<String> {
    let path = trust_path(identity);
    let written = trust.and_then(|trust| match path.exists() {
        true => Err(Failure::local("the file exists already and was not overwritten")),
        false => write(&path, &trust.to_text()),
    });
    let file = path.display().to_string();
    match written {
        Ok(()) => return Some(file),
        Err(failure) => cx.warn(WarningCode::NotSaved.with(format!(
            "the trust file {file} was not written: {}; to write it, move any existing file away, sign in \
             as that user and run: unibusctl trust export --out {file}",
            failure.message
        ))),
    }
    None
}

/// Writes a file atomically, so that a program that starts meanwhile never reads a part of it.
pub fn write(path: &Path, text: &str) -> Result<()> {
    rewrite(path, text.as_bytes(), PUBLIC_MODE)
        .map_err(|error| Failure::local(format!("write {}: {error}", path.display())))
}
