//! Authentication of callers. A token's signatures are verified once; its period, its user and device, and the key that
//! has countersigned it are checked against the replicated state at each call.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use unibus_proto::id::{DeviceId, GroupId, Handle, NodeId};
use unibus_proto::limits::TOKEN_LIFETIME_MAX;
use unibus_proto::reason::credentials::user_revoked;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{DeviceBundle, Signed, Token, TokenClaims, User, UserRole, UserStatus, WhoAmIResponse};
use unibus_raft_store::env::Env;

use crate::service::{Failure, Outcome, Service};

/// Maximum number of verified tokens in the cache. It exceeds the number of connections.
const CACHED_TOKENS_MAX: usize = 10_000;
/// Maximum size of an encoded token in bytes. Real tokens have about 350.
const TOKEN_BYTES_MAX: usize = 4 << 10;
/// Maximum time, in milliseconds, by which the clock of the node that issued a sign-in token may be ahead of this
/// node's time.
///
/// Nodes that reach a majority correct their time to within two seconds of each other. If a token exceeds this limit,
/// this node refuses it, and the client signs in again here.
const ISSUER_CLOCK_AHEAD_MS_MAX: u64 = 30_000;

/// The authenticated caller of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A user who signed in with one of their devices.
    User {
        /// The user's handle.
        handle: Handle,
        /// The device that signed the token.
        device: DeviceId,
        /// The user's cluster role when the token was last checked.
        role: UserRole,
        /// The token's expiry, in milliseconds since the Unix epoch.
        expires_ms: u64,
        /// The level that the client stated in its token; 0 if it stated none.
        client_level: u32,
    },
    /// A caller on the node's Unix socket. It manages users, and is not a member of any room.
    Local,
}

impl Caller {
    /// Returns the caller's user and device. Fails for a caller on the local Unix socket, which has neither.
    pub fn user(&self) -> Outcome<(&Handle, DeviceId)> {
        match self {
            Self::User { handle, device, .. } => Ok((handle, *device)),
            Self::Local => Err(Failure::forbidden(
                "this request needs a signed-in user, but it came through the node's local Unix socket, where \
                 callers do not sign in; connect to the client port and sign in there",
            )),
        }
    }

    /// The token's expiry, in milliseconds since the Unix epoch; 0 if there is no token.
    pub fn expires_ms(&self) -> u64 {
        match self {
            Self::User { expires_ms, .. } => *expires_ms,
            Self::Local => 0,
        }
    }

    /// Returns the level that the caller's client stated in its token; 0 if there is no token.
    pub fn client_level(&self) -> u32 {
        match self {
            Self::User { client_level, .. } => *client_level,
            Self::Local => 0,
        }
    }

    /// Returns the caller's name for the audit log and log messages: the user's handle, or "local".
    pub fn actor(&self) -> String {
        match self {
            Self::User { handle, .. } => handle.to_string(),
            Self::Local => "local".into(),
        }
    }
}

/// The contents of a verified token.
#[derive(Clone, Debug)]
struct VerifiedToken {
    user: Handle,
    device: DeviceId,
    expires_ms: u64,
    client_level: u32,
    /// The node that countersigned the token.
    issuer: NodeId,
    issuer_key: Bytes,
}

/// Tokens whose two signatures were verified, by hash. The oldest is evicted first.
#[derive(Default)]
pub(in crate::service) struct TokenCache {
    verified: BTreeMap<[u8; 32], Arc<VerifiedToken>>,
    insertion_order: VecDeque<[u8; 32]>,
}

impl TokenCache {
    fn insert(&mut self, hash: [u8; 32], token: Arc<VerifiedToken>) {
        if self.verified.insert(hash, token).is_none() {
            self.insertion_order.push_back(hash);
        }
        if self.insertion_order.len() > CACHED_TOKENS_MAX
            && let Some(oldest) = self.insertion_order.pop_front()
        {
            self.verified.remove(&oldest);
        }
    }
}

