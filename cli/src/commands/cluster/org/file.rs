//! The file of `export` and `apply`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use unibus_client::RoomSettings;
use unibus_proto::id::{ConsumerName, Handle};
use unibus_proto::principal::Principal;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{self, ConsumerSettings, Right, RoomPolicy, RoomRetention, RoomRole, UserRole};

/// The wanted state of a cluster, or the present one. An empty list says nothing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Org {
    /// Users, by handle.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub users: BTreeMap<String, User>,
    /// Rights by user or role, then by filter.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub grants: BTreeMap<String, BTreeMap<String, BTreeSet<GrantedRight>>>,
    /// Rooms, by subject.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rooms: BTreeMap<String, Room>,
}

/// A user.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// The public key, as 64 hexadecimal digits.
    #[serde(with = "key")]
    pub key: [u8; 32],
    /// The role in the cluster.
    #[serde(default)]
    pub role: Role,
    /// True if the user has no access.
    #[serde(default, skip_serializing_if = "is_false")]
    pub revoked: bool,
}

/// A role in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Role {
    #[default]
    Member,
    Admin,
}

/// A right of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum GrantedRight {
    Publish,
    Subscribe,
    Create,
    Manage,
    Backup,
}

/// A role in a room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum MemberRole {
    Reader,
    Member,
    Admin,
}

/// A room.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Room {
    /// False if the nodes can read it.
    pub encrypted: bool,
    /// False if its messages go to the current subscribers only.
    pub stored: bool,
    /// True if later members can read earlier messages.
    #[serde(skip_serializing_if = "is_false")]
    pub share_history: bool,
    /// True if keys travel only in letters, false for keyrings. If it is not given, a room keeps its kind of keys, and a
    /// new one gets the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_secret: Option<bool>,
    /// True if messages go once every consumer has acknowledged them.
    #[serde(skip_serializing_if = "is_false")]
    pub retain_work: bool,
    /// The time for which messages are kept, in milliseconds; 0: for ever.
    #[serde(with = "age", skip_serializing_if = "is_zero")]
    pub retain_age: u64,
    /// The bytes that are kept; 0: all.
    #[serde(with = "size", skip_serializing_if = "is_zero")]
    pub retain_bytes: u64,
    /// The number of entries that are kept; 0: all.
    #[serde(skip_serializing_if = "is_zero")]
    pub retain_messages: u64,
    /// Roles, by handle.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<String, MemberRole>,
    /// Consumers of the user who runs the command, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub consumers: BTreeMap<String, Consumer>,
}

impl Default for Room {
    fn default() -> Self {
        Self::of(RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() }, false)
    }
}

/// A consumer. What is not given stays as it is, or has its default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Consumer {
    /// True if a new consumer begins with the oldest message, false for the next one.
    #[serde(skip_serializing_if = "is_false")]
    pub from_earliest: bool,
    /// The header whose values keep messages in order.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// Time to acknowledge a message, in milliseconds.
    #[serde(with = "age", skip_serializing_if = "is_zero")]
    pub ack_wait: u64,
    /// Number of deliveries after which a message is dead.
    #[serde(skip_serializing_if = "is_zero")]
    pub deliveries_max: u32,
    /// Messages with workers at a time.
    #[serde(skip_serializing_if = "is_zero")]
    pub unacked_max: u32,
    /// Pause before a failed message is delivered again, in milliseconds.
    #[serde(with = "age", skip_serializing_if = "is_zero")]
    pub retry: u64,
}

