//! Creates, changes and removes consumers over filters.
//!
//! Each user who serves a filter has a row of their own for it, so a room gets its consumer as long as any of them may read
//! it. The rooms' consumers are shared: a filter uses the one that has its name, whoever has created it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::task::yield_now;
use unibus_machine::UserFilter;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::limits::SHARED_WITH_MAX;
use unibus_proto::log::{ConsumerPut, ConsumerRemove, FilterChange, filter_change, proposal::Command};
use unibus_proto::v1::change_filter_request::Kind;
use unibus_proto::v1::{ChangeFilterRequest, ChangeFilterResponse, Consumer, ConsumerChange, FilterConsumer, UserRole};
use unibus_raft_store::env::{Env, Instant, now};

use super::consumer_access::{AuthorizedConsumer, ConsumerAction, not_shared_failure};
use super::consumers::{STALENESS_CHECK_INTERVAL, validate_key_header};
use super::filters::FilterConsumerId;
use crate::service::permit::Action;
use crate::service::{Caller, Failure, Outcome, Service};

/// Number of consumers that one step of a scan examines.
const SCAN_BATCH_SIZE: usize = 1_000;
/// Number of other users' consumers that are changed at a time, so that they share log writes.
const CONCURRENT_CHANGES: usize = 64;
/// Timeout for applying a change of a wildcard consumer to all the rooms that match its filter. A shard updates 32,000
/// rooms a second.
const ALL_ROOMS_UPDATE_TIMEOUT: Duration = Duration::from_secs(60);

/// Everything that has the name of a user's consumer over a filter.
#[derive(Default)]
struct Namesakes {
    /// The user's filters.
    own_filters: Vec<UserFilter>,
    /// The filters of other users that overlap this one.
    other_filters: Vec<UserFilter>,
    /// The user's consumers in the rooms of the filter.
    own_consumers: Vec<Consumer>,
    /// The consumers of other users that the name means in the rooms of the filter that the user may read.
    other_consumers: Vec<(AuthorizedConsumer, Consumer)>,
}

impl<E: Env> Service<E> {
    /// Creates, changes or removes a consumer that covers all rooms matching a filter. The change is made in every
    /// shard.
    pub async fn change_filter(&self, caller: &Caller, request: ChangeFilterRequest) -> Outcome<ChangeFilterResponse> {
        let named = FilterConsumerId {
            user: caller.user()?.0.clone(),
            name: request.name.parse()?,
            filter: request.filter.parse()?,
        };
        let kind = match request.kind() {
            Kind::Put | Kind::Adopt => filter_change::Kind::Put,
            Kind::Change => filter_change::Kind::Change,
            Kind::Remove => filter_change::Kind::Remove,
            Kind::Unspecified => return Err(Failure::invalid("kind: not set, expected put, adopt, change or remove")),
        };
        validate_key_header(&named.name, &request.key_header)?;
        self.shards().barriers(self.shards().ids()).await?;
        if request.kind() == Kind::Adopt && self.all_shards_have_consumer(&named) {
            return self.wait_until_all_rooms_updated(&named).await.map(|()| ChangeFilterResponse {});
        }
        if request.kind() == Kind::Adopt && self.is_being_removed(&named).await? {
            return Err(named.not_found(&named.user));
        }

        let change = request.change.clone().unwrap_or_default();
        let mut namesakes = self.find_namesakes(&named, change.joins_queues == Some(true)).await?;
        let is_new =
            kind == filter_change::Kind::Put && namesakes.own_filters.iter().all(|it| it.filter != named.filter);
        self.keep_permitted_consumers(&named, &mut namesakes, (kind, &change), is_new)?;
        if let Some(sharing) = &change.sharing {
            let existing = namesakes.own_filters.iter().find(|it| it.filter == named.filter);
            let shared_with = existing.map(|it| it.consumer.shared_with.clone()).unwrap_or_default();
            self.require_added_users(&named.name, sharing, &shared_with).await?;
        }
        let mut own = FilterChange {
            user: named.user.to_string(),
            name: request.name.clone(),
            filter: request.filter.clone(),
            kind: kind.into(),
            change: request.change.clone(),
            key_header: request.key_header.clone(),
            from_earliest: request.from_earliest,
            model: None,
        };
        if kind == filter_change::Kind::Put {
            own.model = self.choose_template(&named, &namesakes, &request.key_header)?;
            if request.kind() == Kind::Adopt && own.model.is_none() {
                return Err(named.not_found(&named.user));
            }
        }
        if is_new {
            share_with_colleagues(&mut own, self.find_colleagues(&named, &namesakes));
        }
        self.change_filter_in_all_shards(&named, own).await?;

        if kind == filter_change::Kind::Remove || is_effective(&change) {
            self.change_namesakes(&named, namesakes, kind, change).await?;
        }
        Ok(ChangeFilterResponse {})
    }