impl<E: Env> Service<E> {
    /// Returns the caller that an encoded token names, if the token is valid now.
    pub async fn authenticate(&self, token: &[u8]) -> Outcome<Caller> {
        self.check_running()?;
        let hash = sha256(token);
        let known = self.lock_token_cache().verified.get(&hash).cloned();
        let signed_in = match known.filter(|known| self.sign_key_of(known.issuer).as_ref() == Some(&known.issuer_key)) {
            Some(signed_in) => signed_in,
            None => {
                let verified = Arc::new(self.verify_token(token).await?);
                self.lock_token_cache().insert(hash, Arc::clone(&verified));
                verified
            }
        };
        self.check_token_expiry(signed_in.expires_ms, self.now_ms())?;
        let role = self.require_active_device(&signed_in.user, signed_in.device).await?;
        let VerifiedToken { device, expires_ms, client_level, .. } = *signed_in;
        Ok(Caller::User { handle: signed_in.user.clone(), device, role, expires_ms, client_level })
    }

    /// Checks that a caller's sign-in is still valid, for operations on open streams.
    pub async fn reauthenticate(&self, caller: &Caller) -> Outcome<()> {
        self.check_running()?;
        if let Caller::User { expires_ms, .. } = caller {
            self.check_token_expiry(*expires_ms, self.now_ms())?;
        }
        self.reauthenticate_stream(caller).await
    }

    /// Authenticates a new token for an open stream, and returns the updated caller. Fails unless the token belongs to
    /// the same user and device as `caller`.
    pub async fn renewed(&self, caller: &Caller, token: &[u8]) -> Outcome<Caller> {
        let renewed = self.authenticate(token).await?;
        let (user, device) = caller.user()?;
        let found = renewed.user()?;
        if found != (user, device) {
            let message = format!(
                "token: the new token belongs to device {} of user {}, but this stream was opened by device {device} \
                 of user {user}; renew the stream with a token of the device that opened it",
                found.1, found.0
            );
            return Err(Failure::unauthenticated(message));
        }
        Ok(renewed)
    }

    /// Checks that the user and device of an open stream or a waiting call could still sign in.
    ///
    /// The token is not checked. A subscriber cannot send a new one, and would miss ephemeral messages if it had to
    /// subscribe again.
    pub(in crate::service) async fn reauthenticate_stream(&self, caller: &Caller) -> Outcome<()> {
        self.check_running()?;
        let Caller::User { handle, device, .. } = caller else { return Ok(()) };
        self.require_active_device(handle, *device).await.map(drop)
    }

    /// Returns the time at which the caller's device expires, in Unix milliseconds; 0 if it never does. No log entry
    /// marks that moment, so a stream that relies on an earlier check must watch for it.
    pub(in crate::service) fn device_expires_ms(&self, caller: &Caller) -> u64 {
        let Caller::User { handle, device, .. } = caller else { return 0 };
        let bundle = self.device_bundle(handle, *device).ok();
        bundle.and_then(|signed| signed.decode_unverified::<DeviceBundle>().ok()).map_or(0, |it| it.expires_ms)
    }

    /// Returns whether the expiry of a device has passed. 0 stands for a device that never expires.
    pub(in crate::service) fn has_device_expired(&self, expires_ms: u64) -> bool {
        expires_ms != 0 && self.now_ms() >= expires_ms
    }

    /// Refuses a device that has expired. A node that has heard no other clock yet asks for a retry instead, because
    /// its own clock may be wrong.
    pub(super) fn check_device_expiry(&self, bundle: &DeviceBundle) -> Outcome<()> {
        if !self.has_device_expired(bundle.expires_ms) {
            return Ok(());
        }
        let ago_ms = self.shards().checked_time_ms()?.saturating_sub(bundle.expires_ms);
        Err(Failure::unauthenticated(format!(
            "the device has expired ({ago_ms} ms ago by the nodes' clocks); use another device"
        )))
    }

