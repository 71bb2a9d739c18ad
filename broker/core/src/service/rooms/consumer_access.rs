//! Finds the consumer that a request names, and decides whether the caller may use it.

use unibus_machine::other_key;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::log::ConsumerRef;
use unibus_proto::v1::RoomRef;
use unibus_raft_store::env::Env;

use crate::service::permit::{Action, Permit, Refusal, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service};

/// The consumer that a request names, with the caller's permit for its room.
pub(super) struct AuthorizedConsumer {
    pub permit: Permit,
    /// The user who made the request.
    pub actor: Handle,
    /// The user who created the consumer, or the actor if it does not exist.
    pub user: Handle,
    pub name: ConsumerName,
}

/// A caller's action on a consumer. If another user has created the consumer, the action decides which right is needed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ConsumerAction {
    /// Fetch and settle messages, and change the settings. Admins of the room may do this, and so may users with whom the
    /// consumer is shared.
    Work,
    /// Like `Work`, for somebody with fewer rights than the caller, whose role as an admin therefore does not count.
    WorkWithoutAdminRights,
    /// Move, pause, share or remove the consumer. Beside its creator, only admins of the room may do this.
    Manage,
}

impl ConsumerAction {
    pub fn work(without_admin_rights: bool) -> Self {
        if without_admin_rights { Self::WorkWithoutAdminRights } else { Self::Work }
    }
}

/// Parses a consumer's name, which may have the form "USER/NAME".
pub(super) fn parse_consumer_name(name: &str) -> Outcome<(Option<Handle>, ConsumerName)> {
    Ok(match name.split_once('/') {
        Some((user, name)) => (Some(user.parse()?), name.parse()?),
        None => (None, name.parse()?),
    })
}

impl AuthorizedConsumer {
    pub fn to_consumer_ref(&self) -> Option<ConsumerRef> {
        let room_id = self.permit.room.to_bytes();
        let user = self.user.to_string();
        let name = self.name.to_string();
        Some(ConsumerRef { room_id, user, name })
    }

    pub fn not_found(&self) -> Failure {
        let Self { permit, actor, user, name } = self;
        let of_user = if user == actor { String::new() } else { format!(" of {user}") };
        let message = format!("consumer {name}: {} has no consumer{of_user} with that name", permit.row.subject);
        Failure::new(ErrorCode::ConsumerNotFound, message)
    }
}

/// Builds the refusal for a user who may not work on a consumer. `arguments` name the consumer in a command, and `users`
/// are those with whom it must stay shared.
pub(super) fn not_shared_failure(target: &AuthorizedConsumer, arguments: &str, mut users: Vec<String>) -> Failure {
    let AuthorizedConsumer { permit, actor, user, name } = target;
    users.push(actor.to_string());
    Failure::forbidden(format!(
        "consumer {name} of {}: {user} has created it, and it is not shared with {actor}. To work on the same jobs, have \
         {user} or an admin run `unibusctl consumer put {arguments} --share {}`. To get every message separately, choose \
         another name. If {user} does not need it, they or an admin can free the name with `unibusctl consumer remove {arguments}`",
        permit.row.subject,
        users.join(",")
    ))
}

impl<E: Env> Service<E> {
    /// Finds the consumer that `name` means for the caller, and checks the caller's right to `action`. The consumer need
    /// not exist.
    pub(super) async fn authorize_consumer(
        &self,
        caller: &Caller,
        room: Option<&RoomRef>,
        name: &str,
        action: ConsumerAction,
    ) -> Outcome<AuthorizedConsumer> {
        let (actor, _) = caller.user()?;
        let wanted = RoomLookup::of(room)?;
        let permit = self.permit(caller, &wanted, Action::Read).await?;
        let (owner, name) = parse_consumer_name(name)?;
        let find_owners = |permit: &Permit| -> Outcome<Vec<Handle>> {
            Ok(match &owner {
                Some(owner) => vec![owner.clone()],
                None => self.shards().group(permit.shard)?.view(|it| it.consumer_owners(permit.room, actor, &name)),
            })
        };
        if find_owners(&permit)?.contains(actor) {
            return Ok(AuthorizedConsumer { permit, actor: actor.clone(), user: actor.clone(), name });
        }

        // The consumer may have been created, or its sharing may have ended, a moment ago.
        let permit = self.linearizable_permit(caller, &wanted, Action::Read).await?;
        let owners = find_owners(&permit)?;
        let user = owners.first().unwrap_or(actor).clone();
        let target = AuthorizedConsumer { permit, actor: actor.clone(), user, name };
        self.check_consumer_access(&target, &target.permit, action)?;
        if owners.len() > 1 {
            let owners: Vec<&str> = owners.iter().map(Handle::as_str).collect();
            return Err(Failure::invalid(format!(
                "consumer {} of {}: found one of each of {}, expected a single one; choose it with `--owner USER`, or with \
                 the owner option of an SDK",
                target.name,
                target.permit.row.subject,
                owners.join(", ")
            )));
        }
        Ok(target)
    }

    /// Checks that the actor of `target` may perform `action` according to `permit`.
    pub(super) fn check_consumer_access(
        &self,
        target @ AuthorizedConsumer { actor, user, name, .. }: &AuthorizedConsumer,
        permit: &Permit,
        action: ConsumerAction,
    ) -> Outcome<()> {
        if actor == user {
            return Ok(());
        }
        match self.decide_action(actor, permit, Action::Moderate) {
            _ if action == ConsumerAction::WorkWithoutAdminRights => {}
            Err(Refusal::NoRight) => {}
            decided => return decided.map_err(|_| other_key(&permit.row, actor.as_str()).into()),
        }
        let subject = &permit.row.subject;
        if action == ConsumerAction::Manage {
            return Err(Failure::forbidden(format!(
                "consumer {name} of {subject}: {user} has created it; only {user} and the admins of the room may move, \
                 pause, share or remove it"
            )));
        }

        let replica = self.shards().group(permit.shard)?;
        let shared = replica.view(|machine| machine.consumer_shared_with(permit.room, user, name)).unwrap_or_default();
        if shared.iter().any(|user| user == actor.as_str()) {
            return Ok(());
        }
        let has_twin = replica.view(|machine| machine.consumer_has_twin(permit.room, user, name));
        let owner = if has_twin { format!(" --owner {user}") } else { String::new() };
        Err(not_shared_failure(target, &format!("{subject} {name}{owner}"), shared))
    }
}
