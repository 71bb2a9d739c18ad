//! Verifies the user certificates and key ends of versions 0.3 and 0.4. The access log has replaced them. They remain for
//! the replay of old Raft logs, and as the proof from which an upgrade begins the access log.

use std::fmt;

use prost::Message;
use unibus_proto::ended::{End, EndedKeys, KeyId};
use unibus_proto::id::{ClusterId, Handle};
use unibus_proto::limits::{CERTIFICATE_FILTERS_MAX, CERTIFICATE_LINKS_MAX, CERTIFICATE_PATHS_MAX};
use unibus_proto::signed::{Document, sha256};
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{
    Acceptance, ActorProof, CertificateLink, CertificatePath, DeviceBundle, KeyEnd, KeyEndExtent, KeyEndProof, Signed,
    UserCertificate,
};

use crate::device::verify_bundle;
use crate::{mutants, signatures};

/// Maximum size of a signed certificate, in bytes. Each of its filters takes at most 258 bytes.
const CERTIFICATE_BYTES_MAX: usize = 18 << 10;
/// Number of hexadecimal digits of `SUFFIX` in `agent.NAME.to.USER.SUFFIX`, the subject of the room in which an agent
/// answers a user. The subject has this suffix only after the key of the agent or of the user was replaced.
const ANSWER_ROOM_SUFFIX_DIGITS: usize = 8;

/// The user name and the rights that the access log, or certificates, confirm for a user key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Certified {
    /// The user to whom the key belongs.
    pub user: Handle,
    /// Whether the key may certify other keys, and create rooms under any subject.
    pub is_admin: bool,
    /// Services accept a room that this key has created if its subject matches one of these filters.
    pub creates: Vec<SubjectFilter>,
    /// Whether the key is the root of trust, and its user should be added to new rooms as a second admin who can rescue
    /// them.
    pub is_spare_admin: bool,
}

impl Certified {
    /// Describes the rights of a key that is not the spare admin's.
    #[doc(hidden)]
    pub fn new(user: Handle, is_admin: bool, creates: Vec<SubjectFilter>) -> Self {
        Self { user, is_admin, creates, is_spare_admin: false }
    }

    /// Returns whether services accept a room with this subject that this key has created. Only the agent `NAME` and
    /// the user `USER` may create `agent.NAME.to.USER`.
    pub fn may_create(&self, subject: &Subject) -> bool {
        let answers = subject.as_str().strip_prefix("agent.").and_then(|rest| rest.split_once(".to."));
        let Some((agent, asker)) = answers else {
            return self.is_admin || self.creates.iter().any(|filter| filter.matches(subject));
        };
        let user = self.user.as_str();
        let is_suffix =
            |text: &str| text.len() == ANSWER_ROOM_SUFFIX_DIGITS && text.bytes().all(|c| c.is_ascii_hexdigit());
        agent == user
            || asker == user
            || asker.rsplit_once('.').is_some_and(|(name, end)| name == user && is_suffix(end))
    }

    /// Returns whether the key may create a room under every subject that `filter` matches.
    #[doc(hidden)]
    pub fn covers(&self, filter: &SubjectFilter) -> bool {
        self.is_admin || self.creates.iter().any(|held| held.covers(filter))
    }

    /// Returns whether these rights include all of `other`'s.
    #[doc(hidden)]
    pub fn includes(&self, other: &Self) -> bool {
        (self.is_admin || !other.is_admin) && other.creates.iter().all(|filter| self.covers(filter))
    }

    /// Extracts the user and the rights that one certificate states. Does not check its signature.
    #[doc(hidden)]
    pub fn stated_by(certificate: &UserCertificate) -> Result<Self, CertificateError> {
        let creates = certificate.creates.iter().map(|filter| filter.parse().map_err(forgery_error));
        Ok(Self {
            user: certificate.user.parse().map_err(forgery_error)?,
            is_admin: certificate.is_admin,
            creates: creates.collect::<Result<_, _>>()?,
            is_spare_admin: certificate.is_spare_admin,
        })
    }
}

/// The reason why a key is not certified.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CertificateError {
    /// The key has no certificate.
    Missing,
    /// The key has too many certificate chains, or one chain or certificate is too long.
    Overlong,
    /// A certificate was issued under another root of trust.
    OtherRoot,
    /// A signature is wrong, or the chain of certificates does not lead from the key to the root of trust.
    Forged(String),
}

