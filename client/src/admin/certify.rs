//! Creates the cluster's root of trust, and signs certificates. All these calls need the cluster's admin role.

use std::slice;

use unibus_host::files::{Identity, PublicCard, Root};
use unibus_macros::compiled_once;
use unibus_proto::ended::{End, KeyId};
use unibus_proto::id::{ClusterId, Handle};
use unibus_proto::limits::CERTIFICATE_LINKS_MAX;
use unibus_proto::principal::Principal;
use unibus_proto::reason::phrase::NOT_CERTIFIED;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{self, Right, Signed, UserCertificate, UserRole};
use unibus_trust::{Certified, passes_through};

use super::ending::{certificate_of, common_rights};
use crate::rpc::certificates::{check_same_root, root_bytes};
use crate::rpc::paging::list_all;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, Reason, RoomCreation};

unary!(certificate_put, "TrustService/PutCertificate", v1::PutCertificateRequest, v1::PutCertificateResponse);
unary!(read uncertified_page, "TrustService/ListUncertified", v1::ListUncertifiedRequest, v1::ListUncertifiedResponse);

/// The occasion on which a certificate is signed.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'a> {
    Plain,
    /// The certificate makes its key the root, in place of this one.
    NewRoot(Option<Root>),
    /// The certificate must outlive these keys. It is for the room of this subject, if there is one.
    Outlive(&'a [KeyId], Option<&'a Subject>),
}

/// Returns an unsigned certificate that binds a key's fingerprint to a user, and gives no rights.
pub(crate) fn unsigned_certificate(user: &Handle, fingerprint: [u8; 32]) -> UserCertificate {
    UserCertificate { user: user.to_string(), key_fingerprint: fingerprint.to_vec().into(), ..Default::default() }
}

#[compiled_once]
impl Client {
    /// Makes the new identity `recovery` the cluster's root of trust, certifies the caller as an admin, and returns a
    /// client that signs in as the root. Save the identity before the call, so that an interrupted call can be repeated
    /// with it. If the root exists already, a repeated call ignores `is_spare_admin`. A caller without a root adopts
    /// the new one.
    ///
    /// The error is `ALREADY_EXISTS` if the cluster has a root other than `replaced`.
    pub async fn create_root(
        &self,
        recovery: &Identity,
        is_spare_admin: bool,
        replaced: Option<Root>,
    ) -> Result<Self, Error> {
        let root = Root::of(recovery);
        let found = self.cluster_root().await?;
        let exists = found.as_ref().is_some_and(|found| found.fingerprint == root.0[..]);
        if let Some(other) = found.filter(|found| !exists && found.fingerprint != root_bytes(replaced)) {
            let message = format!(
                "create the root: the cluster has the root {} already; nothing was changed. Ask an admin for its \
                 fingerprint, and run: unibusctl trust root FINGERPRINT",
                other.user
            );
            return Err(Error::new(ErrorCode::AlreadyExists, message));
        }

        let client = self.as_user(recovery.clone().with_root(Some(root)));
        if !exists {
            self.register_user(&recovery.public_card(), UserRole::Admin).await?;
            let own =
                UserCertificate { is_admin: true, is_spare_admin, ..unsigned_certificate(&recovery.handle, root.0) };
            client.put_certificate(own, Purpose::NewRoot(replaced)).await?;
        }
        let caller = unsigned_certificate(&self.identity().handle, sha256(self.identity().user_key.as_bytes()));
        client.certify_change(UserCertificate { is_admin: true, ..caller }).await?;
        self.adopt_root(Some(root)).await.map_err(Error::after_partial_effect)?;
        Ok(client)
    }

    /// Returns unsigned certificates for the keys and rights of active users that, according to a node, are not
    /// certified yet. A person must confirm each one before it is signed.
    #[doc(hidden)]
    pub async fn list_uncertified(&self) -> Result<Vec<UserCertificate>, Error> {
        Ok(self.fetch_uncertified().await?.missing)
    }

    /// Returns the users who, according to a node, have lost a key, a device, a right or their access, and whose end
    /// nobody has signed.
    #[doc(hidden)]
    pub async fn list_unended(&self) -> Result<Vec<Handle>, Error> {
        Ok(self.fetch_uncertified().await?.unended.iter().filter_map(|user| user.parse().ok()).collect())
    }

