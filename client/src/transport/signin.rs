//! Signing in: the device signs a challenge and gets a token that every node accepts. One sign-in is in flight at a
//! time; tokens are renewed before they expire, and when a node refuses one. While a node is silent the next one is
//! asked as well, and the first answer counts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use prost::Message as _;
use tonic::metadata::{Ascii, MetadataValue};
use unibus_proto::feature::{BASE_LEVEL, FEATURE_LEVEL};
use unibus_proto::id::ClusterId;
use unibus_proto::limits::TOKEN_LIFETIME_MAX;
use unibus_proto::signed::Document;
use unibus_proto::v1::auth_service_client::AuthServiceClient;
use unibus_proto::v1::{
    ChallengeRequest, ChallengeResponse, GetTopologyResponse, SignInRequest, SignInResponse, Signed, Token, TokenClaims,
};
use unibus_proto::version::VERSION;

use crate::transport::core::{Core, silent_node_error};
use crate::transport::link::CallWatchdog;
use crate::transport::nodes::Node;
use crate::transport::platform::Channel;
use crate::{ClientEvent, Error, ErrorCode};

/// The scheme of the `authorization` metadata.
const AUTHORIZATION_SCHEME: &str = "Unibus";

/// A sign-in is also tried at another node after this much silence, so that a hanging node costs no more than this. No
/// round-trip time is known at the first contact, so this also happens for a node more than 100 ms away (TCP, TLS and
/// one call).
const SIGN_IN_HEDGE_DELAY: Duration = Duration::from_millis(300);

/// The client assumes that a node's clock was corrected if the timestamps of two consecutive sign-in challenges differ
/// by more than this many milliseconds.
const CLOCK_JUMP_THRESHOLD_MS: u64 = 2_000;

/// The sign-in token that a call sends as its `authorization` metadata.
#[derive(Clone)]
pub(crate) struct Authorization {
    pub value: MetadataValue<Ascii>,
    /// The number of the sign-in that produced this token. It ensures that a refusal discards only this token, and not
    /// a newer one.
    pub generation: u64,
    /// The monotonic time from which the client tries to renew the token.
    pub renew_at: Duration,
}

impl Authorization {
    /// Returns a placeholder for a call without a token. Its generation is 0, which no real token has.
    pub fn none() -> Self {
        Self { value: MetadataValue::from_static(""), generation: 0, renew_at: Duration::ZERO }
    }
}

#[derive(Clone)]
struct CurrentToken {
    authorization: Authorization,
    ends_at: Duration,
}

/// The result of a successful sign-in.
struct SignInResult {
    issuer: Node,
    value: MetadataValue<Ascii>,
    lifetime: Duration,
    /// The cluster's topology; `None` from a backup, which has no nodes.
    topology: Option<GetTopologyResponse>,
}

/// Holds the number of sign-ins so far and the current token. Its lock lets only one sign-in run at a time.
#[derive(Default)]
pub(crate) struct TokenCache {
    current: tokio::sync::Mutex<(u64, Option<CurrentToken>)>,
    /// True if the client only watches and operates the nodes, which must also work in the middle of their upgrade.
    pub is_for_operator: AtomicBool,
}

impl Core {
    /// Returns the current token. Signs in at `node` first if there is no token, or if the token is about to expire.
    pub fn authorization<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Result<Authorization, Error>> {
        Box::pin(self.current_token_or_sign_in(node))
    }

