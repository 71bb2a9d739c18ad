//! Serves the certificates and key ends of versions 0.3 and 0.4. They no longer change: the first entry of the access
//! log is made from them, and programs of version 0.4 go on reading them for as long as they are true.

use std::collections::BTreeSet;

use prost::Message;
use unibus_machine::Machine;
use unibus_proto::code::ErrorCode;
use unibus_proto::ended::{End, KeyId};
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{DeviceId, GroupId};
use unibus_proto::signed::sha256;
use unibus_proto::v1::{
    GetCertificatesRequest, GetCertificatesResponse, KeyEndProof, ListKeyEndsRequest, ListKeyEndsResponse, RosterEntry,
    RosterEvent,
};
use unibus_raft_store::env::Env;

use crate::service::{Caller, Failure, Outcome, Service, check};

/// Number of ends that one request examines.
const SCAN_BATCH_SIZE: usize = 500;

impl<E: Env> Service<E> {
    /// Returns the stored certificates that vouch for a user's key. Fails with `VERSION_SKEW` if the caller cannot
    /// read the access log, and they do not say what the log says.
    pub async fn get_certificates(
        &self,
        caller: &Caller,
        request: GetCertificatesRequest,
    ) -> Outcome<GetCertificatesResponse> {
        let root = check::parse_optional_fingerprint("root", &request.root)?;
        let key = check::parse_optional_fingerprint("key_fingerprint", &request.key_fingerprint)?;
        self.shards().barrier(GroupId::META).await?;
        self.shards().meta().view(|machine| {
            let mut answer = without_certificates(machine, caller);
            let Some((key, root)) = key.zip(root) else { return Ok(answer) };
            answer.paths = machine.certificates(key, root);
            answer.end = machine.key_end(root, KeyId::of(&key));

            let is_outdated = match answer.paths.is_empty() {
                true => answer.end.is_none(),
                false => machine.is_reduced_since_certificates(key),
            };
            if is_outdated && misses_access_log(machine, caller) {
                return Err(needs_access_log("a user's key", caller));
            }
            Ok(answer)
        })
    }

    /// Returns the stored certificates that vouch for a room or for its creator's key under `root`. Fails like
    /// [`get_certificates`](Self::get_certificates).
    pub(in crate::service) fn certificates_of_creation(
        &self,
        caller: &Caller,
        creation: &RosterEntry,
        root: Option<[u8; 32]>,
    ) -> Outcome<GetCertificatesResponse> {
        self.shards().meta().view(|machine| {
            let mut answer = without_certificates(machine, caller);
            let Some(root) = root else { return Ok(answer) };
            answer.paths = machine.room_certificates(creation, root);
            if !misses_access_log(machine, caller) {
                return Ok(answer);
            }

            let event = check::require_signed("creation", &creation.event)?;
            let is_of_room = answer.paths == machine.certificates(event.payload_hash(), root);
            let RosterEvent { actor_user, actor_device, .. } = event.decode_unverified()?;
            let key = sha256(&creation.actor.clone().unwrap_or_default().user_key);
            let is_creator_reduced = machine.is_reduced_since_certificates(key)
                || machine.has_device_ended(&actor_user.parse()?, DeviceId::from_bytes(&actor_device)?);
            if answer.paths.is_empty() || (is_creator_reduced && !is_of_room) {
                return Err(needs_access_log("the creator of a room", caller));
            }
            Ok(answer)
        })
    }

    /// Lists the ends that the caller does not know, among one page of ends.
    pub async fn list_key_ends(&self, request: ListKeyEndsRequest) -> Outcome<ListKeyEndsResponse> {
        let after = parse_key_id_token(&request.page_token)?;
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
}

/// Returns whether the access log has begun, and the caller's client is too old to read it.
fn misses_access_log(machine: &Machine, caller: &Caller) -> bool {
    matches!(caller, Caller::User { client_level, .. } if *client_level < FEATURE_LEVEL)
        && machine.access_head().is_some()
}

/// Returns an answer that names only the root: the newest one that the caller's client can follow.
fn without_certificates(machine: &Machine, caller: &Caller) -> GetCertificatesResponse {
    let root = if misses_access_log(machine, caller) { machine.certificate_root() } else { machine.root() };
    GetCertificatesResponse { root, ..GetCertificatesResponse::default() }
}

fn needs_access_log(object: &str, caller: &Caller) -> Failure {
    let message = format!(
        "verify {object}: only the cluster's access log has its current rights, and {} has signed in with a client of \
         level {}, expected {FEATURE_LEVEL}; upgrade this program's unibus SDK, or unibusctl, to the version of the nodes",
        caller.actor(),
        caller.client_level()
    );
    Failure::new(ErrorCode::VersionSkew, message)
}

fn parse_key_id_token(token: &str) -> Outcome<Option<KeyId>> {
    let mut bytes = [0; 16];
    match hex::decode_to_slice(token, &mut bytes) {
        _ if token.is_empty() => Ok(None),
        Ok(()) => Ok(Some(KeyId(bytes))),
        Err(_) => Err(Failure::invalid("page_token: found other text, expected the token of the previous page")),
    }
}