    async fn fetch_uncertified(&self) -> Result<v1::ListUncertifiedResponse, Error> {
        let pages = list_all(|page_token| async move {
            let request = v1::ListUncertifiedRequest { page_token };
            let page = self.core.uncertified_page(&self.core.target(Target::Any), request).await?;
            Ok((vec![(page.missing, page.unended)], page.next_page_token))
        });
        let mut all = v1::ListUncertifiedResponse::default();
        for (missing, unended) in pages.await? {
            all.missing.extend(missing);
            all.unended.extend(unended);
        }
        Ok(all)
    }

    /// Signs and stores a certificate of a user's key and rights, and undoes an earlier end of that user's access. Never
    /// sign one that a node has suggested unless a person has confirmed it. Only `user`, `key_fingerprint`, `is_admin`
    /// and `creates` are used. Repeating the call is harmless.
    pub async fn certify(&self, certificate: UserCertificate) -> Result<(), Error> {
        if let (Ok(user), Ok(key)) = (certificate.user.parse(), certificate.key_fingerprint[..].try_into()) {
            let (_, stored) = self.fetch_standing(&user, key).await?;
            let ends = [self.end_of(KeyId::of(&key)), stored.as_ref().map(End::of)];
            if ends.iter().flatten().any(|end| end.extent == v1::KeyEndExtent::Access) {
                Box::pin(self.lift_access_end(&user, key, None)).await?;
            }
        }
        let certificate = UserCertificate { is_invitation: false, is_spare_admin: false, ..certificate };
        self.put_certificate(certificate, Purpose::Plain).await
    }

    /// Certifies one room, so that all services accept it regardless of its creator. The creator's key gains no right.
    /// A person must first confirm a creation that a node has reported. Repeating the call is harmless.
    #[doc(hidden)]
    pub async fn certify_room(&self, creation: &RoomCreation) -> Result<(), Error> {
        creation.check_certifiable()?;
        let creates = vec![creation.subject.to_string()];
        let certificate = UserCertificate { creates, ..unsigned_certificate(&creation.creator, creation.hash) };
        self.put_certificate(certificate, Purpose::Plain).await
    }

    /// Fails with `FORBIDDEN` if the cluster has no root of trust, or this client's user may not sign certificates under
    /// it. `step` names the operation at the start of the error message.
    #[doc(hidden)]
    pub async fn check_can_certify(&self, step: &str) -> Result<(), Error> {
        self.check_can_certify_without(step, &[]).await
    }

