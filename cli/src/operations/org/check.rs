//! Validates the organisation file for `apply`, without contacting the cluster. An invalid file changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ed25519_dalek::VerifyingKey;
use unibus_machine::LOCAL_ACTOR;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::limits::{
    ACK_WAIT_MS_MAX, ACK_WAIT_MS_MIN, CONSUMERS_PER_USER_MAX, DELIVERIES_MAX, FILTERS_PER_USER_MAX,
    GRANTS_PER_PRINCIPAL_MAX, HEADER_NAME_BYTES_MAX, RETRY_MS_MAX, ROOM_MEMBERS_MAX, ROOM_STATE_ENTRIES_MAX,
    UNACKED_MAX,
};
use unibus_proto::principal::Principal;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::RoomPolicy;

use super::file::{Consumer, GrantedRight, Org, Room, User, entries, get};
use super::filters::{self, ScopedConsumer};
use crate::base::time::exact_duration;

/// The result of a validation. The error names the place in the file and the rule that it breaks.
type CheckResult = Result<(), String>;

/// Validates a whole organisation file.
pub fn validate_org(org: &Org) -> CheckResult {
    for (handle, settings) in entries(&org.users) {
        validate_user(handle, settings).map_err(|why| format!("users: {why}"))?;
    }
    for (principal, filters) in entries(&org.grants) {
        validate_grants(principal, filters).map_err(|why| format!("grants.{principal:?}: {why}"))?;
    }
    org.quotas.check().map_err(|why| format!("quotas.room_bytes: {why}"))?;
    for placed in filters::all_filter_consumers(org) {
        validate_filter_consumer(placed).map_err(|why| format!("consumers.{:?}: {why}", placed.filter))?;
    }
    check_count("consumers over filters", filters::all_filter_consumers(org).count(), FILTERS_PER_USER_MAX)?;
    for (subject, settings) in entries(&org.rooms) {
        parse_name::<Subject>(subject).map_err(|why| format!("rooms: {why}"))?;
        validate_room(settings)
            .and_then(|()| check_start_against_filters(org, subject, settings))
            .map_err(|why| format!("rooms.{subject:?}: {why}"))?;
    }
    Ok(())
}

fn parse_name<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse::<T>().map_err(|error| error.to_string())
}

fn validate_user(handle: &str, user: &User) -> CheckResult {
    parse_name::<Handle>(handle)?;
    if handle == LOCAL_ACTOR {
        return Err(format!("the handle {handle:?} is reserved; choose another"));
    }
    if !user.revoked && !VerifyingKey::from_bytes(&user.key).is_ok_and(|key| !key.is_weak()) {
        return Err(format!(
            "key of {handle}: found 32 bytes that are no usable Ed25519 public key; copy the key again from the \
             user's .pub file"
        ));
    }
    Ok(())
}

fn validate_grants(principal: &str, filters: &BTreeMap<String, BTreeSet<GrantedRight>>) -> CheckResult {
    let is_user = matches!(parse_name(principal)?, Principal::User(_));
    for (filter, rights) in filters {
        parse_name::<SubjectFilter>(filter)?;
        if rights.contains(&GrantedRight::Backup) && !(is_user && filter == ">") {
            return Err(format!("found `backup` on {filter:?}, expected it only for a single user and on \">\""));
        }
        if rights.contains(&GrantedRight::Manage) && !is_user {
            return Err("found `manage` for a role, expected it only for single users; name them one by one".into());
        }
    }
    check_count("grants", filters.values().filter(|rights| !rights.is_empty()).count(), GRANTS_PER_PRINCIPAL_MAX)
}

fn validate_filter_consumer(placed: ScopedConsumer<'_>) -> CheckResult {
    parse_name::<SubjectFilter>(placed.filter)?;
    parse_name::<ConsumerName>(placed.name)?;
    validate_consumer(placed.consumer).map_err(|why| format!("consumer {}: {why}", placed.name))
}

