//! Sign-in: a challenge, the claims that the device signs over it, and this node's countersignature.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::MutexGuard;
use prost::Message as _;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::CLIENT_LEVEL;
use unibus_proto::id::{DeviceId, GroupId, Handle, NodeId};
use unibus_proto::limits::{CLOCK_SKEW_MAX, TOKEN_LIFETIME_MAX};
use unibus_proto::peer::{node_request::Request, node_response::Response};
use unibus_proto::reason::credentials::SIGN_IN;
use unibus_proto::signed::Document;
use unibus_proto::v1::{ChallengeResponse, DeviceBundle, SignInRequest, SignInResponse, Signed, Token, TokenClaims};
use unibus_raft_store::env::{Env, Rng, now};
use unibus_trust::verify_bundle;

use super::auth;
use super::challenges::{Challenges, Nonce};
use crate::service::{Failure, Outcome, Service, check};
use crate::shard::propose::to_peer_error_response;

/// Maximum time by which the start of a requested token may be ahead of this node's clock. It can be short, because the
/// client got this node's time with the challenge.
const TOKEN_START_AHEAD_MS_MAX: u64 = 5 * CLOCK_SKEW_MAX.as_millis() as u64;

/// Maximum number of sign-ins that this node forwards to other nodes at the same time. Their callers are not
/// authenticated yet, and the same links carry proposals.
pub(in crate::service) const FORWARDED_SIGN_INS_MAX: usize = 32;
/// Timeout for a sign-in that is forwarded to another node. A device's first sign-in waits for a log entry there.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry delay suggested to a client when too many sign-ins are being forwarded to other nodes.
const FORWARD_RETRY_DELAY: Duration = Duration::from_millis(200);

impl<E: Env> Service<E> {
    /// Issues a nonce to sign, good for one sign-in within a minute.
    pub fn challenge(&self) -> Outcome<ChallengeResponse> {
        self.challenge_for(None)
    }

    /// Like [`challenge`](Self::challenge), but counts the nonce towards the limit of the client's source address.
    pub fn challenge_for(&self, source: Option<IpAddr>) -> Outcome<ChallengeResponse> {
        self.check_running()?;
        let mut nonce = Nonce::default();
        self.inner.parts.env.rng().fill(&mut nonce);
        self.lock_challenges().issue(now::<E>(), nonce, source);
        Ok(ChallengeResponse {
            nonce: Bytes::copy_from_slice(&nonce),
            cluster_id: self.inner.parts.identity.cluster.to_bytes(),
            node_id: self.node().0,
            now_ms: self.now_ms(),
            token_lifetime_ms_max: TOKEN_LIFETIME_MAX.as_millis() as u64,
        })
    }

    /// Verifies a device's signed claims, which contain a challenge's nonce, and returns a token. The request is
    /// forwarded to the node that issued the nonce, so that the nonce is used only once; behind a load balancer, that
    /// is often another node. The nonce is consumed even if the sign-in fails.
    pub async fn sign_in(&self, request: SignInRequest) -> Outcome<SignInResponse> {
        self.check_open().await?;
        let signed_in = match self.challenge_issuer(&request) {
            Some(giver) => self.forward_sign_in(giver, request).await,
            None => self.sign_in_locally(request).await,
        };
        match &signed_in {
            // The first sign-in of a device starts like this.
            Err(failure) if failure.code == ErrorCode::DeviceNotFound => {}
            outcome => self.counters().signed_in(outcome.is_ok()),
        }
        signed_in
    }

    /// Returns the other node that issued the challenge which a sign-in request answers; `None` if the request names
    /// this node or an unknown one.
    fn challenge_issuer(&self, request: &SignInRequest) -> Option<NodeId> {
        let claims: TokenClaims = request.claims.as_ref()?.decode_unverified().ok()?;
        let giver = NodeId(claims.node_id);
        (giver != self.node() && self.shards().peers().link(giver).is_some()).then_some(giver)
    }