    /// Like [`check_can_certify`](Self::check_can_certify), as if the `ending` keys had ended.
    pub(super) async fn check_can_certify_without(&self, step: &str, ending: &[KeyId]) -> Result<(), Error> {
        let root = self.root().await?;
        let user = &self.identity().handle;
        let key = sha256(self.identity().user_key.as_bytes());
        let answer = self.fetch_certificates(root, key).await?;
        check_same_root(root, answer.root.as_ref())?;

        let mut remedy = format!(
            "Ask a certified admin to do this, or to make {user} one with `unibusctl user role {user} admin` and \
             `unibusctl trust init`"
        );
        for path in &answer.paths {
            let certified = self.verify_certificate_paths(key, slice::from_ref(path)).await?;
            if !certified.is_some_and(|certified| certified.is_admin) {
                continue;
            }
            if passes_through(path, ending) {
                remedy = format!("The certificate of {user} depends on a key that would end, so the root must do this");
            } else if path.links.len() < CERTIFICATE_LINKS_MAX {
                return Ok(());
            } else {
                remedy = format!(
                    "The path from {user} to the root has the maximum of {CERTIFICATE_LINKS_MAX} links, so the root must \
                     run: unibusctl user role {user} admin"
                );
            }
        }
        let message = format!("{step}: {user} {NOT_CERTIFIED} to act as an admin; nothing was changed. {remedy}");
        Err(Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified))
    }

    /// Checks that the caller may certify a new right of `user`, and returns an unsigned certificate for that user, to
    /// which the caller then adds the right.
    pub(super) async fn prepare_certificate(&self, step: &str, user: &Handle) -> Result<UserCertificate, Error> {
        self.check_can_certify(step).await?;
        let fingerprint = self.fetch_signable_fingerprint(user).await?;
        if fingerprint != sha256(&self.user(user).await?.user_key) {
            let message = format!(
                "{step}: the nodes report another key for {user} than the one that was compared on this device; nothing \
                 was changed. Ask {user} for their device id, and run: unibusctl device verify ID {user}"
            );
            return Err(Error::new(ErrorCode::Forbidden, message));
        }
        Ok(unsigned_certificate(user, fingerprint))
    }

    /// Returns the unsigned certificate for a user's new key. It carries over each right that was certified for the
    /// `earlier` key and that the user still has in the cluster. A lying node can thus take rights away, but not add
    /// any.
    pub(super) async fn inherited_certificate(
        &self,
        card: &PublicCard,
        earlier: [u8; 32],
        user: &v1::User,
    ) -> Result<UserCertificate, Error> {
        let key = sha256(&card.user_key);
        // A user is usually revoked before the key is replaced, and the end of that access has the rights.
        let (certified, end) = self.fetch_standing(&card.handle, earlier).await?;
        let rights = certified.or_else(|| Certified::stated_by(&end?.kept?).ok());
        let Some(rights) = rights else { return Ok(unsigned_certificate(&card.handle, key)) };
        Ok(certificate_of(&common_rights(rights, &self.current_rights(user).await?), key))
    }

    /// Returns the rights that a certificate could state for a user, according to the nodes.
    pub(super) async fn current_rights(&self, user: &v1::User) -> Result<Certified, Error> {
        let invalid = |why: String| Error::new(ErrorCode::VersionSkew, format!("rights of {:?}: {why}", user.handle));
        let name: Handle = user.handle.parse().map_err(|why| invalid(format!("{why}")))?;
        let listed = self.list_grants(Some(&Principal::User(name))).await?;
        let grants = listed.into_iter().flat_map(|own| own.grants);
        let creates = grants.filter(|it| it.rights().any(|right| right == Right::Create)).map(|it| it.filter).collect();
        let is_admin = user.role() == UserRole::Admin;
        let stated = UserCertificate { user: user.handle.clone(), is_admin, creates, ..UserCertificate::default() };
        Certified::stated_by(&stated).map_err(|why| invalid(why.to_string()))
    }

    /// Returns the time to sign into a certificate or an end of a key, in milliseconds since the Unix epoch. It is later
    /// than the key's last end, whose signer may have had another clock.
    pub(super) fn time_after_end(&self, id: KeyId) -> u64 {
        self.core.platform.wall_ms().max(self.end_of(id).map_or(0, |end| end.created_ms.saturating_add(1)))
    }

    /// Signs and stores the certificate for a change of a user's key or rights that the nodes have already stored. Does
    /// nothing if the certificate is for the root itself, which has all rights.
    pub(crate) async fn certify_change(&self, certificate: UserCertificate) -> Result<(), Error> {
        let root = self.root().await?;
        if certificate.key_fingerprint == root.0[..] {
            return Ok(());
        }
        Box::pin(self.put_certificate(certificate, Purpose::Plain)).await.map_err(|error| {
            let message = format!(
                "the nodes have stored the change, but storing its certificate has failed: {}; repeat the change to \
                 complete it",
                error.message
            );
            Error { message, ..error }.after_partial_effect()
        })
    }

    pub(super) async fn put_certificate(
        &self,
        certificate: UserCertificate,
        purpose: Purpose<'_>,
    ) -> Result<(), Error> {
        let root = self.root().await?;
        if self.cluster_id() == ClusterId::default() {
            self.who_am_i().await?;
        }

        let cluster = self.cluster_id();
        let created_ms = self.time_after_end(KeyId::of(&certificate.key_fingerprint));
        let certificate = UserCertificate { root: root_bytes(Some(root)), created_ms, ..certificate };
        let link = v1::CertificateLink {
            certificate: Some(Signed::sign(cluster, &certificate, &[&self.identity().device_key])),
            issuer: Some(self.identity().actor_proof(cluster)),
        };
        let mut request =
            v1::PutCertificateRequest { request_id: self.request_id(), link: Some(link), ..Default::default() };
        match purpose {
            Purpose::Plain => {}
            Purpose::NewRoot(replaced) => request.replaced_root = root_bytes(replaced),
            Purpose::Outlive(keys, subject) => {
                request.ending_key_ids = keys.iter().map(|id| id.to_bytes()).collect();
                request.subject = subject.map(Subject::to_string).unwrap_or_default();
            }
        }
        self.core.certificate_put(&self.core.target(Target::Any), request).await.map(drop)
    }
}