fn is_false(value: &bool) -> bool {
    !value
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Keys as hexadecimal digits.
mod key {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(key: &[u8; 32], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(key))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<[u8; 32], D::Error> {
        let text = String::deserialize(deserializer)?;
        let key = hex::decode(&text).ok().and_then(|key| key.try_into().ok());
        key.ok_or_else(|| Error::custom(format!("key: found {text:?}, expected 64 hexadecimal digits")))
    }
}

/// Durations as `90m` or `7d`.
mod age {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(ms: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&crate::commands::rooms::room::age_words(*ms))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<u64, D::Error> {
        crate::parse::retain_age(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// Sizes as `64MiB` or `1000000B`.
mod size {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];
        let (unit, name) = units.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap_or((1, "B"));
        serializer.serialize_str(&format!("{}{name}", bytes / unit))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<u64, D::Error> {
        crate::parse::retain_bytes(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

impl Org {
    /// Reads the text of a file. Nothing in it is left to be refused later for its form.
    pub fn parse(text: &str) -> Result<Self, String> {
        let org: Self = toml::from_str(text).map_err(|error| error.to_string().trim_end().to_owned())?;
        org.users.keys().try_for_each(|user| check::<Handle>("users", user))?;
        for (principal, filters) in &org.grants {
            check::<Principal>("grants", principal)?;
            filters.keys().try_for_each(|filter| check::<SubjectFilter>("grants", filter))?;
        }
        for (subject, room) in &org.rooms {
            check::<Subject>("rooms", subject)?;
            let step = format!("rooms.{subject:?}");
            room.members.keys().try_for_each(|user| check::<Handle>(&step, user))?;
            room.consumers.keys().try_for_each(|name| check::<ConsumerName>(&step, name))?;
            let is_bounded = room.retain_work || room.policy().retention.is_some();
            if !room.stored && (is_bounded || room.share_history || !room.consumers.is_empty()) {
                return Err(format!(
                    "{step}: the room stores no messages (`stored = false`), so it cannot have retention limits, \
                     shared history or consumers; remove those settings from the file"
                ));
            }
            if !room.encrypted && room.forward_secret.is_some() {
                return Err(format!(
                    "{step}: the room is plaintext (`encrypted = false`), so it has no keys; remove `forward_secret` \
                     from the file"
                ));
            }
        }
        Ok(org)
    }
}

fn check<T: FromStr<Err: Display>>(place: &str, text: &str) -> Result<(), String> {
    text.parse::<T>().map(drop).map_err(|error| format!("{place}: {error}"))
}

impl Room {
    /// A room of this policy, without members; `retain_work` is no part of the policy.
    pub fn of(policy: RoomPolicy, retain_work: bool) -> Self {
        let RoomRetention { max_age_ms, max_bytes, max_messages } = policy.retention.unwrap_or_default();
        Self {
            encrypted: policy.encrypt,
            stored: policy.persist,
            share_history: policy.share_history,
            forward_secret: None,
            retain_work,
            retain_age: max_age_ms,
            retain_bytes: max_bytes,
            retain_messages: max_messages,
            members: BTreeMap::new(),
            consumers: BTreeMap::new(),
        }
    }

    /// Settings with this policy and the room's kind of keys.
    pub fn settings(&self, policy: RoomPolicy) -> RoomSettings {
        let settings = RoomSettings::new(policy);
        match self.forward_secret {
            Some(forward_secret) => settings.keyrings(!forward_secret),
            None => settings,
        }
    }

    /// The policy of the room.
    pub fn policy(&self) -> RoomPolicy {
        let retention = RoomRetention {
            max_age_ms: self.retain_age,
            max_bytes: self.retain_bytes,
            max_messages: self.retain_messages,
        };
        RoomPolicy {
            encrypt: self.encrypted,
            persist: self.stored,
            share_history: self.share_history,
            retention: Some(retention).filter(|retention| *retention != RoomRetention::default()),
            ..RoomPolicy::default()
        }
    }
}

impl Consumer {
    /// The settings, 0 for those that are not given.
    pub fn settings(&self) -> ConsumerSettings {
        ConsumerSettings {
            ack_wait_ms: self.ack_wait,
            deliveries_max: self.deliveries_max,
            unacked_max: self.unacked_max,
            retry_ms: self.retry,
        }
    }
}

impl From<&v1::Consumer> for Consumer {
    fn from(consumer: &v1::Consumer) -> Self {
        let ConsumerSettings { ack_wait_ms, deliveries_max, unacked_max, retry_ms } =
            consumer.settings.unwrap_or_default();
        let key = consumer.key_header.clone();
        Self { from_earliest: false, key, ack_wait: ack_wait_ms, deliveries_max, unacked_max, retry: retry_ms }
    }
}

impl From<Role> for UserRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Member => Self::Member,
            Role::Admin => Self::Admin,
        }
    }
}

impl From<UserRole> for Role {
    fn from(role: UserRole) -> Self {
        if role == UserRole::Admin { Self::Admin } else { Self::Member }
    }
}

impl From<MemberRole> for RoomRole {
    fn from(role: MemberRole) -> Self {
        match role {
            MemberRole::Reader => Self::Reader,
            MemberRole::Member => Self::Member,
            MemberRole::Admin => Self::Admin,
        }
    }
}

impl From<RoomRole> for MemberRole {
    fn from(role: RoomRole) -> Self {
        match role {
            RoomRole::Admin => Self::Admin,
            RoomRole::Member => Self::Member,
            RoomRole::Reader | RoomRole::Unspecified => Self::Reader,
        }
    }
}

impl From<GrantedRight> for Right {
    fn from(right: GrantedRight) -> Self {
        match right {
            GrantedRight::Publish => Self::Publish,
            GrantedRight::Subscribe => Self::Subscribe,
            GrantedRight::Create => Self::Create,
            GrantedRight::Manage => Self::Manage,
            GrantedRight::Backup => Self::Backup,
        }
    }
}

impl GrantedRight {
    /// The right of a grant; `None` for one of a newer version.
    pub fn of(right: Right) -> Option<Self> {
        [Self::Publish, Self::Subscribe, Self::Create, Self::Manage, Self::Backup]
            .into_iter()
            .find(|known| Right::from(*known) == right)
    }
}
