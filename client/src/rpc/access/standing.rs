//! Answers from the access log whose key is whose, who is an admin, and which keys have ended.

use prost::Message as _;
use unibus_host::files::Root;
use unibus_macros::compiled_once;
use unibus_proto::ended::{End, EndedKeys, KeyId};
use unibus_proto::id::Handle;
use unibus_proto::reason::phrase::{INVITATION_PENDING, NOT_CERTIFIED};
use unibus_proto::signed::sha256;
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::{AccessEntry, User};
use unibus_trust::access::AccessLog;
use unibus_trust::{Certified, ReplacedKey};

use crate::rpc::root::other_root_error;
use crate::{Client, Error, ErrorCode, Reason};

#[compiled_once]
impl Client {
    /// Returns the rights that the access log gives to a user's key. Returns `None` unless it is the current key of that
    /// user, and the user is active.
    #[doc(hidden)]
    pub async fn certified(&self, user: &Handle, fingerprint: [u8; 32]) -> Result<Option<Certified>, Error> {
        Ok(self.certified_in(&*self.current_log().await?, user, fingerprint))
    }

    pub(crate) fn certified_in(&self, log: &AccessLog, user: &Handle, key: [u8; 32]) -> Option<Certified> {
        log.certified(&key).filter(|certified| certified.user == *user && !self.has_ended(KeyId::of(&key)))
    }

    /// Returns the user and the rights of this client's root. Fails with `FORBIDDEN` if the cluster has another root, or
    /// none.
    #[doc(hidden)]
    pub async fn root_certificate(&self) -> Result<Certified, Error> {
        let root = self.root().await?;
        let log = self.current_log().await?;
        if log.head().height == 0 {
            return Err(self.no_log_error(root).await);
        }
        let is_current = !log.is_taken_over() && log.root().is_some_and(|it| it.fingerprint == root.0[..]);
        log.certified(&root.0).filter(|_| is_current).ok_or_else(|| other_root_error(root))
    }

    /// Returns whether the key with this fingerprint was once the cluster's root of trust and has been replaced. A node
    /// can lie about the time before the access log, so use the result only in hints for people.
    #[doc(hidden)]
    pub async fn is_former_root(&self, fingerprint: [u8; 32]) -> Result<bool, Error> {
        let log = self.known_log().await?;
        if log.is_former_root(&fingerprint) {
            return Ok(was_revoked_as_root(&log, fingerprint));
        }
        // Only a root has a certificate under its own key.
        let answer = self.fetch_certificates(Root(fingerprint), fingerprint).await?;
        let current = log.root().map(|root| root.fingerprint.clone()).or(answer.root.map(|root| root.fingerprint));
        Ok(!answer.paths.is_empty() && current.is_some_and(|current| current != fingerprint[..]))
    }

    /// Fails with `FORBIDDEN` unless the access log names this client's user as an admin. `step` names the operation at
    /// the start of the error message.
    #[doc(hidden)]
    pub async fn check_can_certify(&self, step: &str) -> Result<(), Error> {
        let log = self.current_log().await?;
        if log.head().height == 0 {
            return Err(self.no_log_error(self.root().await?).await);
        }
        self.check_admin_in(step, &log)
    }