    async fn forward_sign_in(&self, giver: NodeId, request: SignInRequest) -> Outcome<SignInResponse> {
        self.check_running()?;
        let name = self.shards().name_of(giver);
        let _permit = self.inner.forwarded_sign_in_permits.try_acquire().map_err(|_| {
            let message = format!(
                "sign-in: this node must forward the sign-in to {name}, which issued the challenge, but \
                 {FORWARDED_SIGN_INS_MAX} sign-ins are already waiting for other nodes, which is the limit; try again, \
                 or sign in directly at {name}"
            );
            Failure::new(ErrorCode::Overloaded, message).after(FORWARD_RETRY_DELAY)
        })?;
        let link = self.shards().peers().link(giver).ok_or_else(|| {
            Failure::unauthenticated(format!(
                "sign-in: {name} issued the challenge, but is no longer a member of the cluster; ask for a new \
                 challenge, and sign in again"
            ))
        })?;
        match link.request::<E>(Request::SignIn(request), FORWARD_TIMEOUT).await {
            Ok(Response::SignedIn(signed_in)) => Ok(signed_in),
            Ok(Response::Error(error)) => {
                Err(Failure::new(error.code.parse().unwrap_or(ErrorCode::Internal), error.message))
            }
            Ok(_) => Err(Failure::unauthenticated(format!(
                "sign-in: {name} issued the challenge, so this node forwarded the sign-in there, but got a response \
                 of an unexpected type; ask for a new challenge, and sign in again"
            ))),
            Err(error) => Err(Failure::unauthenticated(format!(
                "sign-in: {name} issued the challenge, but this node could not forward the sign-in there ({error}); \
                 ask for a new challenge, and sign in again"
            ))),
        }
    }

    /// Handles a sign-in that another node has forwarded, because this node issued its challenge.
    pub(in crate::service) async fn serve_sign_in(&self, request: SignInRequest) -> Response {
        let signed_in = async {
            self.check_open().await?;
            self.sign_in_locally(request).await
        };
        signed_in.await.map_or_else(|failure| to_peer_error_response(&failure), Response::SignedIn)
    }

    async fn sign_in_locally(&self, request: SignInRequest) -> Outcome<SignInResponse> {
        self.check_running()?;
        let signed = check::require_signed("claims", &request.claims)?;
        let claims: TokenClaims = signed.decode_unverified()?;
        if !self.lock_challenges().take(now::<E>(), &claims.nonce) {
            return Err(Failure::unauthenticated(format!(
                "sign-in: the nonce is unknown, used or expired at {}; each sign-in needs a fresh nonce, so ask \
                 for a new challenge and sign in with the nonce that it contains",
                self.shards().name_of(self.node())
            )));
        }
        let (user, device) = self.validate_token_claims(&claims)?;
        self.check_user_may_sign_in(&user).await?;
        if self.has_device_ended(&user, device) {
            return Err(self.inactive_device_failure(&user, device));
        }
        if request.device_list.is_some() && self.device_bundle(&user, device).is_err() {
            self.verify_first_device_list(&user, device, signed, &request)?;
            self.store_first_device_list(&user, &request).await?;
        }
        let bundle = self.find_device_bundle(&user, device).await?;
        let signed_in = self.countersign_token(signed, &bundle).await?;
        Ok(signed_in)
    }

    fn validate_token_claims(&self, claims: &TokenClaims) -> Outcome<(Handle, DeviceId)> {
        let named = auth::claimed_user_and_device(claims)?;
        if claims.node_id != self.node().0 {
            let (found, own) = (claims.node_id, self.node());
            return Err(Failure::unauthenticated(format!(
                "claims: found node {found} in the node_id of the sign-in claims, expected {own}, the node that \
                 issued the challenge; copy node_id from the challenge"
            )));
        }
        check_token_lifetime(claims.issued_ms, claims.expires_ms)?;
        let now_ms = self.now_ms();
        if claims.issued_ms > now_ms + TOKEN_START_AHEAD_MS_MAX || claims.expires_ms <= now_ms {
            return Err(Failure::unauthenticated(format!(
                "claims: the requested token would be valid from {} to {}, but this node's clock shows {now_ms} (all \
                 in Unix milliseconds); if your clock is wrong, compute issued_ms and expires_ms from the now_ms \
                 field of the sign-in challenge",
                claims.issued_ms, claims.expires_ms
            )));
        }
        Ok(named)
    }

    async fn check_user_may_sign_in(&self, user: &Handle) -> Outcome<()> {
        if self.require_active_user_locally(user).is_err() {
            self.shards().barrier(GroupId::META).await?;
            // A cluster that forms from a bundle becomes ready only with its first admin, who may be this user.
            let is_ready = self.inner.parts.vitals.not_ready().is_empty();
            if !is_ready && self.shards().meta().view(|machine| machine.users(None, 1).is_empty()) {
                let message = "sign-in: the cluster is still forming, and has no user yet; try again. If this lasts, \
                               `unibus-node probe readyz` on a node says what it waits for";
                return Err(Failure::new(ErrorCode::NoLeader, message));
            }
        }
        self.require_active_user_locally(user).map(drop).map_err(during_sign_in)
    }

