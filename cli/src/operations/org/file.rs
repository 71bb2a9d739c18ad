//! The organisation file, which is the TOML format that `export` writes and `apply` reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use unibus_client::RoomSettings;
use unibus_host::input::text;
use unibus_proto::limits::MESSAGE_ID_LIFETIME;
use unibus_proto::v1::{self, ConsumerSettings, Right, RoomPolicy, RoomRetention, RoomRole, UserRole};
use zeroize::Zeroizing;

use super::quotas::Quotas;
use super::schedules::Schedule;

/// Granted rights, by the user or role that has them, and then by the subject filter to which they apply.
pub type Grants = BTreeMap<String, BTreeMap<String, BTreeSet<GrantedRight>>>;

/// A TOML table of objects by name. `None` means that the file omits the table, whereas an empty map declares that
/// there are no such objects.
pub type Table<T> = Option<BTreeMap<String, T>>;

/// The users, grants, quotas, consumers and rooms of a cluster, either as they are or as a file wants them. An omitted
/// setting keeps its value, or gets its default in a new object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Org {
    /// Users, by handle.
    #[serde(skip_serializing_if = "is_empty")]
    pub users: Table<User>,
    /// The grants, by user or role and then by filter.
    #[serde(skip_serializing_if = "is_empty")]
    pub grants: Option<Grants>,
    /// The quotas on room sizes and on the number of rooms per user.
    #[serde(skip_serializing_if = "is_zero")]
    pub quotas: Quotas,
    /// The consumers that the user who runs the command has for all rooms matching a subject filter, by filter and then
    /// by name.
    #[serde(skip_serializing_if = "is_empty")]
    pub consumers: Table<BTreeMap<String, Consumer>>,
    /// Rooms, by subject.
    #[serde(skip_serializing_if = "is_empty")]
    pub rooms: Table<Room>,
}

/// A user in the organisation file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// The public key, as 64 hexadecimal digits.
    #[serde(with = "key")]
    pub key: [u8; 32],
    /// The role in the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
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

/// A right that a grant in the organisation file can give.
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

/// A room in the organisation file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Room {
    /// True if the room is end-to-end encrypted, and false if the nodes can read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// True if the messages of a plaintext room are signed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signed: Option<bool>,
    /// True if the room stores its messages, and false if they only reach the current subscribers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored: Option<bool>,
    /// True if later members can read earlier messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share_history: Option<bool>,
    /// True if the room is forward-secret, so that a stolen identity file cannot decrypt its old messages. False if the
    /// nodes store its message keys, encrypted for each member's devices (keyrings).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_secret: Option<bool>,
    /// True if users with a publish grant may write to the encrypted room.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guests: Option<bool>,
    /// True if the room is created without the spare admin, the user who is otherwise added as a second admin.
    #[serde(skip_serializing_if = "is_false")]
    pub private: bool,
    /// True if messages are deleted once every consumer has acknowledged them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retain_work: Option<bool>,
    /// Maximum age of the room's messages in milliseconds, or 0 for no limit.
    #[serde(with = "age_limit", skip_serializing_if = "Option::is_none")]
    pub retain_age: Option<u64>,
    /// Maximum size of the room in bytes, or 0 for no limit.
    #[serde(with = "size_limit", skip_serializing_if = "Option::is_none")]
    pub retain_bytes: Option<u64>,
    /// Maximum number of entries in the room, or 0 for no limit.
    #[serde(deserialize_with = "count_limit", skip_serializing_if = "Option::is_none")]
    pub retain_messages: Option<u64>,
    /// Time for which the room remembers a message id.
    #[serde(with = "id_window", skip_serializing_if = "Option::is_none")]
    pub id_window: Option<Duration>,
    /// The role of each member, by handle.
    #[serde(skip_serializing_if = "is_empty")]
    pub members: Table<MemberRole>,
    /// Consumers of the user who runs the command, by name.
    #[serde(skip_serializing_if = "is_empty")]
    pub consumers: Table<Consumer>,
    /// Repeating schedules, by name.
    #[serde(skip_serializing_if = "is_empty")]
    pub schedules: Table<Schedule>,
}