    /// Returns true if a consumer that not all shards have is being removed, rather than created. Every change reaches
    /// the first shard before the others.
    async fn is_being_removed(&self, named: &FilterConsumerId) -> Outcome<bool> {
        if !self.room_shards().any(|shard| self.shard_has_consumer(shard, named)) {
            return Ok(false);
        }
        self.shards().barriers(self.room_shards().take(1)).await?;
        Ok(!self.room_shards().take(1).all(|first| self.shard_has_consumer(first, named)))
    }

    fn is_cluster_admin(&self, user: &Handle) -> bool {
        self.shards().meta().view(|machine| machine.user(user)).is_some_and(|user| user.role() == UserRole::Admin)
    }

    /// Collects the filters and consumers that have the name of `named`. A filter that joins queues concerns no other user.
    async fn find_namesakes(&self, named: &FilterConsumerId, joins_queues: bool) -> Outcome<Namesakes> {
        let FilterConsumerId { user: actor, name, .. } = named;
        let mut found = Namesakes::default();
        let mut has_unique_names = true;
        let mut others: Vec<(RoomId, Handle, Consumer)> = Vec::new();
        for shard in self.room_shards() {
            let replica = self.shards().group(shard)?;
            has_unique_names &= replica.view(|machine| machine.has_unique_consumer_names());
            for filter in replica.view(|machine| machine.filters_named(name)) {
                if filter.user == *actor {
                    found.own_filters.push(filter);
                } else if filter.filter.overlaps(&named.filter) && !filter.consumer.joins_queues {
                    found.other_filters.push(filter);
                }
            }

            let mut after = None;
            loop {
                after = replica.view(|machine| {
                    let (page, last) = machine.consumer_page(after.as_ref(), SCAN_BATCH_SIZE);
                    for (room, consumer) in page.into_iter().filter(|(_, consumer)| consumer.name == name.as_str()) {
                        let Some(row) = machine.room(room).filter(|row| named.matches_room(row)) else { continue };
                        let consumer = Consumer { subject: row.subject, ..consumer };
                        let mut owners = machine.consumer_owners(room, actor, name).into_iter();
                        match owners.find(|owner| owner.as_str() == consumer.user) {
                            Some(owner) if owner == *actor => found.own_consumers.push(consumer),
                            Some(owner) if row.closed_ms == 0 => others.push((room, owner, consumer)),
                            _ => {}
                        }
                    }
                    last
                });
                if after.is_none() {
                    break;
                }
                // Others may use the node between two pages.
                yield_now().await;
            }
        }

        if !has_unique_names || joins_queues || found.own_filters.iter().any(|own| own.consumer.joins_queues) {
            found.other_filters.clear();
            return Ok(found);
        }
        if found.own_filters.iter().any(|own| !own.shares_name) {
            // Filters from before feature level 15 are separate queues.
            found.other_filters.retain(|other| other.shares_name);
        }
        for (room, user, consumer) in others {
            let Some(permit) = self.find_read_permit_in_shards(actor, room) else { continue };
            let target = AuthorizedConsumer { permit, actor: actor.clone(), user, name: name.clone() };
            found.other_consumers.push((target, consumer));
        }
        Ok(found)
    }

    /// Drops the consumers of other users that the request leaves alone, and fails if it may not do what it must.
    ///
    /// Only a new filter is refused for a consumer on which its user may not work. Otherwise, whoever can add that user to a
    /// room could keep the user's workers from starting.
    fn keep_permitted_consumers(
        &self,
        named: &FilterConsumerId,
        namesakes: &mut Namesakes,
        (kind, change): (filter_change::Kind, &ConsumerChange),
        is_new: bool,
    ) -> Outcome<()> {
        let manages = change.paused.is_some() || change.sharing.is_some();
        let action = if kind == filter_change::Kind::Remove { ConsumerAction::Manage } else { ConsumerAction::Work };
        let changed_filters = self.users_of_changed_filters(named, namesakes);
        for (target, consumer) in std::mem::take(&mut namesakes.other_consumers) {
            // The change of the holder's filter reaches this consumer, whatever rights the caller has in its room.
            let is_reached = manages && changed_filters.contains(&target.user);
            match self.check_consumer_access(&target, &target.permit, action) {
                _ if is_reached => {}
                Ok(()) if manages => self.check_consumer_access(&target, &target.permit, ConsumerAction::Manage)?,
                Ok(()) => {}
                Err(_) if !is_new => continue,
                Err(refusal) => {
                    let Some(holder) = namesakes.other_filters.iter().find(|other| {
                        other.user == target.user
                            && other.filter.as_subject().is_none()
                            && is_selected(other, &consumer)
                    }) else {
                        return Err(refusal);
                    };
                    return Err(not_shared_failure(
                        &target,
                        &format!("'{}' {}", holder.filter, named.name),
                        consumer.shared_with,
                    ));
                }
            }
            namesakes.other_consumers.push((target, consumer));
        }
        Ok(())
    }