    /// Checks that a sign-in which brings a user's first device list is signed with the key of the device that signs
    /// in.
    ///
    /// Storing the list costs a log entry, which only the holder of that key may cause. Device lists and their signed
    /// keys are public, so presenting them proves nothing.
    fn verify_first_device_list(
        &self,
        user: &Handle,
        device: DeviceId,
        claims: &Signed,
        request: &SignInRequest,
    ) -> Outcome<()> {
        let (cluster, user_key) = (self.inner.parts.identity.cluster, self.require_local_user(user)?.user_key);
        let found = request.bundles.iter().find_map(|bundle| {
            let named: DeviceBundle = bundle.decode_unverified().ok()?;
            (named.device_id == device.0[..]).then_some(bundle)
        });
        let bundle = found.ok_or_else(|| {
            Failure::invalid(format!(
                "bundles: the sign-in request contains no bundle (signed public keys) for device {device}, which is \
                 signing in; send that device's bundle together with the device list"
            ))
        })?;
        let key = verify_bundle(cluster, bundle, user, &user_key)?.bundle.ed25519_key;
        let proved = claims.verify::<TokenClaims>(cluster, &[&key]).map(drop);
        proved.map_err(|error| Failure::unauthenticated(format!("sign-in: {error}; sign with the device's key")))
    }

    async fn store_first_device_list(&self, user: &Handle, request: &SignInRequest) -> Outcome<()> {
        let list = check::require_signed("device_list", &request.device_list)?;
        self.store_device_list(user, list, &request.bundles).await.map(drop)
    }

    async fn find_device_bundle(&self, user: &Handle, device: DeviceId) -> Outcome<DeviceBundle> {
        let bundle = match self.device_bundle(user, device) {
            Ok(bundle) => bundle,
            Err(_) => {
                self.shards().barrier(self.shards().of_user(user)).await?;
                self.device_bundle(user, device).map_err(|_| self.inactive_device_failure(user, device))?
            }
        };
        Ok(bundle.decode_unverified()?)
    }

    async fn countersign_token(&self, claims: &Signed, bundle: &DeviceBundle) -> Outcome<SignInResponse> {
        self.check_device_expiry(bundle).map_err(during_sign_in)?;
        let parts = &self.inner.parts;
        claims
            .verify::<TokenClaims>(parts.identity.cluster, &[&bundle.ed25519_key])
            .map_err(|error| Failure::unauthenticated(format!("sign-in: {error}; sign with the device's key")))?;
        // Only the verified signature is kept: a token contains nothing unchecked.
        let own = |signature: &unibus_proto::v1::Signature| signature.public_key == bundle.ed25519_key;
        let signatures = claims.signatures.iter().find(|signature| own(signature)).cloned().into_iter().collect();
        let mut claims = Signed { r#type: TokenClaims::TYPE.into(), payload: claims.payload.clone(), signatures };
        claims.add_signature::<TokenClaims>(parts.identity.cluster, &self.sign_key().await?);
        self.wait_for_imminent_raise().await;
        Ok(SignInResponse {
            token: Some(Token { claims: Some(claims) }),
            topology: self.topology().encode_to_vec().into(),
            feature_level: self.shards().served_level(),
            oldest_client_level: CLIENT_LEVEL,
            history: self.shards().group(GroupId::META)?.view(|machine| machine.restored_ms()),
        })
    }

    fn lock_challenges(&self) -> MutexGuard<'_, Challenges<E>> {
        self.inner.challenges.lock()
    }
}

/// Names the sign-in as the step that has failed.
fn during_sign_in(failure: Failure) -> Failure {
    Failure { message: format!("{SIGN_IN} {}", failure.message), ..failure }
}

/// Checks that a token expires after it was issued, and that its lifetime does not exceed the maximum.
pub(in crate::service) fn check_token_lifetime(issued_ms: u64, expires_ms: u64) -> Outcome<()> {
    let longest = TOKEN_LIFETIME_MAX.as_millis() as u64;
    match expires_ms.checked_sub(issued_ms) {
        Some(1..) if expires_ms - issued_ms <= longest => Ok(()),
        _ => Err(Failure::unauthenticated(format!(
            "claims: found a token valid from {issued_ms} to {expires_ms} (Unix milliseconds), expected a lifetime \
             of 1 to {longest} ms; set expires_ms within that range after issued_ms"
        ))),
    }
}
