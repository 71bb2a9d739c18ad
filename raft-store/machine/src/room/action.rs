//! Decides whether a user may perform an action in a room: which right the action needs, and whether the roster must
//! have the user's current key.

use unibus_proto::row::RoomRow;
use unibus_proto::v1::Right;

use crate::e2e::keyring::takes_guests;
use crate::room::access::RoomAccess;

/// An action that a user wants to perform in a room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Learn that the room exists, and see its settings. Any right allows that.
    Find,
    /// See the roster and the members' devices. Guests need both in order to encrypt their messages.
    SeeAudience,
    /// Read messages and state, and use one's own consumers.
    Read,
    /// Send messages, keyrings and state.
    Publish,
    /// Perform a room admin's tasks that destroy nothing: list all consumers, or wipe data that is already deleted.
    Oversee,
    /// Erase a message, or use and change the consumers of other users.
    Moderate,
    /// Delete the oldest entries.
    Purge,
    /// Change the members or the settings.
    ChangeRoster,
}

impl Action {
    /// Returns the action that corresponds to a grantable right, or `None` if the right does not concern an existing
    /// room.
    pub fn of(right: Right) -> Option<Self> {
        match right {
            Right::Subscribe => Some(Self::Read),
            Right::Publish => Some(Self::Publish),
            Right::Manage => Some(Self::ChangeRoster),
            Right::Create | Right::Backup | Right::Unspecified => None,
        }
    }
}

/// The reason why an action is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// Neither the user's role in the room nor a grant allows the action.
    NoRight,
    /// The user has the right, but the room's roster has another user key for them.
    OtherKey,
}

impl RoomAccess {
    /// Decides whether the user may perform `action`. `key` is the fingerprint of the acting user key; if it is empty,
    /// it is not compared with the roster.
    ///
    /// The key is compared because a cluster admin can replace any user's key, and must not gain that user's rights in
    /// an encrypted or signed room that way.
    pub fn decide(&self, action: Action, room: &RoomRow, key: &[u8]) -> Result<(), Refusal> {
        let is_protected = room.policy.is_some_and(|policy| policy.encrypt || policy.sign);
        let (has_right, needs_roster_key) = match action {
            Action::Find => (self.any(), false),
            Action::SeeAudience => (self.subscribe || (self.publish && takes_guests(room)), false),
            Action::Read => (self.subscribe, false),
            Action::Publish => (self.publish, is_protected),
            Action::Oversee => (self.manage, false),
            Action::Moderate | Action::Purge => (self.manage, is_protected),
            Action::ChangeRoster => (self.manage, true),
        };
        if !has_right {
            return Err(Refusal::NoRight);
        }
        let is_replaced = !key.is_empty() && self.member.as_ref().is_some_and(|member| member.key_fingerprint != key);
        if needs_roster_key && is_replaced { Err(Refusal::OtherKey) } else { Ok(()) }
    }
}
