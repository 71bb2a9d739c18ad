//! Lets the members of a saved room use the copy that `backup extract` makes of it.

use unibus_client::Client;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomMember, RoomRole, RosterEvent, UserStatus};

use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::session::{During, sealer};

/// The members of the room in the backup, other than the caller, split by whether they can join the new room.
#[derive(Default)]
pub struct Members {
    /// The users who can become members of the new room, with their roles and key fingerprints.
    pub eligible: Vec<(Handle, RoomRole, [u8; 32])>,
    /// The users who cannot become members, because they are revoked, missing or not certified, or have another key
    /// than in the backup.
    pub left_out: Vec<String>,
}

impl Members {
    /// Compares the `saved` members of a backup with the cluster's current users, to find out who can join the new
    /// room.
    pub async fn check(client: &Client, saved: &[RoomMember]) -> Result<Self> {
        let sealer = sealer(client.clone())?;
        let mut members = Self::default();
        for member in saved.iter().filter(|member| member.user != client.identity().handle.as_str()) {
            let step = format!("look up member {}", member.user);
            let user: Handle = member.user.parse().map_err(|error| Failure::local(format!("{step}: {error}")))?;
            let about = match client.user(&user).await {
                Err(error) if error.code == ErrorCode::UserNotFound => None,
                found => Some(found.during(&step)?),
            };
            let mut key =
                about.filter(|about| about.status() != UserStatus::Revoked).map(|about| sha256(&about.user_key));
            if key.is_some() && client.root().is_some() {
                key = match Box::pin(sealer.fingerprint_of(&user)).await {
                    Err(error) if error.code == ErrorCode::Forbidden => None,
                    certified => certified.during(&step)?,
                };
            }
            match key.filter(|fingerprint| member.key_fingerprint == fingerprint[..]) {
                Some(fingerprint) => members.eligible.push((user, member.role(), fingerprint)),
                None => members.left_out.push(member.user.clone()),
            }
        }
        Ok(members)
    }

    /// Adds the eligible members to the room `new`, and shares its history with them. Safe to repeat: a user who
    /// already appears in `events`, the room's membership changes, is not added again.
    pub async fn add(&mut self, client: &Client, new: &Subject, events: &[RosterEvent]) -> Result<()> {
        let sealer = sealer(client.clone())?;
        let present = client.members(new).await.during(format!("list the members of {new}"))?;
        let is_present = |user: &Handle| present.iter().any(|member| member.user == user.as_str());
        let is_new = |user: &Handle| events.iter().all(|event| event.subject_user != user.as_str());
        self.eligible.retain(|(user, ..)| is_present(user) || is_new(user));

        for (user, role, fingerprint) in &self.eligible {
            let step = format!("add {user} to {new}");
            if !is_present(user) {
                client.add_known_member(new, user, *role, *fingerprint).await.during(&step)?;
            }
            Box::pin(sealer.share_history(new, user)).await.during(&step)?;
        }
        Ok(())
    }
}

/// Makes services accept the room `id` in place of the encrypted room of the same subject, whose members were `saved`.
/// Their bundles pin the admins of that room as they were at the time of writing, so the caller certifies the copy. If the
/// caller cannot, and may not be among those admins, it warns.
pub async fn vouch_for_copy(
    client: &Client,
    subject: &Subject,
    id: RoomId,
    saved: &[RoomMember],
    out: Output,
) -> Result<()> {
    let step = format!("certify room {subject}");
    let own_key = sha256(client.identity().user_key.as_bytes());
    let can_certify = match client.check_can_certify(&step).await {
        Err(error) if error.code == ErrorCode::Forbidden => false,
        checked => checked.map(|()| client.root().is_some()).during(&step)?,
    };
    if can_certify {
        let creation = client.room_creation(subject, id).await.during(&step)?;
        if creation.fingerprint == own_key && creation.check_certifiable().is_ok() {
            return client.certify_room(&creation).await.during(&step);
        }
    }

    let was_admin =
        saved.iter().any(|member| member.role() == RoomRole::Admin && member.key_fingerprint == own_key[..]);
    let has_new_key = client.user(&client.identity().handle).await.during(&step)?.key_change.is_some();
    if !was_admin || has_new_key {
        let remedy = match client.root() {
            Some(_) => format!("a certified admin of the cluster runs: unibusctl trust room {subject}"),
            None => "run `unibusctl service refresh --forget-pins FILE` for each, and deploy it".into(),
        };
        out.warn(WarningCode::RoomRefused.with(format!(
            "services refuse the copy if their bundles pin {subject} from a time when your key was no admin of it; {remedy}"
        )));
    }
    Ok(())
}
