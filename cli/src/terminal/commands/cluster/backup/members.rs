//! Lets the members of a saved room use the copy that `backup extract` makes of it.

use std::collections::BTreeMap;

use unibus_client::{Client, Error};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomMember, RoomRole, RosterEntry, RosterEvent, RosterOp, UserStatus};

use super::omissions::Omissions;
use super::saved_room::SavedRoom;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::session::{During, sealer};

const LATER_STEP: &str = "read the changes of members since the backup";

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
    /// Compares the members in `roster` with the cluster's current users, and with the original room's later changes
    /// as the nodes, this machine's journal or this device's pins know them.
    pub async fn check(client: &Client, saved: &SavedRoom, roster: &[RoomMember]) -> Result<Self> {
        let sealer = sealer(client.clone())?;
        let later = fetch_later_entries(client, saved).await?;
        let mut later_roles = last_roles(&later);
        let entries = [&saved.roster_entries[..], &later[..]].concat();
        let in_journal = client.journal_losses(saved.id, &entries).await;
        let mut losses: Vec<_> = in_journal.into_iter().map(|(user, role)| (user.to_string(), role)).collect();
        if saved.row.policy.is_some_and(|policy| policy.encrypt || policy.sign) {
            let removed = sealer.removed_members(saved.id, entries).await.during(LATER_STEP)?;
            losses.extend(removed.into_iter().map(|user| (user.to_string(), RoomRole::Unspecified)));
        }
        losses.extend(fetch_current_roles(client, saved).await?);
        let recorded = saved.members.iter().map(|member| (member.user.clone(), member.role()));
        for (user, role) in losses.into_iter().chain(recorded) {
            later_roles.entry(user).and_modify(|known| *known = role.min(*known)).or_insert(role);
        }

        let has_root = client.find_root().await.during("look up the root")?.is_some();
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
            if key.is_some() && has_root {
                key = match Box::pin(sealer.fingerprint_of(&handle)).await {
                    Err(error) if error.code == ErrorCode::Forbidden => None,
                    certified => Some(certified.during(&step)?),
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

/// Fetches the roster's events from after the backup. The nodes keep the roster of a removed room for a while.
async fn fetch_later_entries(client: &Client, saved: &SavedRoom) -> Result<Vec<RosterEntry>> {
    let mut entries = Vec::new();
    loop {
        let page = match client.roster(saved.id, saved.row.roster_height + 1 + entries.len() as u64).await {
            Err(error) if is_out_of_reach(&error) => Vec::new(),
            page => page.during(LATER_STEP)?,
        };
        if page.is_empty() {
            return Ok(entries);
        }
        entries.extend(page);
    }
}

/// Fetches the roles that the backup's members have in the original room now. Unlike the roster's events, they include the
/// losses that the opening of a restored cluster has replayed.
async fn fetch_current_roles(client: &Client, saved: &SavedRoom) -> Result<Vec<(String, RoomRole)>> {
    let fetched = async { Ok((client.room(saved.id).await?, client.members(saved.id).await?)) };
    let (room, current) = match fetched.await {
        Err(error) if is_out_of_reach(&error) => return Ok(Vec::new()),
        fetched => fetched.during(LATER_STEP)?,
    };
    // A room from an earlier backup has yet to add some of these members.
    if room.roster_height < saved.row.roster_height {
        return Ok(Vec::new());
    }
    let role_of = |user: &str| current.iter().find(|it| it.user == user).map(RoomMember::role).unwrap_or_default();
    Ok(saved.members.iter().map(|member| (member.user.clone(), role_of(&member.user))).collect())
}

fn is_out_of_reach(error: &Error) -> bool {
    matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed | ErrorCode::Forbidden)
}

/// Returns the last role of each user whose membership `entries` change; a removed member has none. The events are not
/// verified, because they can only take rights away.
fn last_roles(entries: &[RosterEntry]) -> BTreeMap<String, RoomRole> {
    let mut roles = BTreeMap::new();
    for event in entries.iter().filter_map(|entry| entry.event.as_ref()?.decode_unverified::<RosterEvent>().ok()) {
        let role = match event.op() {
            RosterOp::Add | RosterOp::Role => event.role(),
            RosterOp::Remove | RosterOp::Leave => RoomRole::Unspecified,
            _ => continue,
        };
        roles.insert(event.subject_user, role);
    }
    roles
}

/// Certifies the caller's copy `id` of a protected room, so that it takes the original's place also for the devices and
/// earlier bundles that pin the original. If the caller cannot certify, and services would refuse the copy, it warns.
pub async fn vouch_for_copy(client: &Client, subject: &Subject, id: RoomId, out: Output) -> Result<()> {
    let step = format!("certify room {subject}");
    let can_certify = match client.check_can_certify(&step).await {
        Err(error) if error.code == ErrorCode::Forbidden => false,
        checked => checked.map(|()| true).during(&step)?,
    };
    let creation = client.room_creation(subject, id).await.during(&step)?;
    let is_own = creation.fingerprint == sha256(client.identity().user_key.as_bytes());
    if can_certify && is_own && creation.check_certifiable().is_ok() {
        return client.certify_room(&creation).await.during(&step);
    }

    if !creation.is_entitled {
        out.warn(WarningCode::RoomRefused.with(format!(
            "services refuse the copy, because you are not entitled to create {subject}; if they need it, an admin of \
             the cluster runs: unibusctl trust room {subject}"
        )));
    }
    Ok(())
}
