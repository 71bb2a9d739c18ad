//! Stores the cluster's root of trust, and the certificates of user keys. Each certificate is stored with its whole
//! path to the root, so one row answers a device's query however many users there are. A certificate counts until an
//! admin signs the end of a key on its path. A certificate for a single room has the hash of the room's creation event
//! in place of a key.
//!
//! The access log has replaced certificates. The commands here replay old logs, and the rows serve the upgrade.

use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::ended::KeyId;
use unibus_proto::fields::{invalid, parse_hash, reject, require};
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::limits::{CERTIFICATE_LINKS_MAX, CERTIFICATE_PATHS_MAX};
use unibus_proto::log::CertificatePut;
use unibus_proto::row::{CertificatesRow, ClusterRow, DirectoryRow, SubjectRow};
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    Acceptance, ActorProof, CertificateLink, CertificatePath, ClusterRoot, Invitation, Reject, Right, RosterEntry,
    Signed, StoredInvitation, User, UserRole,
};
use unibus_trust::{Certified, decode_certificate, is_void, passes_through, signer_ids, verify_certificate_chain};

use crate::apply::Machine;
use crate::invariants::{self, check_each_row, ensure};
use crate::key::{self, Key, ordinal};
use crate::level::KEY_ENDS_LEVEL;
use crate::meta::key_end::{self, read_end};
use crate::meta::{access_log, user};
use crate::request::run_audited_once;
use crate::room::access;
use crate::rows::{self, Rows};
use crate::step::{CommandReply, Step, done};

/// Maximum total size of one key's certificates, in bytes, because they are sent in a single reply. A typical path
/// takes about 1.5 KiB.
const CERTIFICATES_PER_KEY_BYTES_MAX: usize = 512 << 10;

impl Machine {
    /// Returns the root of the certificates, if there is one. Call it only on the cluster's metadata group.
    pub fn certificate_root(&self) -> Option<ClusterRoot> {
        read_root(self.rows())
    }

    /// Returns the certificate paths from a user key to a root, except void ones. `key` and `root` are fingerprints.
    /// Call it only on the cluster's metadata group.
    pub fn certificates(&self, key: [u8; 32], root: [u8; 32]) -> Vec<CertificatePath> {
        read_certificate_paths(self.rows(), key, root)
    }

    /// Returns the paths that vouch for a room's `creation`: the room's own, or its creator's if those give more. Call
    /// it only on the cluster's metadata group.
    pub fn room_certificates(&self, creation: &RosterEntry, root: [u8; 32]) -> Vec<CertificatePath> {
        let (Some(event), Some(actor)) = (&creation.event, &creation.actor) else { return Vec::new() };
        let own = self.certificates(event.payload_hash(), root);
        let entitles = own.iter().filter_map(stated_rights).any(|rights| !rights.creates.is_empty());
        if entitles || read_end(self.rows(), root, signer_ids(actor)[1]).is_some() {
            return own;
        }
        Some(self.certificates(sha256(&actor.user_key), root)).filter(|paths| !paths.is_empty()).unwrap_or(own)
    }

    /// Refuses a new room if its creator has lost a right that a certificate still states for this subject. Call it
    /// only on the cluster's metadata group.
    pub fn check_entitlement(&self, creator: &Handle, subject: &Subject) -> Result<(), Reject> {
        check_creator_entitlement(self.rows(), creator, subject)
    }
}

fn read_root(rows: &dyn Rows) -> Option<ClusterRoot> {
    rows::get(rows, &Key::Root)
}

pub(crate) fn root_fingerprint(rows: &dyn Rows) -> Option<[u8; 32]> {
    read_root(rows)?.fingerprint[..].try_into().ok()
}

/// Reads the paths of a key that are not void.
fn read_certificate_paths(rows: &dyn Rows, key: [u8; 32], root: [u8; 32]) -> Vec<CertificatePath> {
    let mut paths = rows::get::<CertificatesRow>(rows, &Key::Certificates(key, root)).unwrap_or_default().paths;
    paths.retain(|path| !is_void(path, |id| read_end(rows, root, id)));
    paths
}

