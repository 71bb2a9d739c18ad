//! The present state of a cluster, in the form of the file.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use unibus_client::Client;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, UserStatus};

use super::file::{GrantedRight, Org, Room, User};
use crate::commands::rooms::own_rooms::is_own;
use crate::exit::{Failure, Result};
use crate::session::During;

/// Rooms that are read at the same time.
const READERS: usize = 16;

/// Reads users, grants and rooms. With a `wanted` state only its rooms are read with their members and consumers.
pub async fn present(client: &Client, wanted: Option<&Org>) -> Result<Org> {
    let users = client.list_users().await.during("list users")?;
    let users = users.iter().map(|user| Ok((user.handle.clone(), user_of(user)?))).collect::<Result<_>>()?;
    let found = client.list_grants(None).await.during("list grants")?;
    let mut grants: BTreeMap<_, BTreeMap<_, BTreeSet<_>>> = BTreeMap::new();
    for (principal, grant) in found.iter().flat_map(|of| of.grants.iter().map(|grant| (&of.principal, grant))) {
        let rights = grants.entry(principal.clone()).or_default().entry(grant.filter.clone()).or_default();
        rights.extend(grant.rights().filter_map(GrantedRight::of));
    }
    let rooms = client.list_rooms(None).await.during("list rooms")?;
    let is_named = |room: &v1::Room| wanted.is_some_and(|wanted| wanted.rooms.contains_key(&room.subject));
    let rooms = rooms.into_iter().filter(|room| !is_own(&room.subject) || is_named(room));
    let read = rooms.map(|room| {
        let is_read = wanted.is_none() || is_named(&room);
        async move { Ok::<_, Failure>((room.subject.clone(), room_of(client, &room, is_read).await?)) }
    });
    let rooms = stream::iter(read).buffered(READERS).try_collect().await?;
    Ok(Org { users, grants, rooms })
}

fn user_of(user: &v1::User) -> Result<User> {
    let key = user.user_key[..].try_into();
    let key = key.map_err(|_| {
        Failure::local(format!("user {}: found a key of {} bytes, expected 32", user.handle, user.user_key.len()))
    })?;
    Ok(User { key, role: user.role().into(), revoked: user.status() == UserStatus::Revoked })
}

async fn room_of(client: &Client, room: &v1::Room, is_read: bool) -> Result<Room> {
    let policy = room.policy.unwrap_or_default();
    let forward_secret = (policy.encrypt && !room.keyrings).then_some(true);
    let found = Room { forward_secret, ..Room::of(policy, room.until_acked) };
    if !is_read {
        return Ok(found);
    }
    let subject: Subject = room.subject.parse().map_err(|error| Failure::local(format!("{error}")))?;
    let members = client.members(&subject).await.during(format!("members of room {subject}"))?;
    let members = members.iter().map(|member| (member.user.clone(), member.role().into())).collect();
    let consumers = match found.stored {
        true => client.consumers(&subject).await.during(format!("consumers of {subject}"))?,
        false => Vec::new(),
    };
    let consumers = consumers.iter().map(|of| (of.name.clone(), of.into())).collect();
    Ok(Room { members, consumers, ..found })
}

/// Refuses members and grantees that are neither in the file nor in the cluster.
pub fn check_users(present: &Org, wanted: &Org) -> std::result::Result<(), String> {
    let is_known =
        |user: &str| user.starts_with('@') || wanted.users.contains_key(user) || present.users.contains_key(user);
    let grantees = wanted.grants.keys().map(|user| (user, "[grants]".to_owned()));
    let members = wanted
        .rooms
        .iter()
        .flat_map(|(subject, room)| room.members.keys().map(move |user| (user, format!("room {subject}"))));
    match grantees.chain(members).find(|(user, _)| !is_known(user)) {
        Some((user, place)) => {
            Err(format!("{place}: found user {user}, who is neither in the file nor in the cluster"))
        }
        None => Ok(()),
    }
}
