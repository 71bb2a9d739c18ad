//! Learns the ends of keys from the nodes. Answers about rosters and certificates carry a short hash of the nodes' set,
//! so a client asks only when there is news.

use unibus_host::files::Root;
use unibus_proto::ended::{End, EndedKeys, KeyId};
use unibus_proto::v1::{self, KeyEnd, KeyEndProof};
use unibus_trust::{has_entitled_signer, learn_key_ends, signer_ids, verify_key_end};

use crate::rpc::paging::list_all;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(read key_ends_page, "TrustService/ListKeyEnds", v1::ListKeyEndsRequest, v1::ListKeyEndsResponse);

impl Client {
    /// Returns the newest end of a key that this client knows.
    pub(crate) fn end_of(&self, id: KeyId) -> Option<End> {
        self.core.ends.lock().keys().get(id)
    }

    /// Returns whether this client knows that a key is revoked or has ended for good.
    pub(crate) fn has_ended(&self, id: KeyId) -> bool {
        self.end_of(id).is_some_and(End::ends_access)
    }

    /// Returns a copy of the ends that this client knows.
    pub(crate) fn known_ends(&self) -> EndedKeys {
        self.core.ends.lock().keys().clone()
    }

    /// Fetches the new ends if `marks`, which a node has reported, shows that there are some. A client that has
    /// no root yet cannot verify them, and a later answer causes the fetch.
    pub(crate) async fn notice_key_ends(&self, marks: u64) -> Result<(), Error> {
        // A backup lists no ends.
        let is_news = self.core.ends.lock().may_lack(marks) && self.core.platform.saved_cluster().is_none();
        if let Some(root) = self.known_root().filter(|_| is_news) {
            Box::pin(self.fetch_key_ends(root)).await?;
            self.core.ends.lock().fetched_marks = marks;
        }
        Ok(())
    }

    /// Fetches and verifies the ends that this client lacks.
    pub(crate) async fn fetch_key_ends(&self, root: Root) -> Result<(), Error> {
        let before = &self.known_ends();
        let proofs = list_all(|page_token| async move {
            let request = v1::ListKeyEndsRequest { known: before.marks().collect(), page_token };
            let page = self.core.key_ends_page(&self.core.target(Target::Any), request).await?;
            Ok((page.ends, page.next_page_token))
        })
        .await?;
        let learnt = learn_key_ends(self.cluster_id(), &root.0, before, &proofs);
        self.core.ends.lock().merge(&learnt);
        Ok(())
    }

    /// Returns the content of the `proof` that the nodes show for the key `id`, if it is the newest end that this client
    /// knows, or a restore has lost that one.
    pub(crate) async fn verify_stored_end(
        &self,
        id: KeyId,
        proof: Option<KeyEndProof>,
    ) -> Result<Option<KeyEnd>, Error> {
        let Some(proof) = proof else { return Ok(None) };
        let root = self.root().await?;
        // A thief could sign other rights under the time of a genuine end of the thief's own key.
        let is_by_itself = proof.issuer.iter().flat_map(signer_ids).any(|signer| signer == id);
        let end =
            verify_key_end(self.cluster_id(), &root.0, &proof).ok().filter(|it| it.key_id == id.0[..] && !is_by_itself);
        let (Some(end), Some(known)) = (end, self.end_of(id)) else { return Ok(None) };
        if known == End::of(&end) {
            return Ok(Some(end));
        }
        let is_lost = self.ends_outliving_restores(|_, _| true).await?.get(id).is_none();
        Ok(Some(end).filter(|_| is_lost && has_entitled_signer(&proof, &self.known_ends())))
    }

    /// Returns the known ends without those that `may_be_lost`, and that a restore has lost according to its signed
    /// notice. The nodes then have the certificates from before such an end, and lack those that replaced them.
    pub(crate) async fn ends_outliving_restores(
        &self,
        may_be_lost: impl Fn(KeyId, End) -> bool,
    ) -> Result<EndedKeys, Error> {
        let notices = self.fetch_verified_restore_notices().await?;
        let is_lost =
            |end: End| notices.iter().any(|it| (it.lost_from_ms..=it.lost_until_ms).contains(&end.created_ms));
        Ok(self.known_ends().without(|id, end| may_be_lost(id, end) && is_lost(end)))
    }
}