    /// Returns the other users whose filters a change of `named` applies to. There are none unless an admin of the cluster
    /// makes it.
    fn users_of_changed_filters(&self, named: &FilterConsumerId, namesakes: &Namesakes) -> BTreeSet<Handle> {
        let is_admin = self.is_cluster_admin(&named.user);
        let covered = namesakes.other_filters.iter().filter(|other| is_admin && named.filter.covers(&other.filter));
        covered.map(|other| other.user.clone()).collect()
    }

    /// Returns whether `user` works on the same queues as the user of another filter.
    fn is_joined(&self, user: &Handle, other: &UserFilter) -> bool {
        other.consumer.shared_with.iter().any(|with| with == user.as_str()) || self.is_cluster_admin(user)
    }

    /// Chooses the consumer from which a new filter inherits its settings: the oldest among those of its rooms, the user's
    /// narrower filters, and the filters that an admin of the cluster has shared with the user. Fails if `key_header` is set
    /// and one of them orders its jobs by a different header.
    fn choose_template(
        &self,
        named: &FilterConsumerId,
        namesakes: &Namesakes,
        key_header: &str,
    ) -> Outcome<Option<FilterConsumer>> {
        let narrower = namesakes.own_filters.iter().filter(|own| named.filter.covers(&own.filter));
        let prepared = namesakes.other_filters.iter().filter(|other| {
            other.filter.covers(&named.filter)
                && self.is_cluster_admin(&other.user)
                && self.is_joined(&named.user, other)
        });
        let of_rooms = namesakes.own_consumers.iter().chain(namesakes.other_consumers.iter().map(|(_, it)| it));
        let filters = narrower.chain(prepared).map(|found| found.consumer.clone());
        let candidates: Vec<FilterConsumer> = filters.chain(of_rooms.map(to_template)).collect();

        if let Some(found) = candidates.iter().find(|found| !key_header.is_empty() && found.key_header != key_header) {
            return Err(Failure::invalid(format!(
                "cannot update consumer {}: the request names the key header {key_header:?}, but in {} the consumer has \
                 the key header {:?}, and that setting cannot be changed; create another consumer",
                named.name, found.filter, found.key_header
            )));
        }
        Ok(candidates.into_iter().min_by_key(|found| found.created_ms))
    }

    /// Returns the users who already work under the name of a new filter, and so need the consumers that it will create.
    fn find_colleagues(&self, named: &FilterConsumerId, namesakes: &Namesakes) -> BTreeSet<String> {
        let joined = namesakes.other_filters.iter().filter(|other| self.is_joined(&named.user, other));
        let administered = namesakes
            .other_consumers
            .iter()
            .filter(|(target, _)| self.decide_action(&named.user, &target.permit, Action::Moderate).is_ok());
        let users = joined.map(|other| &other.user).chain(administered.map(|(target, _)| &target.user));
        users.map(Handle::to_string).collect()
    }

    /// Passes a change on to the filters of other users if the user of `named` is an admin of the cluster, and to the
    /// consumers that other users have created in its rooms.
    async fn change_namesakes(
        &self,
        named: &FilterConsumerId,
        namesakes: Namesakes,
        kind: filter_change::Kind,
        change: ConsumerChange,
    ) -> Outcome<()> {
        let removes = kind == filter_change::Kind::Remove;
        let change = ConsumerChange { joins_queues: None, ..change };
        let users = self.users_of_changed_filters(named, &namesakes);
        for user in &users {
            let other = FilterConsumerId { user: user.clone(), name: named.name.clone(), filter: named.filter.clone() };
            let command = FilterChange {
                user: user.to_string(),
                name: named.name.to_string(),
                filter: named.filter.to_string(),
                kind: if removes { kind } else { filter_change::Kind::Change }.into(),
                change: Some(change.clone()),
                ..FilterChange::default()
            };
            self.change_filter_in_all_shards(&other, command).await?;
        }

        let mut consumers = namesakes.other_consumers;
        consumers.retain(|(target, consumer)| !users.contains(&target.user) && (removes || alters(&change, consumer)));
        let propose = async |(target, _): &(AuthorizedConsumer, Consumer)| {
            let command = if removes {
                Command::ConsumerRemove(ConsumerRemove { consumer: target.to_consumer_ref() })
            } else {
                Command::ConsumerPut(ConsumerPut {
                    consumer: target.to_consumer_ref(),
                    settings: change.settings,
                    paused: change.paused,
                    sharing: change.sharing.clone(),
                    rate: change.rate,
                    keeps_unset: true,
                    must_exist: true,
                    actor: target.actor.to_string(),
                    ..ConsumerPut::default()
                })
            };
            match self.shards().propose_and_see(target.permit.shard, command).await {
                Err(failure) if !matches!(failure.code, ErrorCode::ConsumerNotFound | ErrorCode::RoomNotFound) => {
                    Err(failure)
                }
                _ => Ok(()),
            }
        };
        for chunk in consumers.chunks(CONCURRENT_CHANGES) {
            let mut proposals = Vec::new();
            for consumer in chunk {
                proposals.push(propose(consumer));
            }
            try_join_all(proposals).await?;
        }
        Ok(())
    }