    /// Returns the caller's user, device, role and token expiry.
    pub fn who_am_i(&self, caller: &Caller) -> Outcome<WhoAmIResponse> {
        let node_id = self.node().0;
        Ok(match caller {
            Caller::User { handle, device, role, expires_ms, .. } => WhoAmIResponse {
                user: handle.to_string(),
                device_id: device.to_bytes(),
                role: if *role == UserRole::Admin { "admin" } else { "member" }.into(),
                expires_ms: *expires_ms,
                node_id,
            },
            Caller::Local => {
                WhoAmIResponse { user: "local".into(), role: "admin".into(), node_id, ..Default::default() }
            }
        })
    }

    /// Returns a user's cluster role, and fails unless the user and `device` are both active and the device has not
    /// expired. Before it fails, it checks again after a read barrier, because the local replicas may be behind.
    pub(in crate::service) async fn require_active_device(&self, user: &Handle, device: DeviceId) -> Outcome<UserRole> {
        if let Ok(role) = self.require_active_device_locally(user, device) {
            return Ok(role);
        }
        let shards = self.shards();
        shards.barriers([GroupId::META, shards.of_user(user)]).await?;
        self.require_active_device_locally(user, device)
    }

    /// Like [`require_active_device`](Self::require_active_device), but reads only this node's replicas.
    pub(in crate::service) fn require_active_device_locally(
        &self,
        user: &Handle,
        device: DeviceId,
    ) -> Outcome<UserRole> {
        let row = self.require_active_user_locally(user)?;
        let bundle: DeviceBundle = self.device_bundle(user, device)?.decode_unverified()?;
        // The replica of the user's shard may not know a new key yet.
        if bundle.user_key_fingerprint != sha256(&row.user_key)[..] {
            return Err(unlisted_device(user, device));
        }
        self.check_device_expiry(&bundle)?;
        Ok(row.role())
    }

    /// Returns a user from this node's replica, and fails unless the user is active.
    pub(super) fn require_active_user_locally(&self, user: &Handle) -> Outcome<User> {
        let row = self.shards().meta().view(|machine| machine.user(user));
        let row =
            row.ok_or_else(|| Failure::unauthenticated(format!("user {user} is unknown; ask an admin to add it")))?;
        if row.status() != UserStatus::Active {
            return Err(Failure::forbidden(format!("{}; an admin can reinstate it", user_revoked(user))));
        }
        Ok(row)
    }

    /// Returns the signed public keys of an active device, from the local replica. Fails if the device is not on the
    /// user's list, or if the access log has ended it.
    pub(in crate::service) fn device_bundle(&self, user: &Handle, device: DeviceId) -> Outcome<Signed> {
        let shard = self.shards().group(self.shards().of_user(user))?;
        let bundle = shard.view(|machine| machine.device(user, device));
        bundle.filter(|_| !self.has_device_ended(user, device)).ok_or_else(|| unlisted_device(user, device))
    }

    /// Returns whether the access log or an opening has ended a device, whatever its user's list says.
    pub(in crate::service) fn has_device_ended(&self, user: &Handle, device: DeviceId) -> bool {
        self.shards().meta().view(|machine| machine.has_device_ended(user, device))
    }

    async fn verify_token(&self, token: &[u8]) -> Outcome<VerifiedToken> {
        if token.len() > TOKEN_BYTES_MAX {
            let found = token.len();
            return Err(Failure::unauthenticated(format!(
                "token: found {found} bytes, but a sign-in token has at most {TOKEN_BYTES_MAX} bytes; sign in again, \
                 and send the token unchanged"
            )));
        }
        let claims = Token::decode(token).ok().and_then(|token| token.claims);
        let claims = claims.ok_or_else(|| Failure::unauthenticated("token: cannot be decoded; sign in"))?;
        match self.verify_claims(&claims) {
            Err(_) => {
                let user = parse_unverified_user(&claims)?;
                let groups = [GroupId::META, self.shards().of_user(&user)];
                self.shards().barriers(groups).await?;
                self.verify_claims(&claims)
            }
            verified => verified,
        }
    }

