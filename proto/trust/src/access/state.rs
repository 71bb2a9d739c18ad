//! The state on which the rule of the access log depends, and changes of it that are not yet stored.

use std::collections::BTreeMap;

use unibus_proto::ended::KeyId;
use unibus_proto::row::{LoggedInvitation, LoggedKey, LoggedRoot, LoggedUser};
use unibus_proto::signed::sha256;

use super::head::Head;
use super::rule::SignerHashes;

/// The state of the access log at its head. Nodes read it from their rows.
pub trait AccessFacts {
    /// Returns the head.
    fn head(&self) -> Head;
    /// Returns the root, or `None` if the log has not begun.
    fn root(&self) -> Option<LoggedRoot>;
    /// Returns the user with this handle.
    fn user(&self, name: &str) -> Option<LoggedUser>;
    /// Returns a key or device that the log has named.
    fn key(&self, id: KeyId) -> Option<LoggedKey>;
    /// Returns the open invitation for this handle.
    fn invitation(&self, user: &str) -> Option<LoggedInvitation>;
    /// Returns all open invitations. The rule asks only after an entry that changes who may seal.
    fn invitations(&self) -> Vec<(String, LoggedInvitation)>;
}

/// The state of the access log in memory, or the part of it that some entries have written.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AccessState {
    /// The head.
    pub head: Head,
    /// The root, if an entry has named one.
    pub root: Option<LoggedRoot>,
    /// The users, by handle.
    pub users: BTreeMap<String, LoggedUser>,
    /// The keys and devices.
    pub keys: BTreeMap<KeyId, LoggedKey>,
    /// The invitations, by handle. `None` stands for one that is no longer open.
    pub invitations: BTreeMap<String, Option<LoggedInvitation>>,
}

impl AccessState {
    /// Stores the writes of later entries. It takes time in proportion to them alone.
    pub fn merge(&mut self, writes: Self) {
        if self.head.height == 0 {
            *self = writes;
            return;
        }
        self.head = writes.head;
        self.root = writes.root.or(self.root.take());
        self.users.extend(writes.users);
        self.keys.extend(writes.keys);
        self.invitations.extend(writes.invitations);
    }
}

impl AccessFacts for AccessState {
    fn head(&self) -> Head {
        self.head
    }

    fn root(&self) -> Option<LoggedRoot> {
        self.root.clone()
    }

    fn user(&self, name: &str) -> Option<LoggedUser> {
        self.users.get(name).cloned()
    }

    fn key(&self, id: KeyId) -> Option<LoggedKey> {
        self.keys.get(&id).cloned()
    }

    fn invitation(&self, user: &str) -> Option<LoggedInvitation> {
        self.invitations.get(user).cloned().flatten()
    }

    fn invitations(&self) -> Vec<(String, LoggedInvitation)> {
        self.invitations.iter().filter_map(|(user, open)| open.clone().map(|open| (user.clone(), open))).collect()
    }
}

/// A state with writes on top of it. Dropping the draft leaves that state unchanged.
pub(super) struct Draft<'a> {
    base: &'a dyn AccessFacts,
    base_root: Option<LoggedRoot>,
    pub(super) writes: AccessState,
    /// Spares two hashes for each entry in a run of one device.
    pub(super) last_signer: Option<SignerHashes>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(base: &'a dyn AccessFacts) -> Self {
        let writes = AccessState { head: base.head(), ..AccessState::default() };
        Self { base, base_root: base.root(), writes, last_signer: None }
    }

    pub(super) fn root(&self) -> Option<&LoggedRoot> {
        self.writes.root.as_ref().or(self.base_root.as_ref())
    }

    pub(super) fn user(&self, name: &str) -> Option<LoggedUser> {
        self.writes.user(name).or_else(|| self.base.user(name))
    }

    pub(super) fn key(&self, id: KeyId) -> Option<LoggedKey> {
        self.writes.key(id).or_else(|| self.base.key(id))
    }

    pub(super) fn has_ended(&self, id: KeyId) -> bool {
        self.key(id).is_some_and(|key| key.has_ended)
    }

    pub(super) fn end_key(&mut self, id: KeyId) {
        self.writes.keys.entry(id).or_insert_with(|| self.base.key(id).unwrap_or_default()).has_ended = true;
    }

    pub(super) fn invitation(&self, user: &str) -> Option<LoggedInvitation> {
        self.writes.invitations.get(user).cloned().unwrap_or_else(|| self.base.invitation(user))
    }

    pub(super) fn invitations(&self) -> BTreeMap<String, LoggedInvitation> {
        let unchanged = self.base.invitations().into_iter();
        let unchanged = unchanged.filter(|(user, _)| !self.writes.invitations.contains_key(user));
        unchanged.chain(self.writes.invitations()).collect()
    }
}

/// Returns the id of a user's key.
pub(super) fn key_id(user: &LoggedUser) -> KeyId {
    KeyId::of(&sha256(&user.user_key))
}

/// Returns whether a user may seal entries.
pub(super) fn is_active_admin(user: &LoggedUser) -> bool {
    user.is_admin && !user.is_revoked
}