impl fmt::Display for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => f.write_str("the key has no certificate"),
            Self::Overlong => write!(
                f,
                "the key's certificates exceed the limit of {CERTIFICATE_PATHS_MAX} paths, {CERTIFICATE_LINKS_MAX} links \
                 in a path, or {CERTIFICATE_FILTERS_MAX} filters in a certificate"
            ),
            Self::OtherRoot => f.write_str("the key's certificate belongs to another root"),
            Self::Forged(problem) => write!(f, "the key's certificate is not genuine ({problem})"),
        }
    }
}

impl std::error::Error for CertificateError {}

fn forgery_error(problem: impl fmt::Display) -> CertificateError {
    CertificateError::Forged(problem.to_string())
}

fn require_authentic(holds: bool, problem: &str) -> Result<(), CertificateError> {
    if holds { Ok(()) } else { Err(forgery_error(problem)) }
}

/// Verifies the certificate paths from a user key to the root, and returns the union of their rights. `root` and `key`
/// are fingerprints. One invalid path fails the whole check, because an honest node never stores one.
pub fn verify_certificates(
    cluster: ClusterId,
    root: &[u8; 32],
    key: &[u8; 32],
    paths: &[CertificatePath],
) -> Result<Certified, CertificateError> {
    if paths.len() > CERTIFICATE_PATHS_MAX {
        return Err(CertificateError::Overlong);
    }
    let (first, others) = paths.split_first().ok_or(CertificateError::Missing)?;
    let mut all = verify_path(cluster, root, key, first)?;
    for path in others {
        let one = verify_path(cluster, root, key, path)?;
        require_authentic(one.user == all.user, "its paths name different users")?;
        all.is_admin |= one.is_admin;
        all.is_spare_admin |= one.is_spare_admin;
        all.creates.extend(one.creates);
    }
    Ok(all)
}

/// Like [`verify_certificates`], without the paths through a key that has `ended`. Returns `None` if no path remains.
pub fn verify_unended_certificates(
    cluster: ClusterId,
    root: &[u8; 32],
    key: &[u8; 32],
    paths: &[CertificatePath],
    ended: &EndedKeys,
) -> Result<Option<Certified>, CertificateError> {
    let mut paths = paths.to_vec();
    paths.retain(|path| !is_void(path, |id| ended.get(id)) || mutants::is(mutants::ENDED_KEY_CERTIFIES));
    match verify_certificates(cluster, root, key, &paths) {
        Err(CertificateError::Missing) => Ok(None),
        verified => verified.map(Some),
    }
}

fn verify_path(
    cluster: ClusterId,
    root: &[u8; 32],
    key: &[u8; 32],
    path: &CertificatePath,
) -> Result<Certified, CertificateError> {
    let certificate = verify_certificate_chain(cluster, root, &path.links)?;
    let is_for_key = match (&path.acceptance, certificate.is_invitation) {
        (None, false) => certificate.key_fingerprint == key[..],
        (Some(acceptance), true) => {
            verify_acceptance(cluster, acceptance, &certificate.user, &certificate.key_fingerprint)? == *key
        }
        _ => return Err(forgery_error("an invitation needs an acceptance, and nothing else has one")),
    };
    require_authentic(is_for_key, "it is for another key")?;
    require_authentic(
        key != root || (path.links.len() == 1 && certificate.is_admin),
        "only the root certifies its own key",
    )?;
    Certified::stated_by(&certificate)
}

/// Verifies that a chain of certificates leads to `root`, and returns the first certificate of the chain.
pub fn verify_certificate_chain(
    cluster: ClusterId,
    root: &[u8; 32],
    links: &[CertificateLink],
) -> Result<UserCertificate, CertificateError> {
    if links.len() > CERTIFICATE_LINKS_MAX {
        return Err(CertificateError::Overlong);
    }
    let (first, issuers) = links.split_first().ok_or_else(|| forgery_error("its path is empty"))?;
    let (certificate, mut issuer) = verify_link(cluster, root, first)?;
    for link in issuers {
        let (of_issuer, next) = verify_link(cluster, root, link)?;
        require_authentic(
            of_issuer.key_fingerprint == issuer[..] && of_issuer.is_admin,
            "its issuer is no certified admin",
        )?;
        issuer = next;
    }
    require_authentic(issuer == *root, "its path does not end at the root")?;
    Ok(certificate)
}

