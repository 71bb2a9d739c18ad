//! Reads a cluster's present state in the form of the organisation file.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use unibus_client::Client;
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::principal::Principal;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, UserRole, UserStatus};

use super::file::{GrantedRight, Grants, Org, Room, Table, User, entries, get};
use super::filters;
use super::plan_id::ObjectIdentities;
use super::schedules::{self, Schedule};
use crate::base::exit::{Exit, Failure, Result};
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::rooms::own_rooms::is_scratch_room;
use crate::session::{During, sealer};

/// Maximum number of rooms that are read concurrently.
pub const CONCURRENT_ROOM_READS: usize = 16;

/// Reads the cluster's users, grants, consumers and rooms. If the `wanted` state from a file is given, a room's members
/// and consumers are read only if they are needed to compare the room with that file.
pub async fn read_present_state(cx: &Context, wanted: Option<&Org>) -> Result<(Org, ObjectIdentities)> {
    let client = &cx.client;
    let users = client.list_users().await.during("list users")?;
    let users = users.iter().map(|user| Ok((user.handle.clone(), convert_user(user)?))).collect::<Result<_>>()?;
    let found = client.list_grants(None).await.during("list grants")?;
    let mut grants = convert_grants(&found);
    for role in [UserRole::Admin, UserRole::Member] {
        // A file that does not name a role must not take away the role's default right to create rooms.
        if wanted.is_none_or(|wanted| get(&wanted.grants, &Principal::Role(role).to_string()).is_some()) {
            add_role_grants(client, role, &mut grants).await?;
        }
    }

    let mut origins = ObjectIdentities::default();
    let mut consumers = BTreeMap::<_, BTreeMap<_, _>>::new();
    for found in client.filter_consumers().await.during("list the consumers over filters")? {
        // The filter of a gate's forward has no wildcard, and its consumer is listed with the room.
        if found.name.starts_with("gate-") && !found.filter.contains(['*', '>']) {
            continue;
        }
        origins.add_filter(&found);
        consumers.entry(found.filter.clone()).or_default().insert(found.name.clone(), (&found).into());
    }
    let quotas = client.quotas().await.during("read the quotas")?.into();
    let mut org = Org { users: Some(users), grants: Some(grants), quotas, consumers: Some(consumers), rooms: None };
    // A new consumer with a key is refused if one of its rooms has a consumer of that name with another key.
    let new_with_key: Vec<_> = wanted
        .into_iter()
        .flat_map(filters::all_filter_consumers)
        .filter(|it| !it.consumer.key.is_empty() && filters::find_filter_consumer(&org, it.filter, it.name).is_none())
        .collect();

    let rooms = client.list_rooms(None).await.during("list rooms")?;
    let is_named = |room: &v1::Room| wanted.is_some_and(|wanted| get(&wanted.rooms, &room.subject).is_some());
    let rooms = rooms.into_iter().filter(|room| !is_scratch_room(&room.subject) || is_named(room));
    let read = rooms.map(|room| {
        let is_read = wanted.is_none()
            || is_named(&room)
            || new_with_key.iter().any(|it| filters::covers(it.filter, &room.subject));
        let is_listed = wanted.is_some_and(|it| get(&it.rooms, &room.subject).is_some_and(|it| it.schedules.is_some()));
        async move {
            let (mut found, consumers) = Box::pin(read_room(cx, &room, is_read, wanted)).await?;
            if is_read {
                found.schedules = read_schedules(cx, &room, is_listed).await?;
            }
            Ok::<_, Failure>((room, found, consumers))
        }
    });
    let read = stream::iter(read).buffered(CONCURRENT_ROOM_READS).map_ok(|(room, found, consumers)| {
        origins.add_room(&room, &consumers);
        (room.subject, found)
    });
    org.rooms = Some(read.try_collect().await?);
    Ok((org, origins))
}

/// Adds the grants of the `admin` role to `present`. They are needed to decide whether the caller may create rooms.
pub async fn with_admin_grants(client: &Client, mut present: Org) -> Result<Org> {
    add_role_grants(client, UserRole::Admin, present.grants.get_or_insert_default()).await?;
    Ok(present)
}

/// Adds the grants of `role` to `grants`, with an empty table if it has none. They are fetched separately, because the
/// list of all grants omits a role's default grants until somebody changes them.
async fn add_role_grants(client: &Client, role: UserRole, grants: &mut Grants) -> Result<()> {
    let role = Principal::Role(role);
    let found = client.list_grants(Some(&role)).await.during("list grants")?;
    grants.entry(role.to_string()).or_default();
    grants.extend(convert_grants(&found));
    Ok(())
}

fn convert_grants(found: &[v1::PrincipalGrants]) -> Grants {
    let mut grants = Grants::new();
    for (principal, grant) in found.iter().flat_map(|of| of.grants.iter().map(|grant| (&of.principal, grant))) {
        let rights = grants.entry(principal.clone()).or_default().entry(grant.filter.clone()).or_default();
        rights.extend(grant.rights().filter_map(GrantedRight::of));
    }
    grants
}

