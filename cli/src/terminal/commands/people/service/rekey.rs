//! Gives a service a new user key, because the old one was deployed, lost or leaked. The new key is saved in a keeper:
//! the second secret that admins hold in order to rotate the service's credentials.

use std::collections::BTreeSet;

use unibus_client::e2e::HeldKeyrings;
use unibus_client::{ErrorCode, Unibus, keeper_identity};
use unibus_host::files::{CredentialBundle, Identity};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Dependency, DeviceKind, RoomRole, UserRole, UserStatus};

use super::rotate::Rotation;
use crate::base::exit::{Failure, Result};
use crate::base::random::fill;
use crate::base::time::now_ms;
use crate::operations::people::bundle::{self, file_failure};
use crate::operations::people::{device, user};
use crate::session::{During, bus};
use crate::terminal::commands::people::succession;

/// Generates and saves a new keeper: the credentials that hold a service's user key, with which admins issue its
/// secrets. Before that, it asks for confirmation and prepares the service's rooms for the new key. The key is not yet
/// registered with the cluster.
pub async fn create_keeper(rotation: &Rotation<'_>) -> Result<CredentialBundle> {
    let Rotation { cx, args, keeper_file, .. } = rotation;
    let client = &cx.client;
    let name = &args.name;
    let caller = client.identity().handle.to_string();
    let no_keeper = format!("there is no keeper in {}", keeper_file.display());
    if client.user(&client.identity().handle).await.during("look up your role")?.role() != UserRole::Admin {
        let message = format!("{no_keeper}, and only an admin of the cluster can make one");
        return Err(Failure::of_code(ErrorCode::Forbidden, message).remedy("name the keeper with --keeper FILE"));
    }
    client.check_can_certify("replace its key").await?;
    let identity = generate_keeper(rotation).await?;

    let rooms = rooms_to_rejoin(rotation).await?;
    let service = sign_in_with_old_secret(rotation).await?;
    let closed = rooms.iter().find(|room| room.has_closed_history && service.is_none() && !args.leaked);
    if let Some(Dependency { subject, .. }) = closed {
        let message = format!(
            "{name} was given earlier messages of {subject}, which only its current secret can pass on to a new key; \
             nothing was changed"
        );
        return Err(Failure::local(message).remedy(format!(
            "put its working bundle into {name}.credentials, and repeat the command; with --leaked, the command goes on, \
             and says how an admin of the room opens those messages again"
        )));
    }
    let mut consequence = format!(
        "{no_keeper}, so {name} gets a new user key, and its current secret stops working at once (to avoid that, name \
         its keeper with --keeper)"
    );
    if rotation.user.status() == UserStatus::Revoked {
        consequence += "; it is revoked, and regains access with the new key";
    }
    let spare_admin = client.spare_admin().await.during("look up the root")?.map(|user| user.to_string());
    let mut entrusted = Vec::new();
    for Dependency { subject, role, other_admins, has_earlier_key, .. } in &rooms {
        let is_own = other_admins.contains(&caller);
        let can_adopt = service.is_some() && *role == RoomRole::Admin as i32 && !has_earlier_key;
        // The spare admin stays offline.
        let is_adopted = can_adopt && !is_own && other_admins.iter().all(|admin| Some(admin) == spare_admin.as_ref());
        if is_adopted {
            consequence += &format!("; you become an admin of {subject}");
        } else if other_admins.is_empty() && (args.leaked || *has_earlier_key || *role != RoomRole::Admin as i32) {
            consequence += &format!("; it loses {subject}, which has no other admin");
        } else if other_admins.is_empty() {
            let message =
                format!("{name} is the only admin of {subject}, so nobody could add its new key; nothing was changed");
            return Err(Failure::local(message).remedy(format!(
                "put its working bundle into {name}.credentials, and repeat the command; --leaked gives the room up instead"
            )));
        } else if !is_own {
            consequence += &format!("; {} must add it to {subject} again", other_admins.join(" or "));
        }
        entrusted.extend(subject.parse::<Subject>().ok().filter(|_| is_own || is_adopted).map(|it| (it, is_adopted)));
    }
    cx.confirm_loss(&consequence, name.as_str())?;

    if let Some(service) = service {
        let card = client.identity().public_card();
        for (subject, is_adopted) in entrusted {
            let given = Box::pin(service.entrust(&subject, &card)).await.during(format!("prepare room {subject}"));
            // In the caller's own rooms, readmitting reports any keys that are missing.
            if is_adopted {
                given.map_err(Failure::partly)?;
            }
        }
    }
    let keeper = bundle::build_unfinished(cx, identity).await?;
    keeper.save(keeper_file).map_err(file_failure)?;
    Ok(keeper)
}

/// Generates an identity with a new user key for the service or agent. Admins keep this identity to issue later
/// secrets. For an agent whose old identity is not on this machine, the caller becomes the owner.
async fn generate_keeper(rotation: &Rotation<'_>) -> Result<Identity> {
    let client = &rotation.cx.client;
    let name = &rotation.args.name;
    let caller = &client.identity().handle;
    let (devices, _) = device::devices(client, name, "list its devices").await?;
    let kinds: Vec<_> = devices.iter().filter_map(|device| Some(device.bundle.as_ref()?.kind())).collect();
    if kinds.contains(&DeviceKind::Person) || name == caller {
        return Err(Failure::local("found a person or your own user, expected another service or agent")
            .remedy(format!("unibusctl user rekey {name} --key {name}.pub")));
    }

    let (kind, owner) = match &rotation.old_identity {
        Some((earlier, _)) => (earlier.kind, earlier.owner.clone()),
        None if kinds.contains(&DeviceKind::Agent) => {
            rotation.out.notify(format!(
                "note: the identity of {name} is not on this machine, so you become the agent's owner"
            ));
            (DeviceKind::Agent, Some(caller.clone()))
        }
        None => (DeviceKind::Service, None),
    };
    let mut identity = keeper_identity(name.clone(), kind, now_ms(), fill);
    identity.owner = owner;
    if let Some((earlier, _)) = &rotation.old_identity {
        identity = identity.with_guest_secret_of(earlier);
    }
    Ok(identity)
}