/// Verifies one certificate, and returns it with the fingerprint of its issuer's user key.
fn verify_link(
    cluster: ClusterId,
    root: &[u8; 32],
    link: &CertificateLink,
) -> Result<(UserCertificate, [u8; 32]), CertificateError> {
    let incomplete = || forgery_error("a link lacks its certificate or its issuer");
    let signed = link.certificate.as_ref().ok_or_else(incomplete)?;
    let issuer = link.issuer.as_ref().ok_or_else(incomplete)?;
    let certificate: UserCertificate = signed.decode_unverified().map_err(forgery_error)?;
    if signed.encoded_len() > CERTIFICATE_BYTES_MAX || certificate.creates.len() > CERTIFICATE_FILTERS_MAX {
        return Err(CertificateError::Overlong);
    }
    if certificate.root != root[..] {
        return Err(CertificateError::OtherRoot);
    }

    verify_by_device::<UserCertificate>(cluster, signed, issuer)?;

    let issuer = sha256(&issuer.user_key);
    let is_of_root = certificate.key_fingerprint == root[..];
    let has_rights = certificate.is_admin || !certificate.creates.is_empty();
    require_authentic(!is_of_root || issuer == *root, "only the root certifies its own key")?;
    require_authentic(is_of_root || !certificate.is_spare_admin, "only the root can be the spare admin")?;
    require_authentic(!(certificate.is_invitation && has_rights), "an invitation gives no rights")?;
    Ok((certificate, issuer))
}

/// Verifies that the device in `issuer` has signed a document, and belongs to the user key in `issuer`.
fn verify_by_device<D: Document>(
    cluster: ClusterId,
    signed: &Signed,
    issuer: &ActorProof,
) -> Result<D, CertificateError> {
    let bundle = issuer.bundle.as_ref().ok_or_else(|| forgery_error("its issuer has no device"))?;
    let name =
        bundle.decode_unverified::<DeviceBundle>().map_err(forgery_error)?.user.parse().map_err(forgery_error)?;
    let device =
        verify_bundle(cluster, bundle, &name, &issuer.user_key).map_err(|reject| forgery_error(reject.message))?;
    signatures::verify_cached(cluster, signed, &[&device.bundle.ed25519_key]).map_err(forgery_error)
}

/// Verifies the path of an invitation that nobody has accepted yet, and returns its certificate.
pub fn verify_invitation_path(
    cluster: ClusterId,
    root: &[u8; 32],
    path: &CertificatePath,
) -> Result<UserCertificate, CertificateError> {
    let certificate = verify_certificate_chain(cluster, root, &path.links)?;
    require_authentic(certificate.is_invitation, "it is not for an invitation")?;
    Ok(certificate)
}

/// Verifies that a certified admin has signed the end of a key. The caller decides whether that admin's path
/// [is void](is_void), and whether the signing device has ended.
pub fn verify_key_end(cluster: ClusterId, root: &[u8; 32], proof: &KeyEndProof) -> Result<KeyEnd, CertificateError> {
    let (Some(signed), Some(issuer), Some(path)) = (&proof.end, &proof.issuer, &proof.path) else {
        return Err(forgery_error("the end lacks its issuer or the issuer's path"));
    };
    if signed.encoded_len() > CERTIFICATE_BYTES_MAX {
        return Err(CertificateError::Overlong);
    }
    let end: KeyEnd = verify_by_device(cluster, signed, issuer)?;
    if end.root != root[..] {
        return Err(CertificateError::OtherRoot);
    }
    let certified = verify_path(cluster, root, &sha256(&issuer.user_key), path)?;
    require_authentic(certified.is_admin, "its issuer is no certified admin")?;
    let is_complete = end.key_id.len() == size_of::<KeyId>() && end.extent() != KeyEndExtent::Unspecified;
    require_authentic(is_complete, "it lacks its key or its extent")?;
    require_authentic(KeyId::of(&end.key_id) != KeyId::of(root), "the root cannot end")?;
    Ok(end)
}

/// Returns whether the signer of an end is still an admin according to `ended`.
fn has_entitled_signer(proof: &KeyEndProof, ended: &EndedKeys) -> bool {
    let has_ended = proof.issuer.iter().flat_map(signer_ids).any(|id| ended.has_ended(id));
    !has_ended && proof.path.as_ref().is_some_and(|path| !is_void(path, |id| ended.get(id)))
}