fn convert_user(user: &v1::User) -> Result<User> {
    let key = user.user_key[..].try_into();
    let key = key.map_err(|_| {
        Failure::local(format!("user {}: found a key of {} bytes, expected 32", user.handle, user.user_key.len()))
    })?;
    Ok(User { key, role: Some(user.role().into()), revoked: user.status() == UserStatus::Revoked })
}

/// Reads a room in the form of the organisation file, and also returns its consumers as the nodes list them. Members
/// and consumers are read only if `is_read` is true.
async fn read_room(
    cx: &Context,
    room: &v1::Room,
    is_read: bool,
    wanted: Option<&Org>,
) -> Result<(Room, Vec<v1::Consumer>)> {
    let client = &cx.client;
    // The dry run needs the user's own role, to tell whether the user may change or remove the room.
    let own = (client.identity().handle.to_string(), room.own_role().into());
    let unread = Room { members: wanted.map(|_| [own].into()), ..Room::of(room) };
    if !is_read {
        return Ok((unread, Vec::new()));
    }

    let subject: Subject = room.subject.parse().map_err(|error| Failure::local(format!("{error}")))?;
    let lists_members = wanted.and_then(|it| get(&it.rooms, &room.subject)).is_some_and(|it| it.members.is_some());
    let found = match read_verified_room(client, &subject).await {
        Err(failure) if !lists_members && !matches!(failure.exit, Exit::Unavailable | Exit::Unknown) => {
            cx.warn(WarningCode::LeftOut.with(format!("left out the {}", failure.message)));
            unread
        }
        found => found?,
    };
    let mut listed = match found.policy().persist {
        true => client.consumers(&subject).await.during(format!("consumers of {subject}"))?,
        false => Vec::new(),
    };
    // The file changes the consumer of another user only if it names it, and never removes one.
    let named = wanted.and_then(|it| get(&it.rooms, &room.subject)).filter(|_| found.policy().persist);
    for name in
        named.iter().flat_map(|it| entries(&it.consumers)).filter_map(|(name, _)| name.parse::<ConsumerName>().ok())
    {
        if listed.iter().all(|own| own.name != name.as_str()) {
            match client.find_consumer(&subject, &name).await {
                // Putting it is refused in the same way, which leaves the other changes alone.
                Err(error) if !error.is_transient() => {}
                other => listed.extend(other.during(format!("consumer {name} of {subject}"))?),
            }
        }
    }
    let consumers = listed.iter().map(|of| (of.name.clone(), of.into())).collect();
    Ok((Room { consumers: Some(consumers), ..found }, listed))
}

/// Reads a room's settings and members. For an encrypted or signed room, they come from its signed history, which is
/// verified.
async fn read_verified_room(client: &Client, subject: &Subject) -> Result<Room> {
    let step = format!("members of room {subject}");
    let (room, members) = sealer(client.clone())?.room_with_members(subject).await.during(&step)?;
    let mut found = Room::of(&room);
    found.members = Some(members.iter().map(|member| (member.user.clone(), member.role().into())).collect());

    let root = client.find_root().await.during(&step)?;
    let has_root = root.is_some_and(|root| members.iter().any(|it| it.key_fingerprint[..] == root.0));
    if !has_root && found.settings().takes_spare_admin(subject) {
        let id = RoomId::from_bytes(&room.room_id).map_err(|error| Failure::local(format!("{step}: {error}")))?;
        found.private = client.room_creation(subject, id).await.during(step)?.is_private;
    }
    Ok(found)
}

/// Reads the repeating schedules of a room. If this device cannot verify the room, that is an error only if `is_listed`
/// is true, which means that the file has schedules for the room. Otherwise it warns and returns `None`.
async fn read_schedules(cx: &Context, room: &v1::Room, is_listed: bool) -> Result<Table<Schedule>> {
    let client = &cx.client;
    match Box::pin(schedules::read_repeating_schedules(client, room)).await {
        Err(failure) if !is_listed && !matches!(failure.exit, Exit::Unavailable | Exit::Unknown) => {
            cx.warn(
                WarningCode::LeftOut
                    .with(format!("left out the schedules of room {}: {}", room.subject, failure.message)),
            );
            Ok(None)
        }
        found => found.map(Some),
    }
}

/// Fails if the file `wanted` gives a membership or a grant to a user who is neither in the file nor in the cluster.
pub fn refuse_unknown_users(present: &Org, wanted: &Org) -> std::result::Result<(), String> {
    let is_known =
        |user: &str| user.starts_with('@') || get(&wanted.users, user).or(get(&present.users, user)).is_some();
    let grantees = entries(&wanted.grants).map(|(user, _)| (user, "[grants]".to_owned()));
    let members = entries(&wanted.rooms)
        .flat_map(|(subject, room)| entries(&room.members).map(move |(user, _)| (user, format!("room {subject}"))));
    match grantees.chain(members).find(|(user, _)| !is_known(user)) {
        Some((user, place)) => {
            Err(format!("{place}: found user {user}, who is neither in the file nor in the cluster"))
        }
        None => Ok(()),
    }
}
