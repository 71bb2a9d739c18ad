//! `backup extract --with-members`: the members of a saved room, added to its copy.

use unibus_client::Client;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::UserStatus;

use super::saved_room::SavedRoom;
use crate::exit::{Failure, Result};
use crate::session::{During, sealer};

/// The members of the saved room, other than the caller.
#[derive(Default)]
pub struct Members {
    /// Those who are members of the copy.
    pub added: Vec<String>,
    /// Those who are not: their user is revoked or missing, or has another key than in the backup.
    pub left_out: Vec<String>,
}

/// Adds the members to the copy and gives them its keys. Safe to repeat.
pub async fn add(client: &Client, saved: &SavedRoom, new: &Subject) -> Result<Members> {
    let sealer = sealer(client.clone())?;
    let present = client.members(new).await.during(format!("list the members of {new}"))?;
    let mut members = Members::default();
    for (name, row) in saved.members.iter().filter(|(name, _)| name != client.identity().handle.as_str()) {
        let step = format!("add {name} to {new}");
        let user: Handle = name.parse().map_err(|error| Failure::local(format!("{step}: {error}")))?;
        let about = match client.user(&user).await {
            Err(error) if error.code == ErrorCode::UserNotFound => None,
            found => Some(found.during(&step)?),
        };
        let key = about.filter(|about| about.status() != UserStatus::Revoked).map(|about| sha256(&about.user_key));
        let Some(fingerprint) = key.filter(|fingerprint| row.key_fingerprint == fingerprint[..]) else {
            members.left_out.push(name.clone());
            continue;
        };
        if present.iter().all(|member| member.user != *name) {
            client.add_known_member(new, &user, row.role(), fingerprint).await.during(&step)?;
        }
        Box::pin(sealer.share_history(new, &user)).await.during(&step)?;
        members.added.push(name.clone());
    }
    Ok(members)
}