/// A consumer in the organisation file. An omitted setting keeps its value, or gets its default in a new consumer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Consumer {
    /// False if a new consumer begins with the next message instead of the oldest one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_earliest: Option<bool>,
    /// The name of the header that is the ordering key. Messages with the same value in it are processed in order.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// Time to acknowledge a message, in milliseconds.
    #[serde(with = "age", skip_serializing_if = "is_zero")]
    pub ack_wait: u64,
    /// Number of deliveries after which a message becomes a dead letter.
    #[serde(skip_serializing_if = "is_zero")]
    pub deliveries_max: u32,
    /// Maximum number of messages that are delivered and not yet acknowledged.
    #[serde(skip_serializing_if = "is_zero")]
    pub unacked_max: u32,
    /// Pause before a failed message is delivered again, in milliseconds.
    #[serde(with = "age", skip_serializing_if = "is_zero")]
    pub retry: u64,
    /// The maximum rate of deliveries. A count of 0 removes the limit.
    #[serde(with = "rate", skip_serializing_if = "Option::is_none")]
    pub rate: Option<v1::Rate>,
}

/// The objects of a table, with their names.
pub fn entries<T>(table: &Table<T>) -> impl Iterator<Item = (&String, &T)> {
    table.iter().flatten()
}

/// Returns the object with this name from a table.
pub fn get<'a, T>(table: &'a Table<T>, name: &str) -> Option<&'a T> {
    table.as_ref()?.get(name)
}

fn is_empty<T>(table: &Table<T>) -> bool {
    entries(table).next().is_none()
}

/// Returns whether `value` is false. Serde uses this to omit a flag from the file.
pub fn is_false(value: &bool) -> bool {
    !value
}

/// Returns whether `value` is its type's default. Serde uses this to omit a setting from the file.
pub fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Serialises public keys as hexadecimal digits.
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

