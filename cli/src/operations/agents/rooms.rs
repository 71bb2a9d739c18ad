//! Sets up the rooms, memberships and grants of a new agent.

use std::collections::BTreeMap;

use unibus_client::{Client, Error, ErrorCode, RoomCreation, RoomSettings, Unibus};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::principal::Principal;
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{PrincipalGrants, Right, Room, RoomMember, RoomPolicy, RoomRole, User, UserRole, UserStatus};

use crate::base::exit::{Failure, Result};
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::envelope::AgentRoom;
use crate::operations::rooms::role_name;
use crate::session::During;

/// The grants with which all users send tasks to agents, read their announcements, and see whether they run.
const SHARED_GRANTS: [(UserRole, &str, Right); 5] = [
    (UserRole::Member, "agent.*.in", Right::Publish),
    (UserRole::Member, "agent.*.out", Right::Subscribe),
    (UserRole::Member, "agent.*.live", Right::Publish),
    (UserRole::Admin, "agent.*.in", Right::Publish),
    (UserRole::Admin, "agent.*.live", Right::Publish),
];

/// Fails if the cluster's policy forbids the plaintext rooms of a new agent. Call it before adding the agent's user.
pub async fn require_plaintext_allowed(client: &Client, agent: &Handle, step: &str) -> Result<()> {
    let policy = client.policy().await.during(step)?;
    for place in AgentRoom::ALL {
        let subject = place.of_user(agent).map_err(Failure::usage)?;
        match client.room(&subject).await {
            // An existing inbox determines whether the other rooms are encrypted.
            Ok(inbox) if place == AgentRoom::In && is_encrypted(&inbox) => return Ok(()),
            Err(error) if error.code == ErrorCode::RoomNotFound && !policy.allows_plaintext(&subject) => {
                let message = format!("{step}: the cluster's policy forbids the plaintext room {subject}");
                return Err(Failure::of_code(ErrorCode::Forbidden, message).remedy(format!(
                    "omit --plaintext, or add 'agent.{agent}.*' to the exceptions of `unibusctl policy plaintext forbid`"
                )));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Creates an agent's missing rooms, and gives the agent and other users access to them. Returns whether the inbox is
/// encrypted. An existing inbox is not changed, and determines whether the other rooms are encrypted.
///
/// With `is_complete`, an earlier run has given the grants, so a missing one was removed on purpose and stays away.
pub async fn set_up_agent_rooms(
    cx: &Context,
    bus: &Unibus,
    as_agent: &Unibus,
    wants_plaintext: bool,
    is_complete: bool,
    step: &str,
) -> Result<bool> {
    let agent = &as_agent.identity().handle;
    let mut encrypt = !wants_plaintext;
    for place in AgentRoom::ALL {
        let subject = place.of_user(agent).map_err(Failure::usage)?;
        let room = create_or_reuse_room(bus, as_agent, (place, &subject), encrypt, step).await?;
        if place == AgentRoom::In {
            encrypt = is_encrypted(&room);
        }
        if is_encrypted_and_administered(&room) {
            add_room_member(bus, &subject, agent.as_str(), RoomRole::Member, step).await?;
        }
    }
    // The grants come after the checks, so that they open no inbox of a third user.
    if !is_complete {
        grant_agent_rights(bus.client(), agent).await.during(step)?;
    }
    if may_members_read_announcements(bus.client(), agent).await.during(step)? {
        share_announcements(cx, bus, agent, step).await?;
    }
    Ok(encrypt)
}

/// Creates a room, or returns the one that an earlier run has created.
async fn create_or_reuse_room(
    bus: &Unibus,
    as_agent: &Unibus,
    room: (AgentRoom, &Subject),
    encrypt: bool,
    step: &str,
) -> Result<Room> {
    let (place, subject) = room;
    match bus.room(subject.as_str()).await {
        Err(error) if error.code == ErrorCode::RoomNotFound => {}
        Err(error) => return Err(error).during(step),
        Ok(_) => return verify_existing_room(bus, as_agent, subject, step).await,
    }

    let share_history = encrypt && place == AgentRoom::Out;
    let policy = RoomPolicy { encrypt, persist: place != AgentRoom::Live, share_history, ..RoomPolicy::default() };
    let settings = match encrypt && place != AgentRoom::Out {
        true => RoomSettings::new(policy).guests(true),
        false => RoomSettings::new(policy),
    };
    match bus.client().create_room_with(subject, settings).await {
        // The caller has no right in this room.
        Err(error) if error.code == ErrorCode::AlreadyExists => {
            verify_existing_room(bus, as_agent, subject, step).await
        }
        made => Ok(made.during(step)?.room),
    }
}

/// Returns one of the agent's rooms that already exists, after checking who created it. Fails unless that was the
/// caller, the agent or the agent's owner, because any other creator could read the tasks. The agent itself must
/// accept that creator too.
async fn verify_existing_room(bus: &Unibus, as_agent: &Unibus, subject: &Subject, step: &str) -> Result<Room> {
    let mut found = look_up_room_with_creation(bus.client(), subject, step).await?;
    if found.is_none() {
        // The owner's rooms may be hidden from another admin, who then has no role in them.
        found = look_up_room_with_creation(as_agent.client(), subject, step)
            .await?
            .map(|(room, creation)| (Room { own_role: RoomRole::Unspecified.into(), ..room }, creation));
    }

    let agent = as_agent.identity();
    let expected = [Some(&bus.identity().handle), Some(&agent.handle), agent.owner.as_ref()];
    let creator = match found {
        Some((room, creation)) if expected.contains(&Some(&creation.creator)) => {
            if creation.may_be_adopted_by(agent) {
                return Ok(Room { policy: Some(creation.policy), ..room });
            }
            format!("a key of {} without the right to it", creation.creator)
        }
        Some((_, creation)) => creation.creator.to_string(),
        None => "another user".into(),
    };
    let message = format!(
        "{step}: found a room {subject} that {creator} created, expected one by you, the agent or its owner. The agent's \
         user exists, but was not added to that room"
    );
    Err(Failure::of_code(ErrorCode::AlreadyExists, message).partly().remedy(format!(
        "choose another name, or have the room's admin run `unibusctl room remove {subject}` and repeat this command; \
         if they refuse, run `unibusctl user revoke USER` and then that removal with --force. \
         `unibusctl room info {subject}` describes the room"
    )))
}

/// Returns a room together with the record of its creation, or `None` if the user may not see both.
async fn look_up_room_with_creation(
    client: &Client,
    subject: &Subject,
    step: &str,
) -> Result<Option<(Room, RoomCreation)>> {
    let room = match client.room(subject).await {
        Err(error) if error.code == ErrorCode::RoomNotFound => return Ok(None),
        room => room.during(step)?,
    };
    let id = RoomId::from_bytes(&room.room_id).map_err(|error| Failure::local(format!("{step}: {error}")))?;
    match client.room_creation(subject, id).await {
        Err(error) if error.code == ErrorCode::RoomNotFound => Ok(None),
        creation => Ok(Some((room, creation.during(step)?))),
    }
}

/// Gives an agent the rights in its own rooms. The cluster's first agent also brings the [`SHARED_GRANTS`], which are the
/// admins' to change from then on.
async fn grant_agent_rights(client: &Client, agent: &Handle) -> std::result::Result<(), Error> {
    // An agent's own grant comes last, so it proves that the shared ones were given.
    let is_agent = |holder: &PrincipalGrants| {
        holder.grants.iter().any(|grant| grant.filter == own_rooms_filter(&holder.principal))
    };
    if !client.list_grants(None).await?.iter().any(is_agent) {
        for (role, rooms, right) in SHARED_GRANTS {
            client.add_grant(&Principal::Role(role), &parse_valid_filter(rooms), &[right]).await?;
        }
    }

    let own = parse_valid_filter(&own_rooms_filter(agent.as_str()));
    client.add_grant(&Principal::User(agent.clone()), &own, &[Right::Publish, Right::Subscribe]).await.map(drop)
}

fn own_rooms_filter(agent: &str) -> String {
    format!("agent.{agent}.*")
}

/// Returns whether a grant lets all members read the announcements of `agent`.
async fn may_members_read_announcements(client: &Client, agent: &Handle) -> std::result::Result<bool, Error> {
    let Ok(announcements) = AgentRoom::Out.of_user(agent) else { return Ok(false) };
    let held = client.list_grants(Some(&Principal::Role(UserRole::Member))).await?;
    Ok(held.iter().flat_map(|holder| &holder.grants).any(|grant| {
        grant.rights().any(|right| right == Right::Subscribe)
            && grant.filter.parse::<SubjectFilter>().is_ok_and(|filter| filter.matches(&announcements))
    }))
}

/// Lets every active user read the agent's announcements, and lets the agent read those of the caller's other agents.
/// They are added to those rooms as readers, because only members can decrypt an encrypted room.
async fn share_announcements(cx: &Context, bus: &Unibus, agent: &Handle, step: &str) -> Result<()> {
    let own = AgentRoom::Out.of_user(agent).map_err(Failure::usage)?;
    let rooms = bus.client().list_rooms(Some(&parse_valid_filter("agent.*.out"))).await.during(step)?;
    for subject in rooms
        .iter()
        .filter(|room| is_encrypted_and_administered(room))
        .filter_map(|room| room.subject.parse::<Subject>().ok())
    {
        let members = bus.members(subject.as_str()).await.during(step)?;
        let mut readers = vec![agent.to_string()];
        if subject == own {
            let mut users = bus.client().list_users().await.during(step)?;
            users.retain(|user| user.status() == UserStatus::Active);
            // The root reads a room only as its spare admin.
            let root = bus.client().root().await.during(step)?;
            users.retain(|user| root.0 != sha256(&user.user_key));
            warn_of_new_keys(cx, &subject, &members, &users);
            readers = users.into_iter().map(|user| user.handle).collect();
        }
        for reader in readers.iter().filter(|reader| members.iter().all(|member| member.user != **reader)) {
            match add_room_member(bus, &subject, reader, RoomRole::Reader, step).await {
                // Nodes refuse the earlier key of a user who has a new one. The agent works without that reader.
                Err(failure) if failure.code == ErrorCode::Invalid.as_str() && reader != agent.as_str() => {
                    cx.warn(WarningCode::UserKeyChanged.with(format!(
                        "{reader} cannot read {subject}, because this device has not verified that user's new key; \
                     run `unibusctl device verify DEVICE {reader}`, and then this command again"
                    )))
                }
                Err(failure) if failure.code == ErrorCode::Forbidden.as_str() && reader != agent.as_str() => {
                    cx.warn(
                        WarningCode::StepFailed.with(format!("{reader} cannot read {subject}: {}", failure.message)),
                    );
                }
                added => added?,
            }
        }
    }
    Ok(())
}

/// Warns about each member whose current user key differs from the key in the room's signed member list. Only a person
/// can decide to trust the new key.
fn warn_of_new_keys(cx: &Context, subject: &Subject, members: &[RoomMember], users: &[User]) {
    let keys: BTreeMap<_, _> = users.iter().map(|user| (&user.handle, sha256(&user.user_key))).collect();
    for member in members.iter().filter(|it| keys.get(&it.user).is_some_and(|key| it.key_fingerprint != key[..])) {
        let user = &member.user;
        let role = role_name(member.role());
        cx.warn(WarningCode::UserKeyChanged.with(format!(
            "{user} has a new key, and cannot read {subject}. Run `unibusctl device verify DEVICE {user}`, and \
             then:\n  unibusctl room member remove {subject} {user}\n  unibusctl room member add {subject} {user} --role {role}"
        )));
    }
}

async fn add_room_member(bus: &Unibus, room: &Subject, user: &str, role: RoomRole, step: &str) -> Result<()> {
    match bus.add_member(room.as_str(), user, role).await {
        // An earlier run has added the member.
        Err(error) if error.code == ErrorCode::AlreadyExists => Ok(()),
        added => added.and_then(|added| added.history).during(step).map(drop),
    }
}

fn is_encrypted(room: &Room) -> bool {
    room.policy.is_some_and(|policy| policy.encrypt)
}

/// Returns whether a room is encrypted and the caller is one of its admins.
fn is_encrypted_and_administered(room: &Room) -> bool {
    is_encrypted(room) && room.own_role() == RoomRole::Admin
}

/// Parses a subject filter that is known to be valid. Panics otherwise.
pub fn parse_valid_filter(text: &str) -> SubjectFilter {
    text.parse().expect("a filter")
}
