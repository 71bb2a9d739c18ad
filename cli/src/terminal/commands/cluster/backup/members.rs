//! Lets the members of a saved room use the copy that `backup extract` makes of it.

use std::collections::BTreeMap;

use unibus_client::Client;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomMember, RoomRole, RosterEvent, RosterOp, UserStatus};

use super::omissions::Omissions;
use super::saved_room::SavedRoom;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::session::{During, sealer};

/// A user who can join the new room.
#[derive(Clone)]
pub struct Member {
    pub handle: Handle,
    pub role: RoomRole,
    pub fingerprint: [u8; 32],
}

/// The members of the room in the backup, other than the caller, split by whether they can join the new room.
#[derive(Default)]
pub struct Members {
    pub eligible: BTreeMap<String, Member>,
    /// The users who are revoked, missing or not certified, or have another key than in the backup.
    left_out: Vec<String>,
    /// The users who were removed from the original room after the backup.
    removed: Vec<String>,
}

impl Members {
    /// Compares the members in `roster` with the cluster's current users, and with the original room's later changes.
    pub async fn check(client: &Client, saved: &SavedRoom, roster: &[RoomMember]) -> Result<Self> {
        let sealer = sealer(client.clone())?;
        let later_roles = fetch_later_roles(client, saved).await?;
        let mut members = Self::default();
        for member in roster.iter().filter(|member| member.user != client.identity().handle.as_str()) {
            let step = format!("look up member {}", member.user);
            let handle: Handle = member.user.parse().map_err(|error| Failure::local(format!("{step}: {error}")))?;
            let about = match client.user(&handle).await {
                Err(error) if error.code == ErrorCode::UserNotFound => None,
                found => Some(found.during(&step)?),
            };
            let mut key =
                about.filter(|about| about.status() != UserStatus::Revoked).map(|about| sha256(&about.user_key));
            if key.is_some() && client.root().is_some() {
                key = match Box::pin(sealer.fingerprint_of(&handle)).await {
                    Err(error) if error.code == ErrorCode::Forbidden => None,
                    certified => certified.during(&step)?,
                };
            }

            let role = later_roles.get(&member.user).map_or(member.role(), |later| member.role().min(*later));
            match key.filter(|fingerprint| member.key_fingerprint == fingerprint[..]) {
                None => members.left_out.push(member.user.clone()),
                Some(_) if role == RoomRole::Unspecified => members.removed.push(member.user.clone()),
                Some(fingerprint) => {
                    drop(members.eligible.insert(member.user.clone(), Member { handle, role, fingerprint }))
                }
            }
        }
        Ok(members)
    }

    /// Returns whether `user` was a member, and cannot be one of the new room.
    pub fn has_lost_access(&self, user: &str) -> bool {
        self.left_out.iter().chain(&self.removed).any(|other| other == user)
    }

    pub fn record_omissions(&self, omissions: &mut Omissions, out: Output) {
        let why = "whose user is revoked, missing or not certified, or has another key than in the backup";
        self.left_out.iter().for_each(|user| omissions.note("member", why, user));
        if !self.removed.is_empty() {
            out.notify(format!(
                "note: members who were removed after the backup stay removed: {}",
                self.removed.join(", ")
            ));
        }
    }
}

/// Returns the last role of each user whose membership changed after the backup; a removed member has none. The nodes keep
/// the roster of a removed room for a while. It is not verified, because it can only take rights away.
async fn fetch_later_roles(client: &Client, saved: &SavedRoom) -> Result<BTreeMap<String, RoomRole>> {
    let mut roles = BTreeMap::new();
    let mut height = saved.row.roster_height + 1;
    loop {
        let page = match client.roster(saved.id, height).await {
            Err(error)
                if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed | ErrorCode::Forbidden) =>
            {
                Vec::new()
            }
            page => page.during("read the changes of members since the backup")?,
        };
        if page.is_empty() {
            return Ok(roles);
        }
        height += page.len() as u64;
        for event in page.into_iter().filter_map(|entry| entry.event?.decode_unverified::<RosterEvent>().ok()) {
            let role = match event.op() {
                RosterOp::Add | RosterOp::Role => event.role(),
                RosterOp::Remove | RosterOp::Leave => RoomRole::Unspecified,
                _ => continue,
            };
            roles.insert(event.subject_user, role);
        }
    }
}

/// Makes services accept the room `id` in place of the protected room of the same subject, whose members were `saved`.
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