/// Serialises milliseconds as a duration such as `90m` or `7d`.
pub mod age {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(ms: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&crate::base::time::exact_duration(*ms))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<u64, D::Error> {
        crate::base::parse::retain_age(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// Serialises a maximum age as a duration such as `7d`, or as `none`.
mod age_limit {
    use serde::{Deserializer, Serializer};

    pub fn serialize<S: Serializer>(ms: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
        match ms {
            None | Some(0) => serializer.serialize_str("none"),
            Some(ms) => super::age::serialize(ms, serializer),
        }
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Option<u64>, D::Error> {
        super::age::deserialize(deserializer).map(Some)
    }
}

/// Serialises an id window as a duration such as `10m`.
mod id_window {
    use std::time::Duration;

    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(window: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
        super::age::serialize(&(window.unwrap_or(super::MESSAGE_ID_LIFETIME).as_millis() as u64), serializer)
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
        crate::base::parse::id_window(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
    }
}

/// Serialises a delivery rate such as `10/s`, or `none`.
mod rate {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};
    use unibus_proto::v1::Rate;

    pub fn serialize<S: Serializer>(rate: &Option<Rate>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&rate.unwrap_or_default())
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Option<Rate>, D::Error> {
        crate::base::parse::delivery_rate(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
    }
}

/// Serialises a maximum size such as `64MiB` or `1000000B`, or `none`.
pub mod size_limit {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(bytes @ 1..) = *bytes else { return serializer.serialize_str("none") };
        let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];
        let (unit, name) = units.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap_or((1, "B"));
        serializer.serialize_str(&format!("{}{name}", bytes / unit))
    }

    pub fn deserialize<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Option<u64>, D::Error> {
        crate::base::parse::retain_bytes(&String::deserialize(deserializer)?)
            .map(Some)
            .map_err(serde::de::Error::custom)
    }
}

/// Deserialises a maximum count, which is a number or `none`. `none` gives 0, which means no limit.
pub fn count_limit<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let found = toml::Value::deserialize(deserializer)?;
    match &found {
        toml::Value::Integer(count @ 0..) => Ok(Some(count.cast_unsigned())),
        toml::Value::String(word) if word == "none" => Ok(Some(0)),
        _ => Err(serde::de::Error::custom(format!(
            "found {found}, expected a number such as 100000, or 0 or \"none\" for no limit"
        ))),
    }
}

/// Parses TOML. An error never quotes credentials.
pub fn from_toml<T: DeserializeOwned>(written: &str) -> Result<T, String> {
    // A body of several lines must not depend on the line ends with which the file was saved.
    let written = Zeroizing::new(written.replace("\r\n", "\n"));
    toml::from_str(&written).map_err(|error: toml::de::Error| match crate::base::redact::is_credential(&written) {
        // The parser would quote the line.
        true => "found credentials, expected a TOML file such as `unibusctl export` writes".into(),
        false => text::explain_syntax_error(&describe_toml_error(&error, &written), &written, error.span()),
    })
}

/// Formats an error of the parser. It quotes the faulty line only if that is short, because one line may be the whole
/// file.
fn describe_toml_error(error: &toml::de::Error, written: &str) -> String {
    const ERROR_CHARS_MAX: usize = 1_000;

    let with_line = error.to_string();
    if with_line.len() <= ERROR_CHARS_MAX {
        return with_line;
    }
    let start = error.span().map_or(0, |span| span.start);
    let line = 1 + written.bytes().take(start).filter(|&byte| byte == b'\n').count();
    format!("TOML parse error at line {line}: {:.ERROR_CHARS_MAX$}", error.message())
}

impl Org {
    /// Parses and validates the text of an organisation file.
    pub fn parse(written: &str) -> Result<Self, String> {
        let org = from_toml(written)?;
        super::check::validate_org(&org)?;
        Ok(org)
    }
}

impl Room {
    /// Converts the cluster's description of a room to its form in the organisation file. All settings that apply to
    /// that kind of room are filled in. Only `forward_secret = false` is left out, because an older cluster would
    /// refuse it.
    pub fn of(room: &v1::Room) -> Self {
        let RoomPolicy { encrypt, persist, sign, share_history, retention } = room.policy.unwrap_or_default();
        let RoomRetention { max_age_ms, max_bytes, max_messages } = retention.unwrap_or_default();
        Self {
            encrypted: Some(encrypt),
            signed: (!encrypt).then_some(sign),
            stored: Some(persist),
            share_history: (encrypt && persist).then_some(share_history),
            forward_secret: (encrypt && !room.keyrings).then_some(true),
            guests: room.keyrings.then_some(room.guests),
            retain_work: persist.then_some(room.until_acked),
            retain_age: persist.then_some(max_age_ms),
            retain_bytes: persist.then_some(max_bytes),
            retain_messages: persist.then_some(max_messages),
            id_window: persist.then_some(Duration::from_millis(room.id_window_ms)),
            private: false,
            members: None,
            consumers: None,
            schedules: None,
        }
    }

    /// Leaves out the settings that are off, unlimited or at their maximum.
    pub fn omit_defaults(&mut self) {
        for switch in [&mut self.signed, &mut self.share_history, &mut self.guests, &mut self.retain_work] {
            switch.take_if(|is_on| !*is_on);
        }
        for limit in [&mut self.retain_age, &mut self.retain_bytes, &mut self.retain_messages] {
            limit.take_if(|limit| *limit == 0);
        }
        self.id_window.take_if(|window| *window == MESSAGE_ID_LIFETIME);
    }

    /// Converts the room's settings to the API type in which the nodes describe a room.
    pub fn described(&self) -> v1::Room {
        let policy = self.policy();
        let keyrings = policy.encrypt && self.forward_secret != Some(true);
        let guests = self.guests == Some(true);
        v1::Room { policy: Some(policy), until_acked: self.is_work(), keyrings, guests, ..v1::Room::default() }
    }

    /// Returns the room's settings from the organisation file. A setting that the file omits is taken from `base`, if
    /// `base` has it.
    pub fn settings_over(&self, base: RoomPolicy) -> RoomSettings {
        let before = base.retention.unwrap_or_default();
        let retention = RoomRetention {
            max_age_ms: self.retain_age.unwrap_or(before.max_age_ms),
            max_bytes: self.retain_bytes.unwrap_or(before.max_bytes),
            max_messages: self.retain_messages.unwrap_or(before.max_messages),
        };
        let mut settings = RoomSettings::new(RoomPolicy {
            encrypt: self.encrypted.unwrap_or(base.encrypt),
            persist: self.stored.unwrap_or(base.persist),
            sign: self.signed.unwrap_or(base.sign),
            share_history: self.share_history.unwrap_or(base.share_history),
            retention: Some(retention).filter(|retention| *retention != RoomRetention::default()),
        });
        settings.until_acked = self.retain_work;
        settings.keyrings = self.forward_secret.map(|forward_secret| !forward_secret);
        settings.guests = self.guests;
        settings.id_window = self.id_window;
        settings
    }