/// Fails if a consumer of `room` sets `from_earliest`, but a consumer of the same name for a matching subject filter
/// starts elsewhere. The filter's consumer decides where reading starts, so the setting would be ignored.
fn check_start_against_filters(org: &Org, subject: &str, room: &Room) -> CheckResult {
    let differs = |given: &ScopedConsumer<'_>| {
        let wanted = get(&room.consumers, given.name).and_then(|own| own.from_earliest);
        wanted == Some(!given.consumer.starts_at_earliest()) && filters::covers(given.filter, subject)
    };
    filters::all_filter_consumers(org).find(differs).map_or(Ok(()), |ScopedConsumer { filter, name, .. }| {
        Err(format!(
            "consumer {name}: found `from_earliest` only here, but the filter {filter} creates this consumer and decides \
             where it begins; move the setting to [consumers.{filter:?}.{name:?}]"
        ))
    })
}

fn validate_room(room: &Room) -> CheckResult {
    check_count("members", entries(&room.members).count(), ROOM_MEMBERS_MAX as usize)?;
    check_count("schedules", entries(&room.schedules).count(), ROOM_STATE_ENTRIES_MAX as usize)?;
    for (user, _) in entries(&room.members) {
        parse_name::<Handle>(user)?;
    }
    for (consumer_name, settings) in entries(&room.consumers) {
        parse_name::<ConsumerName>(consumer_name)?;
        validate_consumer(settings).map_err(|why| format!("consumer {consumer_name}: {why}"))?;
    }
    entries(&room.schedules).try_for_each(|(name, schedule)| schedule.check(name))?;
    check_count("consumers", entries(&room.consumers).count(), CONSUMERS_PER_USER_MAX)?;
    check_settings_fit_room_kind(room, room.policy())
}

/// Checks that the settings in `room` are possible for the kind of room that `policy` describes, such as an ephemeral
/// or a plaintext one.
pub fn check_settings_fit_room_kind(room: &Room, policy: RoomPolicy) -> CheckResult {
    let given = room.policy();
    let has_consumers = entries(&room.consumers).next().is_some();
    if !policy.persist && (room.is_work() || given.retention.is_some() || given.share_history || has_consumers) {
        return Err("the room stores no messages (`stored = false`), so it cannot have retention limits, shared \
                    history or consumers; remove those settings from the file"
            .into());
    }
    if entries(&room.schedules).next().is_some() && (!policy.persist || room.forward_secret == Some(true)) {
        return Err(
            "a room that stores no messages or is forward secret cannot have schedules; remove them from the file"
                .into(),
        );
    }
    if policy.encrypt && given.sign {
        return Err("only a plaintext room (`encrypted = false`) can be signed; remove `signed` from the file".into());
    }
    if !policy.encrypt && (room.forward_secret.is_some() || given.share_history) {
        let setting = if given.share_history { "share_history" } else { "forward_secret" };
        return Err(format!(
            "the room is plaintext (`encrypted = false`), so it has no keys; remove `{setting}` from the file"
        ));
    }
    Ok(())
}

fn validate_consumer(consumer: &Consumer) -> CheckResult {
    let number = |number: u64| number.to_string();
    check_range("ack_wait", consumer.ack_wait, ACK_WAIT_MS_MIN..=ACK_WAIT_MS_MAX, exact_duration)?;
    check_range("retry", consumer.retry, 1..=RETRY_MS_MAX, exact_duration)?;
    check_range("deliveries_max", consumer.deliveries_max.into(), 1..=DELIVERIES_MAX.into(), number)?;
    check_range("unacked_max", consumer.unacked_max.into(), 1..=UNACKED_MAX.into(), number)?;
    check_count("bytes in `key`", consumer.key.len(), HEADER_NAME_BYTES_MAX)
}

/// Checks that the value `found` of a consumer's setting is within `range`. The value 0 means that the setting was
/// omitted, and is accepted. `words` formats a value for the error message.
fn check_range(setting: &str, found: u64, range: RangeInclusive<u64>, words: impl Fn(u64) -> String) -> CheckResult {
    if found == 0 || range.contains(&found) {
        return Ok(());
    }
    Err(format!("{setting}: found {}, expected {} to {}", words(found), words(*range.start()), words(*range.end())))
}

/// Fails if the count `found` exceeds `limit`. `things` names what was counted, for the error.
pub fn check_count(things: &str, found: usize, limit: usize) -> CheckResult {
    if found <= limit { Ok(()) } else { Err(format!("found {found} {things}, expected at most {limit}")) }
}