    async fn current_token_or_sign_in(&self, node: &Node) -> Result<Authorization, Error> {
        let mut slot = self.tokens.current.lock().await;
        let now = self.platform.now();
        let held = slot.1.clone().filter(|current| now < current.ends_at);
        if let Some(current) = held.as_ref().filter(|current| now < current.authorization.renew_at) {
            return Ok(current.authorization.clone());
        }
        match (self.sign_in_hedged(node).await, held) {
            (Ok(SignInResult { issuer, value, lifetime, topology }), _) => {
                slot.0 += 1;
                let authorization = Authorization { value, generation: slot.0, renew_at: now + lifetime * 3 / 4 };
                slot.1 = Some(CurrentToken { authorization: authorization.clone(), ends_at: now + lifetime });
                self.spawn_address_refresh(slot.0);
                self.nodes().note_round_trip(&issuer.link);
                topology.iter().for_each(|topology| self.nodes().apply_topology(topology));
                self.events.emit(ClientEvent::SignedIn { node: issuer.address.to_string() });
                // The call would also wait for a node that was too slow here.
                if issuer.address == node.address {
                    Ok(authorization)
                } else {
                    Err(silent_node_error(node, "the sign-in"))
                }
            }
            // A failed renewal does no harm while the token is valid.
            (Err(error), Some(current)) if error.is_transient() => Ok(current.authorization),
            // The call itself was not sent yet, so its outcome is certain.
            (Err(error), _) if error.code == ErrorCode::OutcomeUnknown => {
                Err(Error::unreachable(&node.label.to_string(), &format_args!("sign-in: {}", error.message)))
            }
            (Err(error), _) => Err(error),
        }
    }

