//! The key with which this node countersigns tokens.
//!
//! It is derived from the key of the peer port, so that a renewed bundle replaces all keys of a node. Only a node that
//! runs from a folder uses `sign.key`, unless the cluster has already retired that key.

use ed25519_dalek::SigningKey;
use unibus_machine::LOCAL_ACTOR;
use unibus_proto::id::GroupId;
use unibus_proto::log::{NodeRekey, proposal::Command};
use unibus_raft_store::env::{Env, Rng};

use crate::service::{Outcome, Service};

impl<E: Env> Service<E> {
    /// Returns the key with which this node signs sign-in tokens. If the node's key files have changed, first registers
    /// the new key in the cluster's metadata.
    #[doc(hidden)]
    pub async fn sign_key(&self) -> Outcome<SigningKey> {
        let planned = &self.inner.parts.sign_key;
        let certificates = &self.inner.certificates;
        let is_retired = self.is_other_sign_key_registered(planned) || certificates.is_bundled();
        let Some(derived) = certificates.sign_key().filter(|_| is_retired) else {
            return Ok(planned.clone());
        };
        self.register_sign_key(&derived).await?;
        Ok(derived)
    }

    fn is_other_sign_key_registered(&self, key: &SigningKey) -> bool {
        let registered = self.shards().meta().view(|machine| machine.node(self.node()));
        registered.is_some_and(|node| node.sign_key != key.verifying_key().as_bytes()[..])
    }

    async fn register_sign_key(&self, key: &SigningKey) -> Outcome<()> {
        let _turn = self.inner.sign_key_lock.lock().await;
        if !self.is_other_sign_key_registered(key) {
            return Ok(());
        }
        let mut request_id = vec![0; 16];
        self.inner.parts.env.rng().fill(&mut request_id);
        let sign_key = key.verifying_key().to_bytes().to_vec().into();
        let rekey = NodeRekey {
            request_id: request_id.into(),
            node_id: self.node().0,
            sign_key,
            actor: LOCAL_ACTOR.into(),
            origin: format!("files of {}", self.shards().name_of(self.node())),
        };
        self.shards().propose_and_see(GroupId::META, Command::NodeRekey(rekey)).await?;
        Ok(())
    }
}
