//! Signs the ends of a user's keys. An end voids every certificate that depends on the key, so the users and rooms that
//! should outlive it are certified again first. The plan comes from the cluster's state, and not from the command that
//! caused it, so any admin can finish it later.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use unibus_host::files::Root;
use unibus_proto::ended::{End, EndedKeys, KeyId};
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::limits::CERTIFICATE_FILTERS_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, CertificatePath, KeyEnd, KeyEndExtent, Signed, User, UserCertificate, UserStatus};
use unibus_trust::{Certified, is_void, passes_through, signer_ids, verify_invitation_path, verify_key_change};

use super::certify::{Purpose, unsigned_certificate};
use crate::rpc::certificates::{first_certificate, root_bytes};
use crate::rpc::paging::list_all;
use crate::rpc::signing::node_lie_error;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, RoomCreation};

unary!(key_end_put, "TrustService/PutKeyEnd", v1::PutKeyEndRequest, v1::PutKeyEndResponse);
unary!(read key_uses_page, "TrustService/ListKeyUses", v1::ListKeyUsesRequest, v1::ListKeyUsesResponse);

/// Number of rooms that are looked up or certified at a time.
const CONCURRENT_ROOMS: usize = 16;

/// The change that the caller has just made. Its end is signed even if a node hides the change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub enum Ending {
    /// Only what the nodes report ends.
    #[default]
    Reported,
    /// The user was revoked.
    Access,
    /// These devices of the user were revoked.
    Devices(Vec<DeviceId>),
}

/// The ends that a user's keys still need, and the certificates that would be lost with them.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct EndPlan {
    /// The unsigned ends. There is nothing to do if it is empty.
    pub ends: Vec<KeyEnd>,
    /// The unsigned certificates of the active users and open invitations that depend on the ending keys.
    pub certificates: Vec<UserCertificate>,
    /// The rooms that depend on the ending keys.
    pub rooms: Vec<RoomCreation>,
}

impl EndPlan {
    fn key_ids(&self) -> Vec<KeyId> {
        self.ends.iter().map(|end| KeyId::of(&end.key_id)).collect()
    }

    /// Returns whether somebody must vouch for what the plan certifies again. The rooms of a user who only loses a right
    /// need no review. Users do, because one of them may be a thief's.
    pub(crate) fn needs_review(&self) -> bool {
        let loses_only_rights = |end: &KeyEnd| end.extent() == KeyEndExtent::Certificates && end.kept.is_some();
        !self.certificates.is_empty() || (!self.rooms.is_empty() && !self.ends.iter().all(loses_only_rights))
    }
}

fn unsigned_end(user: &Handle, id: KeyId, extent: KeyEndExtent, kept: Option<UserCertificate>) -> KeyEnd {
    KeyEnd { user: user.to_string(), key_id: id.to_bytes(), extent: extent.into(), kept, ..KeyEnd::default() }
}

/// Returns the fingerprint of the key that a path certifies, without verifying it.
pub(crate) fn certified_key(path: &CertificatePath) -> Option<[u8; 32]> {
    match &path.acceptance {
        Some(signed) => Some(sha256(&signed.decode_unverified::<v1::Acceptance>().ok()?.user_key)),
        None => first_certificate(std::slice::from_ref(path))?.key_fingerprint[..].try_into().ok(),
    }
}

impl Client {
    /// Makes the plan for [`Unibus::plan_key_ends`](crate::Unibus::plan_key_ends).
    pub(crate) async fn plan_due_ends(&self, user: &Handle, ending: &Ending) -> Result<EndPlan, Error> {
        // Without a root there is no certificate to end.
        let Some(root) = self.find_root().await? else { return Ok(EndPlan::default()) };
        let ends = self.find_due_ends(root, user, ending).await?;
        self.plan_ends(&format!("end the keys of {user}"), ends).await
    }

    /// Finds what depends on the keys of `ends`.
    async fn plan_ends(&self, step: &str, ends: Vec<KeyEnd>) -> Result<EndPlan, Error> {
        let mut plan = EndPlan { ends, ..EndPlan::default() };
        let ids = plan.key_ids();
        if ids.is_empty() {
            return Ok(plan);
        }
        let root = self.root().await?;
        self.check_can_certify_without(step, &ids).await?;

        let before = self.ends_outliving_restores(|id, end| !end.is_permanent() || ids.contains(&id)).await?;
        let mut weakened = BTreeMap::new();
        for end in &plan.ends {
            let kept = end.kept.as_ref().filter(|_| end.extent() == KeyEndExtent::Certificates);
            weakened.insert(KeyId::of(&end.key_id), kept.and_then(|kept| Certified::stated_by(kept).ok()));
        }
        for paths in self.list_key_uses(&ids, false).await?.certified {
            plan.certificates.extend(self.carry_over(root, paths.paths, (&before, &ids), &mut weakened).await?);
        }
        plan.rooms = self.find_dependent_rooms(&before, &weakened).await?;
        Ok(plan)
    }