    /// The settings of a new room, with defaults for those that are not given.
    pub fn settings(&self) -> RoomSettings {
        let mut settings = self.settings_over(RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() });
        settings.until_acked = self.is_work().then_some(true);
        settings.private(self.private)
    }

    /// The policy of the room, with defaults for the settings that are not given.
    pub fn policy(&self) -> RoomPolicy {
        self.settings().policy
    }

    /// Returns whether the room is a work queue, which deletes messages once every consumer has acknowledged them.
    pub fn is_work(&self) -> bool {
        self.retain_work == Some(true)
    }
}

impl Consumer {
    /// Converts to the API's consumer settings, with 0 for each setting that the file omits.
    pub fn settings(&self) -> ConsumerSettings {
        ConsumerSettings {
            ack_wait_ms: self.ack_wait,
            deliveries_max: self.deliveries_max,
            unacked_max: self.unacked_max,
            retry_ms: self.retry,
        }
    }

    /// Returns whether a new consumer begins with the oldest message.
    pub fn starts_at_earliest(&self) -> bool {
        self.from_earliest.unwrap_or(true)
    }

    /// Returns the settings that the file gives for this consumer and that differ from `known`, its state in the
    /// cluster. All other fields of the result are unset. `None` if nothing differs.
    pub fn changes_to(&self, known: &Self) -> Option<Self> {
        let changes = Self {
            ack_wait: if self.ack_wait == known.ack_wait { 0 } else { self.ack_wait },
            deliveries_max: if self.deliveries_max == known.deliveries_max { 0 } else { self.deliveries_max },
            unacked_max: if self.unacked_max == known.unacked_max { 0 } else { self.unacked_max },
            retry: if self.retry == known.retry { 0 } else { self.retry },
            rate: self.rate.filter(|rate| *rate != known.rate.unwrap_or_default()),
            ..Self::default()
        };
        (changes != Self::default()).then_some(changes)
    }

    /// Overwrites this consumer's settings with those that `changes` gives.
    pub fn update(&mut self, changes: &Self) {
        self.ack_wait = if changes.ack_wait == 0 { self.ack_wait } else { changes.ack_wait };
        self.deliveries_max = if changes.deliveries_max == 0 { self.deliveries_max } else { changes.deliveries_max };
        self.unacked_max = if changes.unacked_max == 0 { self.unacked_max } else { changes.unacked_max };
        self.retry = if changes.retry == 0 { self.retry } else { changes.retry };
        self.rate = changes.rate.or(self.rate);
    }

    fn of(settings: Option<ConsumerSettings>, rate: Option<v1::Rate>, key: &str, from_earliest: Option<bool>) -> Self {
        let ConsumerSettings { ack_wait_ms, deliveries_max, unacked_max, retry_ms } = settings.unwrap_or_default();
        Self {
            from_earliest,
            key: key.into(),
            ack_wait: ack_wait_ms,
            deliveries_max,
            unacked_max,
            retry: retry_ms,
            rate: Some(rate.unwrap_or_default()),
        }
    }
}

impl From<&v1::Consumer> for Consumer {
    fn from(consumer: &v1::Consumer) -> Self {
        Self::of(consumer.settings, consumer.rate, &consumer.key_header, None)
    }
}

impl From<&v1::FilterConsumer> for Consumer {
    fn from(consumer: &v1::FilterConsumer) -> Self {
        Self::of(consumer.settings, consumer.rate, &consumer.key_header, Some(consumer.from_earliest))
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
    /// Converts a right from the API. Returns `None` for a right that only a newer version knows.
    pub fn of(right: Right) -> Option<Self> {
        [Self::Publish, Self::Subscribe, Self::Create, Self::Manage, Self::Backup]
            .into_iter()
            .find(|known| Right::from(*known) == right)
    }
}