/// Returns a key's certificate paths, grouped by the fingerprint of their root. A cluster may have had several roots.
fn read_paths_by_root(rows: &dyn Rows, key: [u8; 32]) -> Vec<([u8; 32], Vec<CertificatePath>)> {
    let (from, to) = key::range_of(&[&[ordinal::CERTIFICATES], &key[..]].concat());
    let found = rows.scan(&from, &to, usize::MAX).into_iter().filter_map(|(place, value)| {
        let Some(Key::Certificates(_, root)) = Key::parse(&place) else { return None };
        Some((root, rows::decode::<CertificatesRow>(&place, value).paths))
    });
    found.collect()
}

/// Returns the user and the rights that a stored certificate path confirms. The path was verified when it was stored.
fn stated_rights(path: &CertificatePath) -> Option<Certified> {
    Certified::stated_by(&decode_certificate(path.links.first()?)).ok()
}

/// Returns the rights that a certificate may currently state for a user, based on the user's role and personal grants.
/// Grants to roles do not count.
fn current_rights(rows: &dyn Rows, user: &User) -> Option<Certified> {
    let mut grants = access::read_access_row(rows, true, &user.handle).grants;
    grants.retain(|grant| grant.rights.contains(&Right::Create.into()));
    let creates = grants.iter().filter_map(|grant| grant.filter.parse().ok()).collect();
    Some(Certified::new(user.handle.parse().ok()?, user.role() == UserRole::Admin, creates))
}

pub(crate) fn put_certificate(step: &mut Step<'_>, put: &CertificatePut) -> Result<CommandReply, Reject> {
    run_audited_once(step, put, |step| {
        let link = put.link.clone().unwrap_or_default();
        let issuer = require_admin_issuer(step.rows, &put.actor, link.issuer.as_ref())?;
        let certificate = decode_certificate(&link);
        let root = parse_hash(&certificate.root, "root of a certificate")?;
        let key = parse_hash(&certificate.key_fingerprint, "key of a certificate")?;
        let makes_root = key == root;
        check_root(step.rows, root, makes_root.then_some(&put.replaced_root[..]))?;

        let ending: Vec<KeyId> = put.ending_key_ids.iter().map(|id| KeyId::of(id)).collect();
        let links = [vec![link], find_issuer_chain(step.rows, &put.actor, issuer, root, &ending)?].concat();
        verify_certificate_chain(step.cluster, &root, &links).map_err(invalid)?;
        let stated = Certified::stated_by(&certificate).map_err(invalid)?;
        require(!makes_root || (stated.is_admin && certificate.user == put.actor), || {
            invalid("certificate: a root must certify itself as an admin, under its own name")
        })?;
        let (key, acceptance) = match certificate.is_invitation {
            true => invitee_fingerprint_and_acceptance(step.rows, &stated.user, key)?,
            false if is_room_certificate(step.rows, &stated, key, &put.subject) => (key, None),
            false => check_stated_rights(step.rows, &stated, key).map(|()| (key, None))?,
        };

        store_certificate_path(step.rows, key, root, CertificatePath { links, acceptance }, &ending)?;
        if makes_root {
            let key_ends = key_end::combined_marks(step.rows, root);
            let row = ClusterRoot { user: certificate.user, fingerprint: certificate.root, key_ends, access: None };
            rows::put(step.rows, &Key::Root, &row);
        }
        Ok(done())
    })
}

/// Checks that `actor` is an active admin whose user key is that of `issuer`, and returns the key's fingerprint.
pub(crate) fn require_admin_issuer(
    rows: &dyn Rows,
    actor: &str,
    issuer: Option<&ActorProof>,
) -> Result<[u8; 32], Reject> {
    user::require_admin_actor(rows, actor)?;
    let key = issuer.map(|issuer| issuer.user_key.clone()).unwrap_or_default();
    require(user::find_user(rows, actor).is_some_and(|admin| admin.user_key == key), || {
        reject(ErrorCode::Forbidden, format!("certificate: it is not signed by {actor}, who sends it"))
    })?;
    Ok(sha256(&key))
}