    pub(crate) fn check_admin_in(&self, step: &str, log: &AccessLog) -> Result<(), Error> {
        if let Some(root) = self.known_root().filter(|_| log.is_taken_over()) {
            return Err(other_root_error(root));
        }
        let user = &self.identity().handle;
        if self.certified_in(log, user, self.own_fingerprint()).is_some_and(|certified| certified.is_admin) {
            return Ok(());
        }
        let message = format!(
            "{step}: {user} {NOT_CERTIFIED} to act as an admin; nothing was changed. Ask a certified admin to do this, or \
             to make {user} one with `unibusctl user role {user} admin` and `unibusctl trust init`"
        );
        Err(Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified))
    }

    /// Returns the fingerprint of a user's key in the access log. Fails with `FORBIDDEN` unless the user is active there.
    pub(crate) async fn fetch_reported_fingerprint(&self, user: &Handle) -> Result<[u8; 32], Error> {
        let log = self.current_log().await?;
        let logged = log.user(user.as_str()).map(|logged| sha256(&logged.user_key));
        if let Some(key) = logged.filter(|key| self.certified_in(&log, user, *key).is_some()) {
            return Ok(key);
        }
        // The nodes' error for an unknown user says more than the log can.
        self.user(user).await?;
        if log.invitation(user.as_str()).is_some() {
            let message = format!(
                "{user} {INVITATION_PENDING} according to the access log, so the key that the nodes report is not \
                 trusted. If {user} has become a user in another way, an admin must run: unibusctl trust init"
            );
            return Err(Error::new(ErrorCode::Forbidden, message).because(Reason::InvitationPending));
        }
        let remedy = match logged {
            Some(_) => format!("If {user} should have access, an admin runs: unibusctl user reinstate {user}"),
            None => format!(
                "An admin of the cluster must confirm the key's fingerprint with {user}, and run: unibusctl trust init"
            ),
        };
        let message =
            format!("the key that the nodes report for {user} {NOT_CERTIFIED}, so nothing was signed. {remedy}");
        Err(self.not_certified_error(message).await)
    }

    /// Returns the fingerprint of the user's key that this client may put into a signed event. The key must be
    /// certified, or have been verified on this device.
    pub(crate) async fn fetch_signable_fingerprint(&self, user: &Handle) -> Result<[u8; 32], Error> {
        match &self.pins {
            Some(pins) => pins.key_of(user).await,
            None => self.fetch_reported_fingerprint(user).await,
        }
    }

    /// Returns the last replacement of the key of the user whom the nodes describe in `about`. It makes a call only if
    /// they report a key that this client has not read in the log.
    pub(crate) async fn find_key_replacement(&self, about: &User) -> Result<Option<ReplacedKey>, Error> {
        let old_change = || ReplacedKey::read(self.cluster_id(), about);
        if self.reads_backup_without_root().await? {
            return Ok(old_change());
        }
        let has_key = |log: &AccessLog| log.user(&about.handle).is_some_and(|logged| logged.user_key == about.user_key);
        let mut log = self.known_log().await?;
        if !has_key(&log) {
            log = self.current_log().await?;
        }
        // The log begins with the keys of its day, so the record of an earlier change only has to agree with it.
        Ok(log.replaced_key(&about.handle).cloned().or_else(|| old_change().filter(|_| has_key(&log))))
    }

    /// Creates the `FORBIDDEN` error for a key or a room that the access log does not cover, with `message` as its text.
    /// If the real cause is that the log has not begun, or was taken over, returns the error for that instead.
    pub(crate) async fn not_certified_error(&self, message: String) -> Error {
        if let Some(root) = self.known_root() {
            match self.known_log().await {
                Ok(log) if log.is_taken_over() => return other_root_error(root),
                Ok(log) if log.head().height == 0 => return self.no_log_error(root).await,
                _ => {}
            }
        }
        Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified)
    }

    /// Returns the refusal for a step that needs the access log, in a cluster whose log has not begun.
    pub(in crate::rpc) async fn no_log_error(&self, root: Root) -> Error {
        let advice = match self.cluster_root().await {
            Err(error) => return error,
            Ok(Some(found)) if found.fingerprint != root.0[..] => return other_root_error(root),
            Ok(Some(_)) => "whose access log has not begun. An admin of the cluster must run: unibusctl trust init",
            Ok(None) => {
                "which reports no root. If a restore has lost it, an admin must run `unibusctl trust init` with the \
                 root's bundle as --out; otherwise these credentials belong to another cluster"
            }
        };
        let message = format!("the root {root} of these credentials {NOT_CERTIFIED} in this cluster, {advice}");
        Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified)
    }
}

impl Client {
    /// Returns the SHA-256 of this client's user key.
    pub(crate) fn own_fingerprint(&self) -> [u8; 32] {
        sha256(self.identity().user_key.as_bytes())
    }

    pub(super) fn own_key_id(&self) -> KeyId {
        KeyId::of(&self.own_fingerprint())
    }

    /// Returns the newest end of a key that this client knows.
    pub(crate) fn end_of(&self, id: KeyId) -> Option<End> {
        self.core.ends.lock().keys().get(id)
    }

    /// Returns whether this client knows that a key is revoked or has ended for good, from any branch of the log.
    pub(crate) fn has_ended(&self, id: KeyId) -> bool {
        self.end_of(id).is_some_and(End::ends_access)
    }

    /// Returns a copy of the ends that this client knows.
    pub(crate) fn known_ends(&self) -> EndedKeys {
        self.core.ends.lock().keys().clone()
    }
}

/// Returns whether the entry that named the next root has revoked this key. An admin who takes the log over is its root
/// for one step, and stays an ordinary admin.
fn was_revoked_as_root(log: &AccessLog, fingerprint: [u8; 32]) -> bool {
    log.records().iter().filter_map(|record| AccessEntry::decode(&record.entry[..]).ok()).any(|entry| {
        let mut changes = entry.changes.iter().filter_map(|change| change.change.as_ref());
        changes.clone().any(|change| matches!(change, Change::Root(_)))
            && changes.any(|it| matches!(it, Change::User(it) if it.is_revoked && sha256(&it.user_key) == fingerprint))
    })
}