    /// Verifies the device's and the node's signature against this node's replicas.
    fn verify_claims(&self, signed: &Signed) -> Outcome<VerifiedToken> {
        let claims: TokenClaims =
            signed.decode_unverified().map_err(|error| Failure::unauthenticated(format!("token: {error}")))?;
        let (user, device) = claimed_user_and_device(&claims)?;
        let bundle: DeviceBundle = self.device_bundle(&user, device)?.decode_unverified()?;
        let issuer = NodeId(claims.node_id);
        let issuer_key = self.sign_key_of(issuer).ok_or_else(|| {
            Failure::unauthenticated(format!("token: node {} is unknown; sign in again", claims.node_id))
        })?;
        let cluster = self.inner.parts.identity.cluster;
        signed
            .verify::<TokenClaims>(cluster, &[&bundle.ed25519_key, &issuer_key])
            .map_err(|error| Failure::unauthenticated(format!("token of user {user}: {error}; sign in again")))?;
        // The bound holds even if a node has countersigned a longer lifetime.
        super::sign_in::check_token_lifetime(claims.issued_ms, claims.expires_ms)?;
        let expires_ms = claims.expires_ms;
        Ok(VerifiedToken { user, device, expires_ms, client_level: claims.client_level, issuer, issuer_key })
    }

    /// Checks that a token has not expired, and that its expiry is not further away than the maximum lifetime of a
    /// token.
    ///
    /// A device takes the token's period from the clock of the issuing node. Without the second check, a token from a
    /// node whose clock was ahead would stay valid for too long.
    fn check_token_expiry(&self, expires_ms: u64, now_ms: u64) -> Outcome<()> {
        if now_ms >= expires_ms {
            let ago_ms = now_ms - expires_ms;
            let message = format!("token expired {ago_ms} ms ago by this node's clock; sign in again");
            return Err(Failure::unauthenticated(message));
        }
        let lifetime_ms = TOKEN_LIFETIME_MAX.as_millis() as u64;
        let starts_ms = expires_ms.saturating_sub(lifetime_ms + ISSUER_CLOCK_AHEAD_MS_MAX);
        // Only a token that seems early costs a look at the other nodes' clocks.
        if starts_ms > now_ms && starts_ms > self.shards().time_upper_bound_ms() {
            let left_ms = expires_ms - now_ms;
            return Err(Failure::unauthenticated(format!(
                "token is not valid yet: it ends in {left_ms} ms by this node's clock, expected at most {lifetime_ms} ms; \
                 sign in again"
            )));
        }
        Ok(())
    }

    /// The key with which a node countersigns tokens; `None` if the node is unknown or removed.
    fn sign_key_of(&self, node: NodeId) -> Option<Bytes> {
        self.shards().meta().view(|machine| machine.node(node)).map(|node| node.sign_key)
    }

    fn lock_token_cache(&self) -> parking_lot::MutexGuard<'_, TokenCache> {
        self.inner.tokens.lock()
    }
}

fn unlisted_device(user: &Handle, device: DeviceId) -> Failure {
    Failure::unauthenticated(format!(
        "device {device} is not, or is no longer, on the device list of user {user}; sign in again"
    ))
}

/// Parses the user and the device that a sign-in token's claims name.
pub(in crate::service) fn claimed_user_and_device(claims: &TokenClaims) -> Outcome<(Handle, DeviceId)> {
    let malformed = |error| Failure::unauthenticated(format!("token: {error}"));
    Ok((claims.user.parse().map_err(malformed)?, DeviceId::from_bytes(&claims.device_id).map_err(malformed)?))
}

fn parse_unverified_user(claims: &Signed) -> Outcome<Handle> {
    let claims = claims.decode_unverified().map_err(|error| Failure::unauthenticated(format!("token: {error}")))?;
    claimed_user_and_device(&claims).map(|(user, _)| user)
}