    async fn find_due_ends(&self, root: Root, user: &Handle, ending: &Ending) -> Result<Vec<KeyEnd>, Error> {
        let about = self.user(user).await?;
        let key = sha256(&about.user_key);
        let mut ends = Vec::new();
        if key == root.0 {
            return Ok(ends);
        }

        let (certified, stored) = self.fetch_standing(user, key).await?;
        let id = KeyId::of(&key);
        if *ending == Ending::Access || about.status() == UserStatus::Revoked {
            if !(self.has_ended(id) && stored.as_ref().is_some_and(|end| End::of(end).ends_access())) {
                let kept = certified.map(|it| certificate_of(&it, key)).or(stored.and_then(|end| end.kept));
                ends.push(unsigned_end(user, id, KeyEndExtent::Access, kept));
            }
        } else if let Some(certified) = certified {
            let current = self.current_rights(&about).await?;
            if !current.includes(&certified) {
                let kept = certificate_of(&common_rights(certified, &current), key);
                ends.push(unsigned_end(user, id, KeyEndExtent::Certificates, Some(kept)));
            }
        }

        ends.extend(self.find_replaced_key_end(user, &about).await?);
        for device in self.revoked_devices(user, key, ending).await? {
            let id = KeyId::of_device(&key, &device.0);
            if self.fetch_end(id).await?.is_none() {
                ends.push(unsigned_end(user, id, KeyEndExtent::Permanent, None));
            }
        }
        Ok(ends)
    }

    /// Returns the end of the key that a user had before the last change. It is permanent only if an admin is known to
    /// have replaced the key.
    async fn find_replaced_key_end(&self, user: &Handle, about: &User) -> Result<Option<KeyEnd>, Error> {
        let Some(proof) = &about.key_change else { return Ok(None) };
        let change = verify_key_change(self.cluster_id(), proof).ok().filter(|change| change.user == user.as_str());
        let Some(change) = change else { return Ok(None) };
        let (Ok(key), Ok(admin)) = (change.previous_key_fingerprint[..].try_into(), change.actor_user.parse()) else {
            return Ok(None);
        };
        if self.fetch_standing(user, key).await?.1.is_some() {
            return Ok(None);
        }

        let signer = sha256(&proof.actor.clone().unwrap_or_default().user_key);
        let is_proven = self.end_of(KeyId::of(&key)).is_some_and(End::is_permanent)
            || self.certified(&admin, signer).await?.is_some_and(|certified| certified.is_admin);
        let extent = if is_proven { KeyEndExtent::Permanent } else { KeyEndExtent::Certificates };
        Ok(Some(unsigned_end(user, KeyId::of(&key), extent, None)))
    }

    /// Returns the devices that the list of the user key `key` names as revoked, and those of `ending`.
    pub(crate) async fn revoked_devices(
        &self,
        user: &Handle,
        key: [u8; 32],
        ending: &Ending,
    ) -> Result<Vec<DeviceId>, Error> {
        let answer = self.device_list(user).await?;
        let signed = answer.device_list.filter(|_| sha256(&answer.user_key) == key);
        let list = signed.and_then(|it| it.verify::<v1::DeviceList>(self.cluster_id(), &[&answer.user_key]).ok());
        let revoked = list.unwrap_or_default().ended.into_iter().filter(|it| it.reason() == v1::DeviceEnd::Revoked);
        let mut devices: Vec<_> = revoked.filter_map(|it| DeviceId::from_bytes(&it.device_id).ok()).collect();
        if let Ending::Devices(named) = ending {
            devices.extend(named);
        }
        devices.sort();
        devices.dedup();
        Ok(devices)
    }

    /// Returns the rights of a user's key, and the end that the nodes have of it. Fails if the key is another user's.
    pub(super) async fn fetch_standing(
        &self,
        user: &Handle,
        key: [u8; 32],
    ) -> Result<(Option<Certified>, Option<KeyEnd>), Error> {
        let answer = self.fetch_certificates(self.root().await?, key).await?;
        let certified = self.verify_certificate_paths(key, &answer.paths).await?;
        if let Some(other) = certified.as_ref().filter(|certified| certified.user != *user) {
            return Err(node_lie_error(format!("a node reports a key of {} for {user}", other.user)));
        }
        let end = self.verify_stored_end(KeyId::of(&key), answer.end).await?;
        Ok((certified, end.filter(|end| end.user == user.as_str())))
    }