/// Checks that `named`, the root of trust that a certificate names, is the cluster's root. A certificate that sets a
/// new root passes the old one as `replaced`. It is also accepted if that is the cluster's root, or if the cluster has
/// none.
pub(crate) fn check_root(rows: &dyn Rows, named: [u8; 32], replaced: Option<&[u8]>) -> Result<(), Reject> {
    let Some(ClusterRoot { user, fingerprint, .. }) = read_root(rows) else {
        return require(replaced.is_some(), || {
            let message = "certificate: the cluster has no root; an admin must run: unibusctl trust init";
            reject(ErrorCode::Forbidden, message)
        });
    };
    if fingerprint == named[..] || replaced == Some(&fingerprint[..]) {
        return Ok(());
    }
    let code = if replaced.is_some() { ErrorCode::AlreadyExists } else { ErrorCode::Forbidden };
    let message = format!(
        "certificate: it names another root than the cluster's, which is the user {user}. Ask the holder of that \
         identity for its fingerprint, and run: unibusctl trust root FINGERPRINT"
    );
    Err(reject(code, message))
}

/// Returns the links of the shortest path that certifies the key of `name` as an admin, and avoids the `ending` keys.
pub(crate) fn find_admin_path(
    rows: &dyn Rows,
    name: &str,
    key: [u8; 32],
    root: [u8; 32],
    ending: &[KeyId],
) -> Result<Vec<CertificateLink>, Reject> {
    let mut paths = read_certificate_paths(rows, key, root);
    paths.retain(|path| stated_rights(path).is_some_and(|it| it.is_admin));
    let condition = if paths.is_empty() { "" } else { " without the key that is ending" };
    paths.retain(|path| !passes_through(path, ending));
    paths.into_iter().map(|path| path.links).min_by_key(Vec::len).ok_or_else(|| {
        let message = format!(
            "certificate: {name} is not certified as an admin{condition}; the root or a certified admin must run: \
             unibusctl trust init"
        );
        reject(ErrorCode::Forbidden, message)
    })
}

/// Returns the links that follow a new certificate from the issuer `name`. There are none if the issuer is the root.
fn find_issuer_chain(
    rows: &dyn Rows,
    name: &str,
    key: [u8; 32],
    root: [u8; 32],
    ending: &[KeyId],
) -> Result<Vec<CertificateLink>, Reject> {
    if key == root {
        return Ok(Vec::new());
    }
    let links = find_admin_path(rows, name, key, root, ending)?;
    require(links.len() < CERTIFICATE_LINKS_MAX, || {
        let message = format!(
            "certificate: its path through {name} would exceed the limit of {CERTIFICATE_LINKS_MAX} links; the root must \
             run: unibusctl user role {name} admin"
        );
        reject(ErrorCode::QuotaExceeded, message)
    })?;
    Ok(links)
}

/// Returns whether a certificate is for exactly one existing room: it must name that room's creator, and give no right
/// but that to the room's subject. `creation` must be the hash of the event that created the room. A certificate without
/// any right is for the room of `subject`.
fn is_room_certificate(rows: &dyn Rows, stated: &Certified, creation: [u8; 32], subject: &str) -> bool {
    let subject = match &stated.creates[..] {
        [] => subject,
        [filter] => filter.as_str(),
        _ => return false,
    };
    let entry = rows::get::<SubjectRow>(rows, &Key::Subject(subject))
        .and_then(|row| RoomId::from_bytes(&row.room_id).ok())
        .and_then(|room| rows::get::<DirectoryRow>(rows, &Key::Directory(room)));
    entry.is_some_and(|entry| {
        // The directory lacks the creators of rooms that are older than quotas.
        let names_creator = entry.creator.is_empty() || entry.creator == stated.user.as_str();
        entry.event_hash == creation[..] && names_creator && !stated.is_admin
    })
}

/// Deletes the certificates of a removed room.
pub(crate) fn delete_room_certificates(rows: &mut dyn Rows, entry: &DirectoryRow) {
    let Ok(creation) = <[u8; 32]>::try_from(&entry.event_hash[..]) else { return };
    for (root, _) in read_paths_by_root(rows, creation) {
        rows::delete(rows, &Key::Certificates(creation, root));
    }
}

