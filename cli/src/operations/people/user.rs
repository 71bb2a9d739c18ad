//! Changes a user's cluster role, pins user keys, and formats users for display.

use std::sync::Arc;

use clap::ValueEnum;
use unibus_client::Client;
use unibus_client::e2e::ReplacedKey;
use unibus_host::files::PublicCard;
use unibus_proto::ended::KeyId;
use unibus_proto::id::{ClusterId, Handle};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{KeyChange, User, UserRole, UserStatus};
use unibus_trust::access::AccessLog;

use super::{root, with_confirmation_status};
use crate::base::exit::Result;
use crate::base::output::hex;
use crate::base::warning::{Warning, WarningCode};
use crate::operations::refusal::advise_cluster_admin;
use crate::operations::{Context, Summary};
use crate::session::{During, sealer};

/// A role in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RoleArg {
    /// May create rooms, and use the rooms of which they are a member
    Member,
    /// May do everything that `member` may, and also manage users and nodes
    Admin,
}

impl From<RoleArg> for UserRole {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Member => Self::Member,
            RoleArg::Admin => Self::Admin,
        }
    }
}

/// A user after a change of role.
pub struct RoleChanged {
    /// The user's record, with the new role.
    pub user: User,
    /// The nodes that have not confirmed the change.
    pub missing: Vec<String>,
    former_root_warning: Option<Warning>,
}

impl RoleChanged {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let user = &self.user;
        let summary =
            Summary::line(record(user)).hint(format!("{} is {} of the cluster", user.handle, role_name(user.role())));
        let summary = self.former_root_warning.iter().cloned().fold(summary, Summary::warn);
        with_confirmation_status(summary, &self.missing, "unibusctl user list")
    }
}

/// Changes a user's role in the cluster.
pub async fn set_role(cx: &Context, handle: &Handle, role: RoleArg) -> Result<RoleChanged> {
    let client = &cx.client;
    let role = UserRole::from(role);
    let changed = client.set_user_role(handle, role).await.during(format!("make user {handle} {}", role_name(role)));
    let answer = advise_cluster_admin(client, changed).await?;
    Ok(RoleChanged {
        user: answer.user.unwrap_or_default(),
        missing: answer.missing,
        former_root_warning: root::former_root_warning(client, handle).await,
    })
}

/// The handle, the role and the status of a user, separated by tabs.
pub fn record(user: &User) -> String {
    format!("{}\t{}\t{}", user.handle, role_name(user.role()), status_name(user.status()))
}

/// Makes this device remember (pin) the key that a user has just been given. A failure is only a warning, because the
/// cluster has the key by now.
pub async fn pin_key(cx: &Context, card: &PublicCard) -> Result<()> {
    pin_keys(cx, &[card]).await
}

/// Like [`pin_key`] for several users, with one write of the key store.
pub async fn pin_keys(cx: &Context, cards: &[&PublicCard]) -> Result<()> {
    let Err(error) = sealer(cx.client.clone())?.pin_keys(cards).await else { return Ok(()) };
    for PublicCard { handle: user, .. } in cards {
        cx.warn(WarningCode::NotSaved.with(format!(
            "the key of {user} was not pinned: {}\nonce that is repaired, run: unibusctl device verify ID {user}",
            error.message
        )));
    }
    Ok(())
}

/// The latest replacements of users' keys.
pub struct KeyChanges {
    cluster: ClusterId,
    log: Option<Arc<AccessLog>>,
}

impl KeyChanges {
    /// Reads the access log. Fails if the cluster has a root, but its log cannot be verified.
    pub async fn read(client: &Client) -> Result<Self> {
        const STEP: &str = "read the access log";
        let log = match client.find_root().await.during(STEP)? {
            Some(_) => Some(client.access_log().await.during(STEP)?),
            None => None,
        };
        Ok(Self { cluster: client.cluster_id(), log })
    }

    /// Like [`read`](Self::read), but goes on without a log that cannot be verified, so that users can still be shown.
    pub async fn for_display(client: &Client) -> Self {
        Self::read(client).await.unwrap_or_else(|_| Self { cluster: client.cluster_id(), log: None })
    }

    /// Returns the change that gave `user` their key, or `None` if it is their first key.
    pub fn of(&self, user: &User) -> Option<ReplacedKey> {
        let logged = self.log.as_ref().and_then(|log| log.replaced_key(&user.handle)).cloned();
        logged.or_else(|| ReplacedKey::read(self.cluster, user))
    }

    /// Returns whether `user` has or had the public key `key`. The caller must have matched the key's name to the user.
    pub fn has_had(&self, user: &User, key: &[u8]) -> bool {
        let fingerprint = sha256(key);
        let has_ended = self.log.as_ref().is_some_and(|log| log.has_ended(KeyId::of(&fingerprint)));
        user.user_key == key || has_ended || key_before_log(user) == Some(fingerprint)
    }
}

/// Returns the fingerprint of the key that the user's current one has replaced before the access log began, unverified.
pub fn key_before_log(user: &User) -> Option<[u8; 32]> {
    let change: KeyChange = user.key_change.as_ref()?.change.as_ref()?.decode_unverified().ok()?;
    change.previous_key_fingerprint[..].try_into().ok()
}

/// SHA-256 of a user's key, in hexadecimal.
pub fn fingerprint(user: &User) -> String {
    hex(&sha256(&user.user_key))
}

/// Returns the display name of a cluster role.
pub fn role_name(role: UserRole) -> &'static str {
    match role {
        UserRole::Unspecified => "none",
        UserRole::Member => "member",
        UserRole::Admin => "admin",
    }
}

/// Returns the display name of a user's status, such as `active` or `revoked`.
pub fn status_name(status: UserStatus) -> &'static str {
    match status {
        UserStatus::Unspecified => "unknown",
        UserStatus::Active => "active",
        UserStatus::Revoked => "revoked",
    }
}