    /// Returns the end that the nodes have of a key or a device.
    async fn fetch_end(&self, id: KeyId) -> Result<Option<KeyEnd>, Error> {
        let root = self.root().await?;
        let mut padded = [0; 32];
        padded[..id.0.len()].copy_from_slice(&id.0);
        self.verify_stored_end(id, self.fetch_certificates(root, padded).await?.end).await
    }

    /// Returns the certificate that keeps the rights of the key of `paths` when the keys `ids` end, if it needs one. A
    /// key that keeps fewer rights than it has is added to `weakened`, with the remaining ones.
    async fn carry_over(
        &self,
        root: Root,
        mut paths: Vec<CertificatePath>,
        (before, ids): (&EndedKeys, &[KeyId]),
        weakened: &mut BTreeMap<KeyId, Option<Certified>>,
    ) -> Result<Option<UserCertificate>, Error> {
        paths.retain(|path| !is_void(path, |id| before.get(id)));
        let key = paths.first().and_then(certified_key).filter(|key| !ids.contains(&KeyId::of(key)));
        let Some(key) = key else { return Ok(None) };
        let mut remaining = paths.clone();
        remaining.retain(|path| !passes_through(path, ids));
        if paths[0].acceptance.is_none()
            && let Ok(invitation) = verify_invitation_path(self.cluster_id(), &root.0, &paths[0])
        {
            // The invitations of an ending key end with it.
            let is_its_own = paths[0].links[0].issuer.iter().flat_map(signer_ids).any(|id| ids.contains(&id));
            return Ok(Some(invitation).filter(|_| remaining.is_empty() && !is_its_own));
        }

        let Some(held) = self.verify_paths_under(root, key, &paths, before)? else { return Ok(None) };
        if self.verify_paths_under(root, key, &remaining, before)?.is_some_and(|left| left.includes(&held)) {
            return Ok(None);
        }
        let about = self.user(&held.user).await?;
        // The fingerprint of a room's certificate is no user's key either.
        let kept = match about.status() == UserStatus::Active && sha256(&about.user_key) == key {
            true => Some(common_rights(held.clone(), &self.current_rights(&about).await?)),
            false => None,
        };
        if !kept.as_ref().is_some_and(|kept| kept.includes(&held)) {
            weakened.insert(KeyId::of(&key), kept.clone());
        }
        Ok(kept.map(|kept| certificate_of(&kept, key)))
    }

    /// Returns the certified rooms whose creators or certificates are among the `weakened` keys, unless the remaining
    /// rights of those keys cover them.
    async fn find_dependent_rooms(
        &self,
        before: &EndedKeys,
        weakened: &BTreeMap<KeyId, Option<Certified>>,
    ) -> Result<Vec<RoomCreation>, Error> {
        let ids: Vec<KeyId> = weakened.keys().copied().collect();
        let listed = self.list_key_uses(&ids, true).await?.subjects;
        let subjects: Vec<Subject> = listed.iter().filter_map(|subject| subject.parse().ok()).collect();
        let look_up = |subject: Subject| async move {
            match self.fetch_verified_creation(&subject, None, Some(before)).await {
                Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => Ok(None),
                creation => creation.map(Some),
            }
        };
        let found: Vec<_> = stream::iter(subjects).map(look_up).buffered(CONCURRENT_ROOMS).try_collect().await?;

        let stays_covered = |room: &RoomCreation| {
            let rights = weakened.get(&KeyId::of(&room.fingerprint)).and_then(Option::as_ref);
            let is_by_live_device = !weakened.contains_key(&room.device);
            let covers = rights.is_some_and(|rights| !room.is_entitled || rights.may_create(&room.subject));
            covers && is_by_live_device && !room.standing.has_own_certificate
        };
        Ok(found.into_iter().flatten().filter(|room| room.standing.is_certified && !stays_covered(room)).collect())
    }

    pub(crate) async fn list_key_uses(&self, ids: &[KeyId], of_rooms: bool) -> Result<v1::ListKeyUsesResponse, Error> {
        let pages = list_all(|page_token| async move {
            let key_ids = ids.iter().map(|id| id.to_bytes()).collect();
            let request = v1::ListKeyUsesRequest { key_ids, page_token, of_rooms };
            let page = self.core.key_uses_page(&self.core.target(Target::Any), request).await?;
            Ok((vec![(page.certified, page.subjects)], page.next_page_token))
        });
        let mut all = v1::ListKeyUsesResponse::default();
        for (certified, subjects) in pages.await? {
            all.certified.extend(certified);
            all.subjects.extend(subjects);
        }
        Ok(all)
    }