/// Checks that a certificate is for a user's current key, and states no right that the user lacks.
fn check_stated_rights(rows: &dyn Rows, stated: &Certified, key: [u8; 32]) -> Result<(), Reject> {
    let name = &stated.user;
    let user = user::require_user(rows, name)?;
    require(sha256(&user.user_key) == key, || {
        invalid(format!("certificate: the cluster has another key for {name}; compare the fingerprints with that user"))
    })?;
    require(current_rights(rows, &user).is_some_and(|rights| rights.includes(stated)), || {
        invalid(format!("certificate: it states a right that {name} lacks; give the role or the grant first"))
    })
}

/// Returns the fingerprint under which an invitation's certificate is stored, and the acceptance if there is one. The
/// fingerprint is that of the invitation's key until the invitation is accepted, and then that of the new user's key.
fn invitee_fingerprint_and_acceptance(
    rows: &dyn Rows,
    user: &Handle,
    key: [u8; 32],
) -> Result<([u8; 32], Option<Signed>), Reject> {
    let row = rows::get::<StoredInvitation>(rows, &Key::Invitation(user.as_str()))
        .filter(|row| invitation_key_fingerprint(row) == Some(key))
        .ok_or_else(|| {
            invalid(format!("certificate: {user} has no invitation with this key; invite the user again"))
        })?;
    Ok((accepted_key_fingerprint(&row).unwrap_or(key), row.acceptance))
}

fn invitation_key_fingerprint(row: &StoredInvitation) -> Option<[u8; 32]> {
    Some(sha256(&row.invitation.as_ref()?.decode_unverified::<Invitation>().ok()?.invitation_key))
}

fn accepted_key_fingerprint(row: &StoredInvitation) -> Option<[u8; 32]> {
    Some(sha256(&row.acceptance.as_ref()?.decode_unverified::<Acceptance>().ok()?.user_key))
}

/// Stores a verified certificate path, and deletes the void paths and those that it supersedes. Does nothing if a path
/// that avoids the `ending` keys supersedes the new one.
fn store_certificate_path(
    rows: &mut dyn Rows,
    key: [u8; 32],
    root: [u8; 32],
    new: CertificatePath,
    ending: &[KeyId],
) -> Result<(), Reject> {
    let mut paths = read_certificate_paths(rows, key, root);
    let user = |path: &CertificatePath| stated_rights(path).map(|stated| stated.user);
    if let Some(other) = paths.first().and_then(user).filter(|other| Some(other) != user(&new).as_ref()) {
        let message = format!("certificate: this key belongs to {other}; give each user an identity of their own");
        return Err(reject(ErrorCode::AlreadyExists, message));
    }
    // An admin certificate does not supersede one with filters, because the next key of a demoted admin inherits those
    // filters.
    let says_all = |one: Certified, other: Certified| {
        one.includes(&other) && other.creates.iter().all(|filter| one.creates.iter().any(|held| held.covers(filter)))
    };
    let supersedes = |one: &CertificatePath, other: &CertificatePath| {
        let is_as_short = one.links.len() <= other.links.len();
        is_as_short && stated_rights(one).zip(stated_rights(other)).is_some_and(|(one, other)| says_all(one, other))
    };
    if paths.iter().any(|known| supersedes(known, &new) && !passes_through(known, ending)) {
        return Ok(());
    }

    paths.retain(|known| !supersedes(&new, known));
    paths.push(new);
    let row = CertificatesRow { paths };
    require(row.paths.len() <= CERTIFICATE_PATHS_MAX && row.encoded_len() <= CERTIFICATES_PER_KEY_BYTES_MAX, || {
        let message = format!(
            "certificate: the key's certificates would exceed the limit of {CERTIFICATE_PATHS_MAX}, or of 512 KiB; grant \
             `create` on one filter that covers several earlier ones"
        );
        reject(ErrorCode::QuotaExceeded, message)
    })?;
    rows::put(rows, &Key::Certificates(key, root), &row);
    Ok(())
}