    /// Signs in at `node`. While no node answers, also tries the other nodes, unless the client is restricted to one.
    async fn sign_in_hedged(&self, node: &Node) -> Result<SignInResult, Error> {
        let ask = |issuer: Node, watch: CallWatchdog| -> BoxFuture<'_, _> {
            Box::pin(async move {
                let signing_in = Box::pin(self.sign_in(&issuer, &watch));
                let signed_in = watch.until_silent(&self.platform, self.silence_limit(&issuer.link), signing_in).await;
                signed_in.unwrap_or_else(|| Err(silent_node_error(&issuer, "the sign-in"))).map_err(|error| (0, error))
            })
        };
        let may_hedge = self.config.pin.is_none();
        self.send_hedged(node.clone(), SIGN_IN_HEDGE_DELAY, may_hedge, "the sign-in", ask)
            .await
            .1
            .map_err(|(_, error)| error)
    }

    /// Returns the current token without signing in. Waits for a sign-in that is already in progress.
    pub async fn held_token(&self) -> Option<Authorization> {
        self.tokens.current.lock().await.1.as_ref().map(|current| current.authorization.clone())
    }

    /// Returns the number of the sign-in that produced the newest token, even if a node has refused that token since.
    pub(super) async fn token_generation(&self) -> u64 {
        self.tokens.current.lock().await.0
    }

    /// Discards the cached token after a node has refused it, unless a later sign-in than number `generation` has
    /// already replaced it.
    pub async fn forget_token(&self, generation: u64) {
        let mut slot = self.tokens.current.lock().await;
        slot.1.take_if(|current| current.authorization.generation == generation);
    }

    async fn sign_in(&self, node: &Node, watch: &CallWatchdog) -> Result<SignInResult, Error> {
        let mut auth = AuthServiceClient::new(watch.channel());
        let challenge = self.request_challenge(&mut auth).await?;
        let mut request = SignInRequest { claims: Some(self.sign_claims(&challenge)?), ..SignInRequest::default() };
        let mut answer = auth.sign_in(request.clone()).await.map_err(Error::from);
        if answer.as_ref().is_err_and(|error| error.code == ErrorCode::Unauthenticated) {
            // A node that has just started, or whose clock was set, may have learnt the time since the challenge.
            let newer = self.request_challenge(&mut auth).await?;
            if newer.now_ms.abs_diff(challenge.now_ms) > CLOCK_JUMP_THRESHOLD_MS {
                request.claims = Some(self.sign_claims(&newer)?);
                answer = auth.sign_in(request.clone()).await.map_err(Error::from);
            }
        }
        let first_list = self.identity.device_list(self.check_cluster_id(&challenge)?);
        if let (Err(error), Some((list, bundles))) = (&answer, first_list)
            && error.code == ErrorCode::DeviceNotFound
        {
            let challenge = self.request_challenge(&mut auth).await?;
            request = SignInRequest { claims: Some(self.sign_claims(&challenge)?), device_list: Some(list), bundles };
            answer = auth.sign_in(request).await.map_err(|status| Error::from(status).of_unlisted_device());
        }
        let SignInResponse { token, topology, feature_level, history, .. } = answer?.into_inner();
        if self.history.swap(history, Ordering::Relaxed) != history {
            self.restores.emit(history);
        }
        let is_for_operator = self.tokens.is_for_operator.load(Ordering::Relaxed);
        check_feature_level(feature_level, if is_for_operator { BASE_LEVEL } else { FEATURE_LEVEL })?;
        let topology = GetTopologyResponse::decode(topology).ok().filter(|topology| !topology.nodes.is_empty());
        let token = token.unwrap_or_default();
        let lifetime = token_lifetime(&token)?;
        let text = format!("{AUTHORIZATION_SCHEME} {}", STANDARD.encode(token.encode_to_vec()));
        Ok(SignInResult { issuer: node.clone(), value: text.parse().expect("base64 is ASCII"), lifetime, topology })
    }

    async fn request_challenge(&self, auth: &mut AuthServiceClient<Channel>) -> Result<ChallengeResponse, Error> {
        let challenge = auth.challenge(ChallengeRequest {}).await?.into_inner();
        self.note_cluster_ms(challenge.now_ms);
        Ok(challenge)
    }

    /// Returns the cluster id in a challenge. Fails if it differs from the configured id, or from the first one that
    /// this client saw.
    pub fn check_cluster_id(&self, challenge: &ChallengeResponse) -> Result<ClusterId, Error> {
        let invalid = |error| Error::new(ErrorCode::Invalid, format!("challenge: {error}"));
        let found = ClusterId::from_bytes(&challenge.cluster_id).map_err(invalid)?;
        let expected = *self.cluster.get_or_init(|| found);
        if found == expected {
            return Ok(found);
        }
        let message = format!("sign-in: the node belongs to cluster {found}, expected {expected}; check the addresses");
        Err(Error::new(ErrorCode::Invalid, message))
    }

    fn sign_claims(&self, challenge: &ChallengeResponse) -> Result<Signed, Error> {
        let lifetime_ms = challenge.token_lifetime_ms_max.min(TOKEN_LIFETIME_MAX.as_millis() as u64);
        let claims = TokenClaims {
            user: self.identity.handle.as_str().into(),
            device_id: self.identity.device_id().to_bytes(),
            nonce: challenge.nonce.clone(),
            issued_ms: challenge.now_ms,
            expires_ms: challenge.now_ms.saturating_add(lifetime_ms),
            node_id: challenge.node_id,
            client_level: FEATURE_LEVEL,
        };
        Ok(Signed::sign(self.check_cluster_id(challenge)?, &claims, &[&self.identity.device_key]))
    }
}

/// Fails unless the cluster has all features of the level `expected`. An older node would ignore the fields that it
/// does not know, so no other code of the SDK may be reached with one.
fn check_feature_level(found: u32, expected: u32) -> Result<(), Error> {
    if found >= expected {
        return Ok(());
    }
    let message = format!(
        "sign-in: found feature level {found} in the cluster, expected {expected}, which version {VERSION} of this \
         client needs; upgrade all nodes to that version first, and end any hold of their feature level"
    );
    Err(Error::new(ErrorCode::VersionSkew, message))
}

fn token_lifetime(token: &Token) -> Result<Duration, Error> {
    let malformed = || Error::new(ErrorCode::VersionSkew, format!("sign-in: the node sent no {}", TokenClaims::TYPE));
    let claims = token.claims.as_ref().ok_or_else(malformed)?;
    let claims: TokenClaims = claims.decode_unverified().map_err(|_| malformed())?;
    Ok(Duration::from_millis(claims.expires_ms.saturating_sub(claims.issued_ms)))
}