    /// Certifies the users and rooms of a plan, and then signs its ends. A new plan continues an interrupted one.
    pub(crate) async fn sign_key_ends(&self, plan: &EndPlan) -> Result<(), Error> {
        let ids = &plan.key_ids();
        for certificate in &plan.certificates {
            self.put_certificate(certificate.clone(), Purpose::Outlive(ids, None)).await?;
        }
        let certify = |room: RoomCreation| async move {
            let creates = Vec::from_iter(room.is_entitled.then(|| room.subject.to_string()));
            let certificate = UserCertificate { creates, ..unsigned_certificate(&room.creator, room.hash) };
            match self.put_certificate(certificate, Purpose::Outlive(ids, Some(&room.subject))).await {
                // The room may have been removed meanwhile.
                Err(error) if error.code == ErrorCode::Invalid && !self.has_creation(&room).await => Ok(()),
                certified => certified,
            }
        };
        stream::iter(plan.rooms.clone()).map(certify).buffer_unordered(CONCURRENT_ROOMS).try_collect::<()>().await?;

        for end in &plan.ends {
            self.put_key_end(end.clone()).await?;
            if let Some(kept) = end.kept.clone().filter(|_| end.extent() == KeyEndExtent::Certificates) {
                self.put_certificate(kept, Purpose::Plain).await?;
            }
        }
        Ok(())
    }

    async fn has_creation(&self, room: &RoomCreation) -> bool {
        self.creation_of(&room.subject).await.is_ok_and(|found| found.hash == room.hash)
    }

    /// Ends the key of an invitation that was withdrawn or replaced, if this client can.
    pub(crate) async fn end_invitation_key(&self, user: &Handle, key: &[u8]) -> Result<(), Error> {
        let step = format!("end the invitation of {user}");
        match self.check_can_certify(&step).await {
            Err(error) if error.code == ErrorCode::Forbidden => return Ok(()),
            checked => checked?,
        }
        self.put_key_end(unsigned_end(user, KeyId::of(&sha256(key)), KeyEndExtent::Permanent, None)).await
    }

    /// Signs a later end of a user's key that undoes the end of its access, and certifies the `kept` rights again. Any
    /// device may know such an end, even if a restore has taken it from the nodes.
    pub(super) async fn lift_access_end(
        &self,
        user: &Handle,
        key: [u8; 32],
        kept: Option<UserCertificate>,
    ) -> Result<(), Error> {
        let lift = unsigned_end(user, KeyId::of(&key), KeyEndExtent::Certificates, kept);
        self.sign_key_ends(&self.plan_ends(&format!("give {user} access again"), vec![lift]).await?).await
    }

    async fn put_key_end(&self, end: KeyEnd) -> Result<(), Error> {
        let root = self.root().await?;
        let id = KeyId::of(&end.key_id);
        let mut created_ms = self.time_after_end(id);
        if let Some(Ok(key)) = end.kept.as_ref().map(|it| it.key_fingerprint[..].try_into()) {
            // The key's certificates may come from a clock that is ahead of this one.
            for path in self.fetch_certificates(root, key).await?.paths.chunks(1) {
                if self.verify_certificate_paths(key, path).await?.is_some() {
                    created_ms = created_ms.max(first_certificate(path).map_or(0, |first| first.created_ms));
                }
            }
        }
        let end = KeyEnd { root: root_bytes(Some(root)), created_ms, ..end };
        let cluster = self.cluster_id();
        let proof = v1::KeyEndProof {
            end: Some(Signed::sign(cluster, &end, &[&self.identity().device_key])),
            issuer: Some(self.identity().actor_proof(cluster)),
            path: None,
        };
        let request = v1::PutKeyEndRequest { request_id: self.request_id(), proof: Some(proof) };
        self.core.key_end_put(&self.core.target(Target::Any), request).await?;
        self.core.ends.lock().insert(id, End::of(&end));
        Ok(())
    }
}

/// Returns the rights of `certified` that its user still has according to `current`. A node reports `current`, so it can
/// take rights away, but not add any.
pub(super) fn common_rights(mut certified: Certified, current: &Certified) -> Certified {
    certified.is_admin &= current.is_admin;
    certified.creates.retain(|filter| current.creates.iter().any(|held| held.covers(filter)));
    certified
}

/// Returns the unsigned certificate that states these rights for a key.
pub(super) fn certificate_of(rights: &Certified, key: [u8; 32]) -> UserCertificate {
    let mut creates: Vec<String> = rights.creates.iter().map(ToString::to_string).collect();
    creates.sort();
    creates.dedup();
    creates.truncate(CERTIFICATE_FILTERS_MAX);
    UserCertificate { is_admin: rights.is_admin, creates, ..unsigned_certificate(&rights.user, key) }
}