/// Signs in as the service with its old secret. Returns `None` if that secret is not on this machine, or no longer
/// works.
pub async fn sign_in_with_old_secret(rotation: &Rotation<'_>) -> Result<Option<Unibus>> {
    let Some((identity, trust)) = &rotation.old_identity else { return Ok(None) };
    let client = rotation.cx.client.as_user(identity.clone());
    match client.who_am_i().await {
        Ok(_) => Ok(Some(Unibus::from_client(client).keys_in_memory().trusting(trust.clone()))),
        Err(error) if error.is_transient() => Err(error).during("sign in as the service"),
        Err(_) => Ok(None),
    }
}

/// Returns the rooms to which the service must be added again with its new key. The rooms that carry an agent's answers
/// are left out, because new ones replace them automatically.
async fn rooms_to_rejoin(rotation: &Rotation<'_>) -> Result<Vec<Dependency>> {
    let mut rooms = rotation.cx.client.dependencies(&rotation.args.name).await.during("list its rooms")?;
    let is_for_answers = |subject: &str| subject.starts_with("agent.") && subject.split('.').nth(2) == Some("to");
    rooms.retain(|room| room.role() != RoomRole::Unspecified && !is_for_answers(&room.subject));
    Ok(rooms)
}

/// Replaces the service's user key with the key of the identity `keeper`, and adds the service to the caller's rooms
/// again. Returns descriptions of the steps that remain for others.
pub async fn replace_key(rotation: &Rotation<'_>, keeper: &Identity) -> Result<Vec<String>> {
    let client = &rotation.cx.client;
    let name = &keeper.handle;
    let card = keeper.public_card();
    let mut left = Vec::new();
    let earlier_rooms = rooms_to_rejoin(rotation).await?;
    // The nodes stop serving the old secret with the replacement, so its keyrings are opened first.
    let held = match Box::pin(sign_in_with_old_secret(rotation)).await? {
        Some(service) => service.keys().hold_keyrings().await.during("open the keyrings of its rooms")?,
        None => HeldKeyrings::default(),
    };
    if rotation.user.user_key == card.user_key[..] && rotation.user.status() == UserStatus::Revoked {
        // The service regains access with its new key, but repeating an interrupted replacement reinstates nobody.
        client.reinstate_user(name).await.during("reinstate it")?;
    }
    let missing = client.rekey_user(&card).await.during("replace its key")?.missing;
    left.extend(missing.iter().map(|place| format!("the new key is not confirmed yet: {place}")));
    user::pin_key(rotation.cx, &card).await?;
    let as_keeper = Unibus::from_client(client.as_user(keeper.clone())).keys_in_memory();
    as_keeper.client().who_am_i().await.during("sign in as the keeper")?;
    let kept = as_keeper.keys().take_keyrings(&held).await.during("give its keyrings to the new key")?;
    let kept: BTreeSet<_> = kept.into_iter().collect();

    let mut done =
        bus(client.clone())?.readmit(name, sha256(&card.user_key)).await.during("add it to its rooms again")?;
    let rooms = rooms_to_rejoin(rotation).await?;
    done.lacking_keys.retain(|room| !kept.contains(room.as_str()));
    let (closed, others): (Vec<_>, Vec<_>) = earlier_rooms
        .into_iter()
        .filter(|room| !kept.contains(&room.subject))
        .partition(|room| room.has_closed_history);
    left.extend(closed.iter().map(|Dependency { subject, .. }| {
        format!(
            "{name} was given earlier messages of {subject}, which its new key cannot read yet; before you deploy it, an admin \
             of the room runs: unibusctl room member share {subject} {name} --all-history"
        )
    }));
    succession::record_unreadable_jobs(client, &others, name, &mut done).await?;
    left.extend(done.left.iter().map(|(room, error)| format!("room {room}: {}", error.message)));
    left.extend(done.lacking_keys.iter().map(|room| {
        format!(
            "{name} lacks the keys of some earlier messages in {room}; unless the room is forward-secret, an earlier member \
             can run: unibusctl room member share {room} {name} --earlier-key"
        )
    }));

    let card_file = rotation.keeper_file.with_file_name(format!("{name}.{}.pub", &card.fingerprint()[..8]));
    for room in rooms.into_iter().filter(|room| room.has_earlier_key) {
        if room.other_admins.is_empty() {
            left.push(format!(
                "{0} has no admin; to free the subject, run: unibusctl room remove {0} --force",
                room.subject
            ));
            continue;
        }
        if !card_file.exists() {
            card.save(&card_file).map_err(file_failure)?;
        }
        left.push(format!(
            "for {}, send {} the file in this command, and ask them to run it: unibusctl user readmit {name} --key {}",
            room.subject,
            room.other_admins.join(" or "),
            card_file.display()
        ));
    }
    Ok(left)
}