/// Deletes the certificates of an invitation that was accepted, withdrawn or replaced. If it was accepted, the
/// certificates move to the new user's key.
pub(crate) fn retire_invitation_certificates(rows: &mut dyn Rows, invitation: &StoredInvitation) {
    let Some(key) = invitation_key_fingerprint(invitation) else { return };
    let is_pending = |path: &CertificatePath| {
        path.acceptance.is_none() && path.links.first().is_some_and(|link| decode_certificate(link).is_invitation)
    };
    for (root, paths) in read_paths_by_root(rows, key).into_iter().filter(|(_, paths)| paths.iter().all(is_pending)) {
        rows::delete(rows, &Key::Certificates(key, root));
        let Some(user_key) = accepted_key_fingerprint(invitation) else { continue };
        for path in paths {
            // An invitee who brings another user's key stays uncertified, which `status` reports.
            let accepted = CertificatePath { acceptance: invitation.acceptance.clone(), ..path };
            store_certificate_path(rows, user_key, root, accepted, &[]).ok();
        }
    }
}

/// Refuses a new room if its creator has lost a right that a certificate still states for this subject, because services
/// would trust the room. That lasts until the access log has begun.
pub(crate) fn check_creator_entitlement(rows: &dyn Rows, creator: &Handle, subject: &Subject) -> Result<(), Reject> {
    if access_log::has_begun(rows) {
        return Ok(());
    }
    let user = user::require_user(rows, creator)?;
    let key = sha256(&user.user_key);
    let level = rows::get::<ClusterRow>(rows, &Key::Cluster).map_or(0, |cluster| cluster.feature_level);
    // Nobody can sign an end under a replaced root.
    let paths: Vec<_> = match root_fingerprint(rows).filter(|_| level >= KEY_ENDS_LEVEL) {
        Some(root) => read_certificate_paths(rows, key, root),
        None => read_paths_by_root(rows, key).into_iter().flat_map(|(_, paths)| paths).collect(),
    };
    let is_certified = paths.iter().filter_map(stated_rights).any(|stated| stated.may_create(subject));
    require(!is_certified || current_rights(rows, &user).is_some_and(|rights| rights.may_create(subject)), || {
        let message = format!(
            "{creator} may not create {subject}: services would trust the room because of a role or grant that {creator} \
             no longer has. An admin can allow it with `unibusctl grant add {creator} create {subject}`, or end that \
             trust with `unibusctl trust init`"
        );
        reject(ErrorCode::Forbidden, message)
    })
}

/// Fails if `user` is the root of trust. The root's key, role and access must not be taken away, because the root must
/// be able to act after any other loss.
pub(crate) fn check_not_root(rows: &dyn Rows, user: &Handle) -> Result<(), Reject> {
    require(read_root(rows).is_none_or(|root| root.user != user.as_str()), || {
        let message = format!(
            "user {user} is the cluster's root, and keeps its key, role and access. If its identity is lost or has leaked, \
             first run: unibusctl trust init --replace"
        );
        reject(ErrorCode::Forbidden, message)
    })
}

/// Checks that all paths in a row name the same user and that row's root. Unless the access log or an opening has taken
/// over, the root must be an active admin who still has the root key.
pub(crate) fn check_invariants(rows: &dyn Rows, was_closed: bool) -> invariants::Result {
    check_each_row::<ClusterRoot>(rows, &[ordinal::ROOT], |_, root| {
        if was_closed || access_log::has_begun(rows) {
            return Ok(());
        }
        let admin = user::find_user(rows, &root.user).filter(user::is_active_admin);
        ensure(admin.is_some_and(|it| root.fingerprint == sha256(&it.user_key)[..]), || "no such active admin".into())
    })?;
    check_each_row::<CertificatesRow>(rows, &[ordinal::CERTIFICATES], |key, row| {
        let Key::Certificates(_, root) = key else { return Ok(()) };
        let stated: Vec<_> = row.paths.iter().filter_map(|path| path.links.first()).map(decode_certificate).collect();
        ensure(!stated.is_empty() && stated.len() == row.paths.len(), || "it or one of its paths is empty".into())?;
        ensure(stated.iter().all(|it| it.root == root[..] && it.user == stated[0].user), || "its paths differ".into())
    })?;
    key_end::check_invariants(rows)
}