/// Returns the `known` ends together with the valid ones among `proofs`.
///
/// An end counts if its signer was an admin according to `known`, even if the signer's own end is among the new ones. So
/// an admin's ends outlast that admin, and a thief can sign none once the theft is known. The signer may also be an admin
/// again only by one of the new ends. An end of the signer's own user key never counts: a later one with a smaller extent
/// would undo that key's revocation.
pub fn learn_key_ends(cluster: ClusterId, root: &[u8; 32], known: &EndedKeys, proofs: &[KeyEndProof]) -> EndedKeys {
    let mut pending: Vec<_> =
        proofs.iter().filter_map(|proof| Some((verify_key_end(cluster, root, proof).ok()?, proof))).collect();
    pending.retain(|(end, proof)| proof.issuer.iter().all(|issuer| signer_ids(issuer)[0] != KeyId::of(&end.key_id)));
    let mut learnt = known.clone();
    loop {
        let count = pending.len();
        pending.retain(|(end, proof)| {
            let counts = has_entitled_signer(proof, known) || has_entitled_signer(proof, &learnt);
            if counts {
                learnt.insert(KeyId::of(&end.key_id), End::of(end));
            }
            !counts
        });
        if pending.len() == count {
            return learnt;
        }
    }
}

/// Returns whether a path passes through a key that has ended, and so counts as missing. `end_of` returns a key's newest
/// end. It checks no signature, because it only takes paths away.
pub fn is_void(path: &CertificatePath, end_of: impl Fn(KeyId) -> Option<End>) -> bool {
    let accepted = path.acceptance.as_ref().and_then(|signed| signed.decode_unverified::<Acceptance>().ok());
    let mut accepted = accepted.map(|acceptance| KeyId::of(&sha256(&acceptance.user_key)));
    path.links.iter().any(|link| {
        let certificate = decode_certificate(link);
        // The issuer's user key is the subject of the next link.
        let device = link.issuer.as_ref().map(|issuer| signer_ids(issuer)[1]);
        let keys = [Some(KeyId::of(&certificate.key_fingerprint)), device, accepted.take()];
        keys.into_iter().flatten().filter_map(&end_of).any(|end| end.voids(certificate.created_ms))
    })
}

/// Returns whether a path would be void if `keys` ended.
pub fn passes_through(path: &CertificatePath, keys: &[KeyId]) -> bool {
    !keys.is_empty() && is_void(path, |id| keys.contains(&id).then_some(End::PERMANENT))
}

/// Returns the ids of a signer's user key and device. It checks no signature.
pub fn signer_ids(signer: &ActorProof) -> [KeyId; 2] {
    let fingerprint = sha256(&signer.user_key);
    let bundle = signer.bundle.as_ref().and_then(|bundle| bundle.decode_unverified::<DeviceBundle>().ok());
    [KeyId::of(&fingerprint), KeyId::of_device(&fingerprint, &bundle.unwrap_or_default().device_id)]
}

/// Decodes the certificate in one link of a certificate chain, without checking its signature.
pub fn decode_certificate(link: &CertificateLink) -> UserCertificate {
    link.certificate.as_ref().and_then(|signed| signed.decode_unverified().ok()).unwrap_or_default()
}

/// Verifies that the invitation key with this `fingerprint` has signed the acceptance of `user`, and returns the
/// fingerprint of the user key that the invited user chose.
pub fn verify_acceptance(
    cluster: ClusterId,
    signed: &Signed,
    user: &str,
    fingerprint: &[u8],
) -> Result<[u8; 32], CertificateError> {
    let acceptance: Acceptance = signed.decode_unverified().map_err(forgery_error)?;
    let mut signers = signed.signatures.iter().map(|signature| &signature.public_key);
    let invitation_key = signers
        .find(|key| *fingerprint == sha256(key)[..])
        .ok_or_else(|| forgery_error("the invitation's key has not signed the acceptance"))?;
    signatures::verify_cached::<Acceptance>(cluster, signed, &[invitation_key, &acceptance.user_key])
        .map_err(forgery_error)?;
    require_authentic(acceptance.user == user, "the acceptance names another user")?;
    Ok(sha256(&acceptance.user_key))
}
