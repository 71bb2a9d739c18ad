//! Builds and writes the trust files of new identities, and replaces the pins in the bundles of earlier releases.

use std::collections::BTreeSet;
use std::path::Path;

use unibus_client::e2e::{Sealer, Trust};
use unibus_client::{Client, ErrorCode, RoomCreation, Unibus};
use unibus_host::files::{PUBLIC_MODE, rewrite, trust_path};
use unibus_proto::subject::Subject;

use crate::base::exit::{Failure, Result};
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::session::During;

const STEP: &str = "check the earlier pins";

/// Returns the trust file of a new service or agent. It names the cluster and has the rules of the caller's own file. It
/// pins nothing, because the root vouches for creators and members.
pub fn for_new_user(cx: &Context) -> Trust {
    cx.credentials.trust().with_rules_only_for(cx.client.cluster_id())
}

/// Returns the trust file that replaces the `earlier` ones of `service`, with their rules. A room that only a pin has
/// allowed is certified if the caller can and agrees, and otherwise keeps its pin. All other pins are dropped.
pub async fn renew(cx: &Context, service: &Client, earlier: Vec<Trust>) -> Result<Trust> {
    let mut pinned = Trust::default();
    for file in &earlier {
        pinned.keep_pins_of(file.clone());
        pinned.keep_rules_of(file.clone());
    }
    let mut trust = pinned.with_rules_only_for(cx.client.cluster_id());
    trust.keep_rules_of(for_new_user(cx));
    Box::pin(warn_of_discarded_pins(cx, service, earlier)).await?;

    let mut certifiable = Vec::new();
    let mut kept = Vec::new();
    for subject in pinned.pinned_subjects() {
        let Some(creation) = look_up_creation([&cx.client, service], &subject).await? else { continue };
        if !pinned.has_pin_for(&creation) || trust.accepts_without_pin(&creation, service.identity()) {
            continue;
        }
        // Nobody has chosen a successor of the pinned room, and no certificate overrides a rule.
        if pinned.pins_creation(&creation) && trust.allows_creator(&creation) && creation.check_certifiable().is_ok() {
            certifiable.push(creation);
        } else {
            kept.push(creation);
        }
    }
    if !Box::pin(offer_certificates(cx, service, &certifiable)).await? {
        kept.append(&mut certifiable);
    }

    for creation in &kept {
        trust.keep_room_of(&pinned, &creation.subject);
    }
    if !kept.is_empty() {
        cx.notify(format!(
            "note: {} keeps its pins of the rooms that it would otherwise refuse. To let all services use them, an admin \
             of the cluster runs: unibusctl trust room {}",
            service.identity().handle,
            subjects_of(&kept)
        ));
    }
    Ok(trust)
}

/// Returns the creation of the room under `subject`, from the first of `clients` that may see it.
async fn look_up_creation(clients: [&Client; 2], subject: &Subject) -> Result<Option<RoomCreation>> {
    for client in clients {
        match client.creation_of(subject).await {
            Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {}
            creation => return creation.map(Some).during(format!("look up the creator of {subject}")),
        }
    }
    Ok(None)
}

/// Asks the caller to certify rooms that the pins of `service` have allowed. Returns whether they are certified.
async fn offer_certificates(cx: &Context, service: &Client, rooms: &[RoomCreation]) -> Result<bool> {
    if rooms.is_empty() {
        return Ok(true);
    }
    match cx.client.check_can_certify(STEP).await {
        Err(error) if error.code == ErrorCode::Forbidden => return Ok(false),
        checked => checked.during(STEP)?,
    }
    let consequence = format!(
        "{} pins rooms whose creators are not entitled: {}. You certify them instead, and all services then accept them",
        service.identity().handle,
        subjects_of(rooms)
    );
    if cx.confirm_loss(&consequence, "certify").is_err() {
        return Ok(false);
    }
    for creation in rooms {
        certify_room(cx, creation).await?;
    }
    Ok(true)
}

/// Certifies a room that the caller has confirmed, so that all services accept it.
pub async fn certify_room(cx: &Context, creation: &RoomCreation) -> Result<()> {
    let subject = &creation.subject;
    cx.client.certify_room(creation).await.during(format!("certify room {subject}"))?;
    cx.hint(format!("certified room {subject}"));
    Ok(())
}

fn subjects_of(rooms: &[RoomCreation]) -> String {
    rooms.iter().map(|creation| creation.subject.as_str()).collect::<Vec<_>>().join(" ")
}

/// Warns of each room in which the cluster contradicts the pins of trust files that are about to be `discarded`, and
/// names its members. Those pins may be the only record of a removal that a restore has lost, but they do not say
/// whose. `user` is a client that is signed in as the owner of the files.
async fn warn_of_discarded_pins(cx: &Context, user: &Client, discarded: Vec<Trust>) -> Result<()> {
    let keys = |trust| Unibus::from_client(user.clone()).keys_in_memory().trusting(trust).keys();
    let mut contradicted = BTreeSet::new();
    for mut trust in discarded {
        // A lost rotation of the owner's own devices brings back no member.
        trust.forget_device_list(&user.identity().handle);
        let subjects = trust.pinned_subjects();
        let as_before = keys(trust);
        if subjects.is_empty() || !is_contradicted(&as_before, &subjects).await? {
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
        Err(failure) => {
            cx.warn(WarningCode::NotSaved.with(format!("the trust file {file} was not written: {}", failure.message)));
        }
    }
    None
}

/// Writes a file atomically, so that a program that starts meanwhile never reads a part of it.
pub fn write(path: &Path, text: &str) -> Result<()> {
    rewrite(path, text.as_bytes(), PUBLIC_MODE)
        .map_err(|error| Failure::local(format!("write {}: {error}", path.display())))
}
