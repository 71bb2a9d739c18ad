//! Stores and serves the ends of keys, and lists what depends on a key that is about to end.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use unibus_proto::ended::{End, KeyId};
use unibus_proto::id::{GroupId, Handle};
use unibus_proto::log::{KeyEndPut, proposal::Command};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    CertificatePaths, DeviceEnd, KeyEndProof, ListKeyEndsRequest, ListKeyEndsResponse, ListKeyUsesRequest,
    ListKeyUsesResponse, PutKeyEndRequest, PutKeyEndResponse, User,
};
use unibus_raft_store::env::Env;
use unibus_trust::passes_through;

use crate::service::{Caller, Failure, Outcome, Service, check};

/// Number of ends, certified keys or rooms that one request examines. Each takes a few lookups.
const SCAN_BATCH_SIZE: usize = 500;
/// Maximum number of key ids in a request: a user's keys, and all devices that the user's list can name as ended.
const KEY_IDS_MAX: usize = 16_384;

impl<E: Env> Service<E> {
    /// Stores the end of a key, which the caller's device has signed.
    pub async fn put_key_end(&self, caller: &Caller, request: PutKeyEndRequest) -> Outcome<PutKeyEndResponse> {
        const STEP: &str = "end a key";
        let admin = self.admin_permit(caller, STEP).await?;
        let (_, device) = caller.user()?;
        let PutKeyEndRequest { request_id, proof } = request;
        check::parse_request_id(&request_id)?;
        let KeyEndProof { end, issuer, .. } = proof.unwrap_or_default();
        check::require_signed("end", &end)?;
        super::certificates::check_issuer_is_caller(device, issuer.as_ref())?;

        let proof = Some(KeyEndProof { end, issuer, path: None });
        let put = KeyEndPut { request_id, proof, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::KeyEndPut(put)).await?;
        Ok(PutKeyEndResponse {})
    }

    /// Lists the ends that the caller does not know, among one page of ends.
    pub async fn list_key_ends(&self, request: ListKeyEndsRequest) -> Outcome<ListKeyEndsResponse> {
        let after = parse_hex_token(&request.page_token)?.map(KeyId);
        let known: BTreeSet<u64> = request.known.into_iter().collect();
        self.shards().barrier(GroupId::META).await?;

        let page = self.shards().meta().view(|machine| machine.key_ends(after, SCAN_BATCH_SIZE + 1));
        let unknown =
            |(id, end, proof): (KeyId, _, _)| (id, Some(proof).filter(|_| !known.contains(&End::mark(end, id))));
        let mut page: Vec<(KeyId, Option<KeyEndProof>)> = page.into_iter().map(unknown).collect();
        let is_more = check::truncate_to_page(&mut page, SCAN_BATCH_SIZE, |(_, proof)| {
            proof.as_ref().map_or(0, Message::encoded_len)
        });
        let next_page_token = page.last().filter(|_| is_more).map_or(String::new(), |(id, _)| hex::encode(id.0));
        Ok(ListKeyEndsResponse { ends: page.into_iter().filter_map(|(_, proof)| proof).collect(), next_page_token })
    }

    /// Lists a page of the certificates or rooms that depend on some keys.
    pub async fn list_key_uses(&self, caller: &Caller, request: ListKeyUsesRequest) -> Outcome<ListKeyUsesResponse> {
        self.admin_permit(caller, "list what depends on a key").await?;
        let keys = parse_key_ids("key_ids", &request.key_ids)?;
        match request.of_rooms {
            true => self.list_dependent_rooms(&keys, check::parse_page_token(&request.page_token)?).await,
            false => self.list_dependent_certificates(&keys, parse_hex_token(&request.page_token)?).await,
        }
    }

    async fn list_dependent_certificates(
        &self,
        keys: &[KeyId],
        after: Option<[u8; 32]>,
    ) -> Outcome<ListKeyUsesResponse> {
        self.shards().barrier(GroupId::META).await?;
        let mut page = self.shards().meta().view(|machine| machine.certificates_page(after, SCAN_BATCH_SIZE));
        for (_, paths) in &mut page {
            if !paths.iter().any(|path| passes_through(path, keys)) {
                paths.clear();
            }
        }
        check::truncate_to_page(&mut page, SCAN_BATCH_SIZE, |(_, paths)| paths.iter().map(Message::encoded_len).sum());

        let next_page_token = page.last().map_or(String::new(), |(key, _)| hex::encode(key));
        let certified = page.into_iter().filter(|(_, paths)| !paths.is_empty());
        let certified = certified.map(|(_, paths)| CertificatePaths { paths }).collect();
        Ok(ListKeyUsesResponse { certified, subjects: Vec::new(), next_page_token })
    }

    async fn list_dependent_rooms(&self, keys: &[KeyId], after: Option<Subject>) -> Outcome<ListKeyUsesResponse> {
        self.shards().barriers(self.shards().ids()).await?;
        let meta = self.shards().meta();
        let page = meta.view(|machine| machine.directory_page(after.as_ref(), SCAN_BATCH_SIZE));
        let mut answer = ListKeyUsesResponse::default();
        for (subject, room) in &page {
            let Some(entry) = meta.view(|machine| machine.directory(*room)) else { continue };
            let creation = self.shards().group(GroupId(entry.shard))?.view(|machine| machine.roster(*room, 0, 1)).pop();
            if creation.is_some_and(|it| meta.view(|machine| machine.room_depends_on(subject, &it, keys))) {
                answer.subjects.push(subject.to_string());
            }
        }
        if let Some((last, _)) = page.last().filter(|_| page.len() == SCAN_BATCH_SIZE) {
            answer.next_page_token = last.to_string();
        }
        Ok(answer)
    }

    /// Returns whether a user has lost a key, a device, a right or their access, and no admin has signed that end yet.
    pub(in crate::service) fn lacks_key_end(&self, user: &User) -> bool {
        let Ok(handle) = user.handle.parse::<Handle>() else { return false };
        let fingerprint = sha256(&user.user_key);
        let revoked = self.ended_devices(&handle).into_iter().filter(|ended| ended.reason() == DeviceEnd::Revoked);
        let revoked: Vec<_> = revoked.map(|ended| KeyId::of_device(&fingerprint, &ended.device_id)).collect();
        self.shards().meta().view(|machine| machine.lacks_key_end(user, &revoked))
    }
}

/// Parses the ids of keys in a request's field.
pub(super) fn parse_key_ids(field: &str, ids: &[Bytes]) -> Outcome<Vec<KeyId>> {
    if ids.len() > KEY_IDS_MAX {
        return Err(Failure::invalid(format!("{field}: found {} ids, expected at most {KEY_IDS_MAX}", ids.len())));
    }
    let parse = |id: &Bytes| {
        let wrong_size = |_| Failure::invalid(format!("{field}: found an id of {} bytes, expected 16", id.len()));
        id[..].try_into().map(KeyId).map_err(wrong_size)
    };
    ids.iter().map(parse).collect()
}

fn parse_hex_token<const N: usize>(token: &str) -> Outcome<Option<[u8; N]>> {
    let mut bytes = [0; N];
    match hex::decode_to_slice(token, &mut bytes) {
        _ if token.is_empty() => Ok(None),
        Ok(()) => Ok(Some(bytes)),
        Err(_) => Err(Failure::invalid("page_token: found other text, expected the token of the previous page")),
    }
}
