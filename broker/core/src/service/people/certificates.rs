//! Stores and serves the certificates of users' keys.

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::ended::KeyId;
use unibus_proto::id::{DeviceId, GroupId, Handle};
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::log::{CertificatePut, proposal::Command};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    ActorProof, DeviceBundle, GetCertificatesRequest, GetCertificatesResponse, GetRoomCreationRequest,
    GetRoomCreationResponse, ListUncertifiedRequest, ListUncertifiedResponse, PutCertificateRequest,
    PutCertificateResponse,
};
use unibus_raft_store::env::Env;

use super::key_ends::parse_key_ids;
use crate::service::permit::{Action, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Stores a certificate in which the caller's device vouches for a user's key.
    pub async fn put_certificate(
        &self,
        caller: &Caller,
        request: PutCertificateRequest,
    ) -> Outcome<PutCertificateResponse> {
        const STEP: &str = "certify a key";
        let admin = self.admin_permit(caller, STEP).await?;
        let (_, device) = caller.user()?;
        let PutCertificateRequest { request_id, link, replaced_root, ending_key_ids, subject } = request;
        check::parse_request_id(&request_id)?;
        parse_optional_fingerprint("replaced_root", &replaced_root)?;
        let link = link.unwrap_or_default();
        check::require_signed("certificate", &link.certificate)?;
        check_issuer_is_caller(device, link.issuer.as_ref())?;
        parse_key_ids("ending_key_ids", &ending_key_ids)?;
        if !subject.is_empty() {
            subject.parse::<Subject>()?;
        }

        let put = CertificatePut {
            request_id,
            link: Some(link),
            replaced_root,
            actor: admin.actor(),
            origin: self.audit_origin(admin),
            ending_key_ids,
            subject,
        };
        self.shards().propose_and_see(GroupId::META, Command::CertificatePut(put)).await?;
        Ok(PutCertificateResponse {})
    }

    /// Returns the stored certificates that vouch for a user's key.
    pub async fn get_certificates(&self, request: GetCertificatesRequest) -> Outcome<GetCertificatesResponse> {
        let root = parse_optional_fingerprint("root", &request.root)?;
        let key = parse_optional_fingerprint("key_fingerprint", &request.key_fingerprint)?;
        self.shards().barrier(GroupId::META).await?;
        Ok(self.shards().meta().view(|machine| GetCertificatesResponse {
            paths: key.zip(root).map(|(key, root)| machine.certificates(key, root)).unwrap_or_default(),
            root: machine.root(),
            end: key.zip(root).and_then(|(key, root)| machine.key_end(root, KeyId::of(&key))),
        }))
    }

    /// Returns the signed event that created a room, and the certificates that vouch for that room or for its
    /// creator's key.
    pub async fn get_room_creation(
        &self,
        caller: &Caller,
        request: GetRoomCreationRequest,
    ) -> Outcome<GetRoomCreationResponse> {
        let root = parse_optional_fingerprint("root", &request.root)?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let permit = match self.linearizable_permit(caller, &wanted, Action::Find).await {
            Err(hidden) if hidden.code == ErrorCode::RoomNotFound => {
                let admin = self.admin_permit(caller, "certify a room").await.ok();
                admin.and_then(|admin| self.operator_permit(admin, &wanted)).ok_or(hidden)?
            }
            permit => permit?,
        };
        let mut first = self.shards().group(permit.shard)?.view(|machine| machine.roster(permit.room, 0, 1));
        let creation = first.pop().ok_or_else(|| wanted.not_found())?;

        let certificates = self.shards().meta().view(|machine| GetCertificatesResponse {
            paths: root.map(|root| machine.room_certificates(&creation, root)).unwrap_or_default(),
            root: machine.root(),
            end: None,
        });
        Ok(GetRoomCreationResponse { creation: Some(creation), creator: Some(certificates) })
    }

    /// Lists the users whose key or rights are not certified, and those who lack the end of a key, among one page of users.
    pub async fn list_uncertified(
        &self,
        caller: &Caller,
        request: ListUncertifiedRequest,
    ) -> Outcome<ListUncertifiedResponse> {
        self.admin_permit(caller, "list uncertified users").await?;
        let after: Option<Handle> = check::parse_page_token(&request.page_token)?;
        self.shards().barrier(GroupId::META).await?;
        let size = PAGE_MAX as usize;
        let mut page: Vec<_> = self.shards().meta().view(|machine| {
            let users = machine.users(after.as_ref(), size + 1);
            users.into_iter().map(|user| (machine.missing_certificate(&user), user)).collect()
        });
        let is_more =
            check::truncate_to_page(&mut page, size, |(missing, _)| missing.as_ref().map_or(0, Message::encoded_len));
        let next_page_token = page.last().filter(|_| is_more).map_or(String::new(), |(_, user)| user.handle.clone());
        let unended = page.iter().filter(|(_, user)| self.lacks_key_end(user)).map(|(_, user)| user.handle.clone());
        Ok(ListUncertifiedResponse {
            unended: unended.collect(),
            missing: page.into_iter().filter_map(|(missing, _)| missing).collect(),
            next_page_token,
        })
    }
}

/// Fails unless `issuer` names the `device` with which the caller has signed in.
pub(super) fn check_issuer_is_caller(device: DeviceId, issuer: Option<&ActorProof>) -> Outcome<()> {
    let bundle = issuer.and_then(|issuer| issuer.bundle.clone());
    let bundle: DeviceBundle = check::require_signed("issuer's bundle", &bundle)?.decode_unverified()?;
    let signer = DeviceId::from_bytes(&bundle.device_id)?;
    if signer != device {
        return Err(Failure::forbidden(format!("certificate: it is signed by device {signer}, expected {device}")));
    }
    Ok(())
}

/// Parses an optional 32-byte fingerprint from a request field; `None` if the field is empty.
fn parse_optional_fingerprint(field: &str, bytes: &[u8]) -> Outcome<Option<[u8; 32]>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    bytes
        .try_into()
        .map(Some)
        .map_err(|_| Failure::invalid(format!("{field}: found {} bytes, expected 32", bytes.len())))
}
