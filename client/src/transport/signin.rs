//! Signing in: the device signs a challenge and gets a token that every node accepts. One sign-in is in flight at a
//! time; tokens are renewed before they expire, and when a node refuses one. While a node is silent the next one is
//! asked as well, and the first answer counts.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use prost::Message as _;
use tonic::metadata::{Ascii, MetadataValue};
use unibus_proto::feature::RUNS_LEVEL;
use unibus_proto::id::ClusterId;
use unibus_proto::limits::TOKEN_LIFETIME_MAX;
use unibus_proto::signed::Document;
use unibus_proto::v1::auth_service_client::AuthServiceClient;
use unibus_proto::v1::{
    ChallengeRequest, ChallengeResponse, GetTopologyResponse, SignInRequest, SignInResponse, Signed, Token, TokenClaims,
};

use crate::transport::core::{Core, Rpc, request_topology, silent_node_error};
use crate::transport::link::CallWatchdog;
use crate::transport::nodes::Node;
use crate::transport::platform::{Channel, Platform};
use crate::{ClientEvent, Error, ErrorCode};

/// The scheme of the `authorization` metadata.
const AUTHORIZATION_SCHEME: &str = "Unibus";

/// Time limit for reading the topology, which nodes answer from memory.
const TOPOLOGY_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// The cluster's topology. Older nodes do not send it with the token.
    topology: Option<GetTopologyResponse>,
}

/// Holds the number of sign-ins so far and the current token. Its lock lets only one sign-in run at a time.
#[derive(Default)]
pub(crate) struct TokenCache {
    current: tokio::sync::Mutex<(u64, Option<CurrentToken>)>,
    /// The highest feature level that a node has reported for the cluster.
    feature_level: AtomicU32,
    /// The cluster's policy on the oldest client, as of the last sign-in.
    oldest_client_level: AtomicU32,
}

impl<P: Platform> Core<P> {
    /// Returns the highest feature level that a node has reported, with a token or with a room; 0 if none has.
    pub fn known_feature_level(&self) -> u32 {
        self.tokens.feature_level.load(Ordering::Relaxed)
    }

    /// Records a feature level that a node has reported.
    pub fn note_feature_level(&self, level: u32) {
        self.tokens.feature_level.fetch_max(level, Ordering::Relaxed);
    }

    /// Returns the level of the oldest clients that must be able to read what this one encrypts; 0 for all.
    pub fn oldest_client_level(&self) -> u32 {
        self.tokens.oldest_client_level.load(Ordering::Relaxed)
    }

    /// Records the cluster's policy on the oldest client.
    pub fn note_oldest_client_level(&self, level: u32) {
        self.tokens.oldest_client_level.store(level, Ordering::Relaxed);
    }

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
                match topology {
                    Some(topology) => self.nodes().apply_topology(&topology),
                    None => self.read_topology(&issuer, &authorization).await,
                }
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

    /// Reads the topology after a sign-in that did not include it. Calls to leaders, and failover beyond the configured
    /// addresses, depend on it. Errors are ignored: a node that does not answer this will not answer the caller's own
    /// call either, which then reports the reason.
    async fn read_topology(&self, node: &Node, authorization: &Authorization) {
        let watch = node.link.watch();
        let answer = request_topology(Rpc::new(&watch, authorization.clone()));
        if let Some(Ok(answer)) = watch.until_silent(&self.platform, TOPOLOGY_TIMEOUT, answer).await {
            self.nodes().apply_topology(answer.get_ref());
        }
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
            answer = auth.sign_in(request).await.map_err(Error::from);
        }
        let SignInResponse { token, topology, feature_level, oldest_client_level } = answer?.into_inner();
        self.note_feature_level(feature_level);
        self.note_oldest_client_level(oldest_client_level);
        let topology = Some(topology).filter(|it| !it.is_empty()).and_then(|it| GetTopologyResponse::decode(it).ok());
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
    fn check_cluster_id(&self, challenge: &ChallengeResponse) -> Result<ClusterId, Error> {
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
            client_level: RUNS_LEVEL,
        };
        Ok(Signed::sign(self.check_cluster_id(challenge)?, &claims, &[&self.identity.device_key]))
    }
}

fn token_lifetime(token: &Token) -> Result<Duration, Error> {
    let malformed = || Error::new(ErrorCode::VersionSkew, format!("sign-in: the node sent no {}", TokenClaims::TYPE));
    let claims = token.claims.as_ref().ok_or_else(malformed)?;
    let claims: TokenClaims = claims.decode_unverified().map_err(|_| malformed())?;
    Ok(Duration::from_millis(claims.expires_ms.saturating_sub(claims.issued_ms)))
}
