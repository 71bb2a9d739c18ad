//! The renewal of this node's certificates and keys.
//!
//! A node countersigns tokens with `sign.key` until its keys are first replaced, and from then on with a key that is
//! derived from the key of its peer port. That key needs no file, so no copy of an old folder brings `sign.key` back.
//! A node that runs from a bundle always uses the derived key, so that a renewed bundle replaces all of its keys.

use ed25519_dalek::SigningKey;
use unibus_machine::LOCAL_ACTOR;
use unibus_proto::feature::NODE_KEYS_LEVEL;
use unibus_proto::id::GroupId;
use unibus_proto::log::{NodeRekey, proposal::Command};
use unibus_proto::v1::{RenewCertificatesRequest, RenewCertificatesResponse};
use unibus_raft_store::env::{Env, Rng};

use crate::service::{Caller, Failure, Outcome, Service};

impl<E: Env> Service<E> {
    /// Installs the certificates in the request, if it has any, and returns signing requests for the node's keys.
    pub async fn renew_certificates(
        &self,
        caller: &Caller,
        request: &RenewCertificatesRequest,
    ) -> Outcome<RenewCertificatesResponse> {
        let admin = self.admin_permit(caller, "renew certificates").await?;
        let refused = |why: String| Failure::invalid(format!("renew certificates of node {}: {why}", self.node()));
        let certificates = &self.inner.certificates;
        let requests = certificates.renew(self.inner.parts.identity.cluster, request).map_err(refused)?;
        let [peer_request, client_request] = requests.map(Into::into);

        let mut has_new_keys = request.new_keys && !request.files.is_empty();
        if has_new_keys {
            self.raise_feature_level().await;
            has_new_keys = self.shards().feature_level() >= NODE_KEYS_LEVEL;
        }
        if let Some(key) = certificates.sign_key().filter(|_| has_new_keys) {
            self.register_sign_key(&key, admin.actor(), self.audit_origin(admin)).await?;
        }
        Ok(RenewCertificatesResponse { node_id: self.node().0, peer_request, client_request, has_new_keys })
    }

    /// Returns the key with which this node signs sign-in tokens. If the node's key files have changed, first registers
    /// the new key in the cluster's metadata.
    #[doc(hidden)]
    pub async fn sign_key(&self) -> Outcome<SigningKey> {
        let planned = &self.inner.parts.sign_key;
        let certificates = &self.inner.certificates;
        let is_retired = self.is_other_sign_key_registered(planned)
            || (certificates.is_bundled() && self.shards().feature_level() >= NODE_KEYS_LEVEL);
        let Some(derived) = certificates.sign_key().filter(|_| is_retired) else {
            return Ok(planned.clone());
        };
        self.register_sign_key(&derived, LOCAL_ACTOR.into(), format!("files of node {}", self.node())).await?;
        Ok(derived)
    }

    fn is_other_sign_key_registered(&self, key: &SigningKey) -> bool {
        let registered = self.shards().meta().view(|machine| machine.node(self.node()));
        registered.is_some_and(|node| node.sign_key != key.verifying_key().as_bytes()[..])
    }

    async fn register_sign_key(&self, key: &SigningKey, actor: String, origin: String) -> Outcome<()> {
        let _turn = self.inner.sign_key_lock.lock().await;
        if !self.is_other_sign_key_registered(key) {
            return Ok(());
        }
        self.require_feature_level("replacing a node's signing key", NODE_KEYS_LEVEL).await?;
        let mut request_id = vec![0; 16];
        self.inner.parts.env.rng().fill(&mut request_id);
        let sign_key = key.verifying_key().to_bytes().to_vec().into();
        let rekey = NodeRekey { request_id: request_id.into(), node_id: self.node().0, sign_key, actor, origin };
        self.shards().propose_and_see(GroupId::META, Command::NodeRekey(rekey)).await?;
        Ok(())
    }
}
