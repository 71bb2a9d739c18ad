//! Learns the ends of keys from the nodes. Answers about rosters and certificates carry a short hash of the nodes' set,
//! so a client asks only when there is news.

use unibus_machine::{is_void, signer_ids, verify_key_end};
use unibus_proto::ended::{End, EndedKeys, KeyId};
use unibus_proto::v1::trust_service_client::TrustServiceClient;
use unibus_proto::v1::{self, KeyEnd, KeyEndProof};

use crate::transport::core::unary;
use crate::transport::nodes::Target;
use crate::transport::platform::Platform;
use crate::{Client, Error};

unary!(read key_ends_page, TrustServiceClient, list_key_ends, v1::ListKeyEndsRequest, v1::ListKeyEndsResponse);

/// Returns whether the signer of an end is still an admin according to `ended`.
fn has_entitled_signer(proof: &KeyEndProof, ended: &EndedKeys) -> bool {
    let has_ended = proof.issuer.iter().flat_map(signer_ids).any(|id| ended.has_ended(id));
    !has_ended && proof.path.as_ref().is_some_and(|path| !is_void(path, |id| ended.get(id)))
}

impl<P: Platform> Client<P> {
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

    /// Fetches the new ends if `marks`, which a node has reported, shows that there are some. A failure is ignored,
    /// because a node could as well withhold them. The next answer causes another attempt.
    pub(crate) async fn notice_key_ends(&self, marks: u64) {
        let is_news = self.root().is_some() && self.core.ends.lock().may_lack(marks);
        if is_news && Box::pin(self.fetch_key_ends()).await.is_ok() {
            self.core.ends.lock().fetched_marks = marks;
        }
    }

    /// Fetches and verifies the ends that this client lacks.
    pub(crate) async fn fetch_key_ends(&self) -> Result<(), Error> {
        let Some(root) = self.root() else { return Ok(()) };
        let before = self.known_ends();
        let mut request = v1::ListKeyEndsRequest { known: before.marks().collect(), page_token: String::new() };
        let mut pending = Vec::new();
        loop {
            let page = self.core.key_ends_page(&self.core.target(Target::Any), request.clone()).await?;
            for proof in page.ends {
                pending.extend(verify_key_end(self.cluster_id(), &root.0, &proof).ok().map(|end| (end, proof)));
            }
            if page.next_page_token <= request.page_token {
                break;
            }
            request.page_token = page.next_page_token;
        }

        // An end counts if its signer was an admin as far as this client knew, even if the signer's own end is among
        // the new ones. So an admin's ends outlast that admin, and a thief can sign none once the theft is known. The
        // signer may also be an admin again only by one of the new ends.
        let mut after = before.clone();
        loop {
            let count = pending.len();
            pending.retain(|(end, proof)| {
                let counts = has_entitled_signer(proof, &before) || has_entitled_signer(proof, &after);
                if counts {
                    after.insert(KeyId::of(&end.key_id), End::of(end));
                }
                !counts
            });
            if pending.len() == count {
                self.core.ends.lock().merge(&after);
                return Ok(());
            }
        }
    }

    /// Returns the content of the `proof` that the nodes show for the key `id`, if it is the newest end that this client
    /// knows, or a restore has lost that one.
    pub(crate) async fn verify_stored_end(
        &self,
        id: KeyId,
        proof: Option<KeyEndProof>,
    ) -> Result<Option<KeyEnd>, Error> {
        let (Some(root), Some(proof)) = (self.root(), proof) else { return Ok(None) };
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