    async fn change_filter_in_all_shards(&self, named: &FilterConsumerId, change: FilterChange) -> Outcome<()> {
        // All shards decide alike, so a refusal by the first one leaves all unchanged.
        let propose = |shard| self.shards().propose_and_see(shard, Command::FilterChange(change.clone()));
        try_join_all(self.room_shards().take(1).map(propose)).await?;
        try_join_all(self.room_shards().skip(1).map(propose)).await?;
        self.wait_until_all_rooms_updated(named).await
    }

    async fn wait_until_all_rooms_updated(
        &self,
        FilterConsumerId { user, name, filter }: &FilterConsumerId,
    ) -> Outcome<()> {
        let began = now::<E>();
        for shard in self.room_shards() {
            let replica = self.shards().group(shard)?;
            while replica.view(|machine| machine.is_sweeping(user, name, filter)) {
                if began.elapsed() > ALL_ROOMS_UPDATE_TIMEOUT {
                    let message =
                        format!("consumer {name}: the change has not reached all rooms of {filter} yet; it goes on");
                    return Err(Failure::new(ErrorCode::OutcomeUnknown, message));
                }
                replica.wait_applied(replica.applied_index() + 1, STALENESS_CHECK_INTERVAL).await.ok();
            }
        }
        Ok(())
    }
}

fn is_selected(filter: &UserFilter, consumer: &Consumer) -> bool {
    consumer.subject.parse().is_ok_and(|subject| filter.filter.matches(&subject))
}

/// Adds `colleagues` to the users with whom a new filter is shared, as far as the limit allows.
fn share_with_colleagues(command: &mut FilterChange, colleagues: BTreeSet<String>) {
    if colleagues.is_empty() {
        return;
    }
    let users = match command.change.as_mut().and_then(|change| change.sharing.as_mut()) {
        Some(sharing) => &mut sharing.users,
        None => &mut command.model.get_or_insert_default().shared_with,
    };
    for colleague in colleagues {
        if users.len() < SHARED_WITH_MAX && !users.contains(&colleague) {
            users.push(colleague);
        }
    }
}

/// Returns whether `change` names anything that a room's consumer has.
fn is_effective(change: &ConsumerChange) -> bool {
    let has_settings = change.settings.is_some_and(|settings| settings != Default::default());
    has_settings || change.paused.is_some() || change.sharing.is_some() || change.rate.is_some()
}

/// Returns whether `change` differs from a consumer's state. The settings that a worker repeats at each start do not.
fn alters(change: &ConsumerChange, consumer: &Consumer) -> bool {
    let named = change.settings.unwrap_or_default();
    let known = consumer.settings.unwrap_or_default();
    let settings = [
        (named.ack_wait_ms, known.ack_wait_ms),
        (named.retry_ms, known.retry_ms),
        (named.deliveries_max.into(), known.deliveries_max.into()),
        (named.unacked_max.into(), known.unacked_max.into()),
    ];
    settings.into_iter().any(|(named, known)| named != 0 && named != known)
        || change.paused.is_some_and(|paused| paused != consumer.paused)
        || change.sharing.as_ref().is_some_and(|sharing| sharing.users != consumer.shared_with)
        || change.rate.is_some_and(|rate| rate != consumer.rate.unwrap_or_default())
}

/// Converts the consumer of one room to the template for a consumer over a filter. The paused state is not copied,
/// because it is meant for that room only.
fn to_template(consumer: &Consumer) -> FilterConsumer {
    let Consumer { subject, name, settings, key_header, created_ms, rate, .. } = consumer.clone();
    FilterConsumer { filter: subject, name, settings, key_header, created_ms, rate, ..FilterConsumer::default() }
}
