//! Begins the access log of a cluster whose root is from version 0.3 or 0.4. The first entries state what the old
//! certificates and ends prove, and the nodes' rows can only take away from that.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use unibus_host::files::Root;
use unibus_macros::compiled_once;
use unibus_proto::ended::{End, EndedKeys, KeyId};
use unibus_proto::id::Handle;
use unibus_proto::reason::phrase::NOT_CERTIFIED;
use unibus_proto::row::LoggedUser;
use unibus_proto::signed::sha256;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{self, AccessChange, CertificatePath, GetCertificatesResponse, UserRole, UserStatus};
use unibus_trust::access::Head;
use unibus_trust::{
    Certified, decode_certificate, is_void, learn_key_ends, verify_invitation, verify_invitation_path,
    verify_key_change, verify_key_end, verify_unended_certificates,
};

use super::user_change;
use crate::rpc::creation::SignedCreation;
use crate::rpc::directory::create_grant;
use crate::rpc::paging::list_all;
use crate::rpc::root::root_bytes;
use crate::rpc::signing::node_lie_error;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, Reason};

unary!(read certificates_get, "TrustService/GetCertificates", v1::GetCertificatesRequest, GetCertificatesResponse);
unary!(read key_ends_page, "TrustService/ListKeyEnds", v1::ListKeyEndsRequest, v1::ListKeyEndsResponse);

/// Number of users or rooms that are looked up at a time.
const CONCURRENT_LOOKUPS: usize = 16;
/// Number of ids in one `Ended` change, which then takes about 70 KiB of an entry.
const ENDED_IDS_MAX: usize = 4_000;

/// The root and the ends against which old certificates are verified.
struct OldTrust<'a> {
    client: &'a Client,
    root: Root,
    ended: EndedKeys,
}

/// A user as the log will state them.
struct MigratedUser {
    name: Handle,
    /// `None` for an active user whose key or role has no certificate. A person must confirm such a user.
    state: Option<LoggedUser>,
    creates: Vec<SubjectFilter>,
    /// The keys and devices that the user has lost, and whose end nobody has signed.
    unended: Vec<KeyId>,
    /// True if the certificates and the nodes' rows say the same.
    is_exact: bool,
}

impl MigratedUser {
    fn active_rights(&self) -> Option<([u8; 32], Certified)> {
        let state = self.state.as_ref().filter(|state| !state.is_revoked)?;
        Some((sha256(&state.user_key), Certified::new(self.name.clone(), state.is_admin, self.creates.clone())))
    }
}

#[compiled_once]
impl Client {
    /// Begins the access log from the certificates of version 0.3 or 0.4, and leaves out the users and rights that have
    /// none. Returns false if the log has begun, or the cluster does not have this client's root. Fails with `FORBIDDEN`
    /// unless the caller has a certificate as an admin.
    #[doc(hidden)]
    pub async fn migrate_certificates(&self) -> Result<bool, Error> {
        let Some(root) = self.cluster_root().await? else { return Ok(false) };
        if root.access.is_some_and(|head| head.height > 0) {
            return Ok(false);
        }
        // A device that has seen entries hands them in here, and must not begin another log.
        Ok(self.access_log().await?.head().height == 0 && self.migrate(true).await?)
    }

    /// Begins the log if the caller may, and nothing needs a person's confirmation. Returns whether to read it again.
    pub(super) async fn migrate_if_complete(&self) -> Result<bool, Error> {
        let known = self.known_access();
        let _turn = known.appending.lock().await;
        if known.has_tried_migration.load(Ordering::Relaxed) {
            return Ok(self.known_head().is_some());
        }
        let has_begun = match self.migrate(false).await {
            Err(error) if error.code == ErrorCode::Forbidden => false,
            migrated => migrated?,
        };
        known.has_tried_migration.store(true, Ordering::Relaxed);
        Ok(has_begun)
    }

    fn migrate(&self, may_differ: bool) -> BoxFuture<'_, Result<bool, Error>> {
        Box::pin(async move {
            let root = self.root().await?;
            let own = self.fetch_certificates(root, self.own_fingerprint()).await?;
            if own.root.is_none_or(|found| found.fingerprint != root.0[..]) {
                return Ok(false);
            }
            let trust = OldTrust { client: self, root, ended: self.fetch_old_ends(root).await? };
            let path = trust.find_admin_path(&own.paths)?;
            let users = trust.read_users().await?;
            if !may_differ && !users.iter().all(|user| user.is_exact) {
                return Ok(false);
            }

            let mut records = self.seal_as_admin(Head::default(), trust.first_changes(&users).await?);
            if let Some(seal) = records[0].seal.as_mut().filter(|_| self.own_fingerprint() != root.0) {
                seal.path = Some(path);
            }
            let first = Head::default().next(&records[0].entry);
            records.extend(self.seal_as_admin(first, trust.later_changes(&users).await?));
            match self.send_records(1, &records).await {
                // Another admin was faster.
                Err(error) if error.code == ErrorCode::SequenceMismatch => {}
                sent => {
                    sent?;
                    self.take_own_records(Head::default(), records).await?;
                }
            }
            Ok(true)
        })
    }

    /// Returns whether a certificate or an end of version 0.3 or 0.4 proves that `key` was certified for `user`.
    pub(crate) async fn had_certificate(&self, user: &Handle, key: [u8; 32]) -> Result<bool, Error> {
        let root = self.root().await?;
        let answer = self.fetch_certificates(root, key).await?;
        let trust = OldTrust { client: self, root, ended: EndedKeys::default() };
        let end = answer.end.and_then(|proof| verify_key_end(self.cluster_id(), &root.0, &proof).ok());
        let is_kept =
            end.and_then(|end| end.kept).is_some_and(|it| it.user == user.as_str() && it.key_fingerprint == key[..]);
        Ok(is_kept || trust.verify(key, &answer.paths)?.is_some_and(|certified| certified.user == *user))
    }

    /// Returns the ends that this device remembers, together with the verified ones of the nodes.
    async fn fetch_old_ends(&self, root: Root) -> Result<EndedKeys, Error> {
        let proofs = list_all(|page_token| async move {
            let request = v1::ListKeyEndsRequest { known: Vec::new(), page_token };
            let page = self.core.key_ends_page(&self.core.target(Target::Any), request).await?;
            Ok((page.ends, page.next_page_token))
        });
        let proofs = proofs.await?;
        Ok(learn_key_ends(self.cluster_id(), &root.0, &self.known_ends(), &proofs))
    }

    /// Fetches the old certificates that lead from the key with fingerprint `key` to `root`, without verifying them.
    pub(super) async fn fetch_certificates(&self, root: Root, key: [u8; 32]) -> Result<GetCertificatesResponse, Error> {
        let request = v1::GetCertificatesRequest { root: root_bytes(Some(root)), key_fingerprint: key.to_vec().into() };
        self.core.certificates_get(&self.core.target(Target::Any), request).await
    }
}

impl OldTrust<'_> {
    fn verify(&self, key: [u8; 32], paths: &[CertificatePath]) -> Result<Option<Certified>, Error> {
        verify_unended_certificates(self.client.cluster_id(), &self.root.0, &key, paths, &self.ended)
            .map_err(|why| node_lie_error(format!("certificates of the key {}: {why}", hex::encode(key))))
    }

    /// Returns the one of the caller's `paths` that makes it an admin.
    fn find_admin_path(&self, paths: &[CertificatePath]) -> Result<CertificatePath, Error> {
        let user = &self.client.identity().handle;
        for path in paths {
            let certified = self.verify(self.client.own_fingerprint(), slice::from_ref(path))?;
            if certified.is_some_and(|certified| certified.is_admin && certified.user == *user) {
                return Ok(path.clone());
            }
        }
        let message = format!(
            "begin the access log: {user} {NOT_CERTIFIED} to act as an admin; nothing was changed. A certified admin or \
             the root must run `unibusctl trust init`; if all are lost, run: unibusctl trust init --replace"
        );
        Err(Error::new(ErrorCode::Forbidden, message).because(Reason::NotCertified))
    }

    async fn read_users(&self) -> Result<Vec<MigratedUser>, Error> {
        let rows = self.client.list_users().await?;
        let creates = &self.client.list_create_grants().await?;
        let read = |row: v1::User| async move {
            let granted = creates.get(&row.handle).map_or(&[][..], Vec::as_slice);
            self.read_user(row, granted).await
        };
        let mut users: Vec<_> = stream::iter(rows).map(read).buffered(CONCURRENT_LOOKUPS).try_collect().await?;

        // Earlier releases let several names share a key, but the log gives it to one.
        users.sort_by_key(|user| user.active_rights().is_none());
        let mut keys = BTreeSet::new();
        for user in &mut users {
            if user.state.as_ref().is_some_and(|state| !keys.insert(state.user_key.clone())) {
                user.state = None;
                user.is_exact = false;
            }
        }
        Ok(users)
    }

    /// Compares a user's `row`, and the `create` filters that the nodes have `granted`, with the user's certificates.
    async fn read_user(&self, row: v1::User, granted: &[SubjectFilter]) -> Result<MigratedUser, Error> {
        let cluster = self.client.cluster_id();
        let name: Handle = row.handle.parse().map_err(|why| node_lie_error(format!("list of users: {why}")))?;
        let key = sha256(&row.user_key);
        let answer = self.client.fetch_certificates(self.root, key).await?;
        let certified = self.verify(key, &answer.paths)?.filter(|certified| certified.user == name);

        let has_ended = self.ended.has_ended(KeyId::of(&key));
        let is_revoked = row.status() == UserStatus::Revoked;
        let is_admin = row.role() == UserRole::Admin;
        // The end of a user's access names the rights that a reinstatement gives back.
        let kept = || {
            let end = verify_key_end(cluster, &self.root.0, answer.end.as_ref()?).ok()?;
            let is_newest =
                end.key_id == KeyId::of(&key).0[..] && self.ended.get(KeyId::of(&key)) == Some(End::of(&end));
            Certified::stated_by(&end.kept?).ok().filter(|kept| is_newest && kept.user == name)
        };
        let rights = certified.clone().or_else(|| kept().filter(|_| has_ended));
        let is_proven_admin = rights.as_ref().is_some_and(|rights| rights.is_admin);
        let mut creates = granted.to_vec();
        creates.retain(|filter| rights.as_ref().is_some_and(|rights| rights.covers(filter)));

        let is_proven = certified.is_some() && (is_proven_admin || !is_admin);
        let state = (is_revoked || has_ended || is_proven).then(|| LoggedUser {
            user_key: row.user_key.clone(),
            is_admin: is_admin && is_proven_admin,
            is_revoked: is_revoked || has_ended,
        });
        let unended = self.find_unended(&name, &row).await?;
        let in_rows = Certified::new(name.clone(), is_admin, granted.to_vec());
        let is_exact = match &certified {
            Some(certified) => !is_revoked && certified.includes(&in_rows) && in_rows.includes(certified),
            None => is_revoked,
        };
        Ok(MigratedUser { name, state, creates, is_exact: is_exact && unended.is_empty(), unended })
    }

    /// Returns the user's revoked devices and replaced key, as far as they have no signed end.
    async fn find_unended(&self, name: &Handle, row: &v1::User) -> Result<Vec<KeyId>, Error> {
        let key = sha256(&row.user_key);
        let devices = self.client.revoked_devices(name, key, &Default::default()).await?;
        let mut lost: Vec<KeyId> = devices.iter().map(|device| KeyId::of_device(&key, &device.0)).collect();
        let change = row.key_change.as_ref().and_then(|proof| verify_key_change(self.client.cluster_id(), proof).ok());
        let replaced = change.filter(|change| change.user == row.handle && change.user_key == row.user_key);
        lost.extend(replaced.map(|change| KeyId::of(&change.previous_key_fingerprint)));
        lost.retain(|id| self.ended.get(*id).is_none());
        Ok(lost)
    }

    /// Returns the changes of height 1: the root, and the admin who seals the entry.
    async fn first_changes(&self, users: &[MigratedUser]) -> Result<Vec<AccessChange>, Error> {
        let paths = self.client.fetch_certificates(self.root, self.root.0).await?.paths;
        let missing = || node_lie_error(format!("a node reports the root {}, but not its user", self.root));
        let certified = self.verify(self.root.0, &paths)?.ok_or_else(missing)?;

        let mut changes = Vec::new();
        for user in users.iter().filter(|user| self.is_first(user)) {
            changes.extend(user.state.iter().map(|state| user_change(user.name.as_str(), state, Vec::new())));
        }
        let has_root = |user: &MigratedUser| user.active_rights().is_some_and(|(key, _)| key == self.root.0);
        if !users.iter().any(has_root) {
            return Err(missing());
        }
        changes
            .push(v1::AccessRoot { user: certified.user.to_string(), is_spare_admin: certified.is_spare_admin }.into());
        Ok(changes)
    }

    fn is_first(&self, user: &MigratedUser) -> bool {
        user.active_rights().is_some_and(|(key, _)| key == self.root.0 || key == self.client.own_fingerprint())
    }

    /// Returns the changes for all other users, and for the grants, invitations, ends and rooms.
    async fn later_changes(&self, users: &[MigratedUser]) -> Result<Vec<AccessChange>, Error> {
        let mut changes = Vec::new();
        for user in users {
            let Some(state) = &user.state else { continue };
            changes.extend((!self.is_first(user)).then(|| user_change(user.name.as_str(), state, Vec::new())));
            changes.extend(user.creates.iter().map(|filter| create_grant(&user.name, filter)));
        }
        changes.extend(self.read_invitations(users).await?);

        let active: BTreeMap<[u8; 32], Certified> = users.iter().filter_map(MigratedUser::active_rights).collect();
        let permanent = self.ended.ended_ids().filter(|id| self.ended.get(*id).is_some_and(End::is_permanent));
        let mut ended: BTreeSet<KeyId> = permanent.chain(users.iter().flat_map(|user| user.unended.clone())).collect();
        for key in active.keys() {
            ended.remove(&KeyId::of(key));
        }
        let ids: Vec<_> = ended.iter().map(|id| id.to_bytes()).collect();
        changes.extend(ids.chunks(ENDED_IDS_MAX).map(|ids| v1::AccessEnded { key_ids: ids.to_vec() }.into()));

        let names: Vec<Handle> = users.iter().map(|user| user.name.clone()).collect();
        let list = |name: Handle| async move { self.client.list_creations(&name).await };
        let created: Vec<_> = stream::iter(names).map(list).buffered(CONCURRENT_LOOKUPS).try_concat().await?;
        let read = |room: v1::CreatedRoom| self.read_room(room, &active, &ended);
        let rooms: Vec<_> = stream::iter(created).map(read).buffered(CONCURRENT_LOOKUPS).try_collect().await?;
        changes.extend(rooms.into_iter().flatten());
        Ok(changes)
    }

    /// Returns the changes that open the certified invitations which are still valid.
    async fn read_invitations(&self, users: &[MigratedUser]) -> Result<Vec<AccessChange>, Error> {
        let cluster = self.client.cluster_id();
        let mut changes = Vec::new();
        for stored in self.client.list_invitations().await?.into_iter().filter(|stored| stored.acceptance.is_none()) {
            let signed = stored.invitation.unwrap_or_default();
            let Ok((invitation, _)) = verify_invitation(cluster, &signed, &stored.actor.unwrap_or_default()) else {
                continue;
            };
            let v1::Invitation { user, expires_ms, .. } = invitation;
            if expires_ms <= self.client.core.cluster_ms() || users.iter().any(|known| known.name.as_str() == user) {
                continue;
            }
            let key = sha256(&invitation.invitation_key);
            let certifies = |path: &CertificatePath| {
                let certificate = verify_invitation_path(cluster, &self.root.0, path);
                !is_void(path, |id| self.ended.get(id))
                    && certificate.is_ok_and(|it| it.user == user && it.key_fingerprint == key[..])
            };
            if self.client.fetch_certificates(self.root, key).await?.paths.iter().any(certifies) {
                changes.push(v1::AccessInvite { user, key_fingerprint: key.to_vec().into(), expires_ms }.into());
            }
        }
        Ok(changes)
    }

    /// Returns the change that keeps a room as valid as its certificates make it, unless its creator's rights among the
    /// `active` users do so. `ended` are the keys and devices that the log will end.
    async fn read_room(
        &self,
        room: v1::CreatedRoom,
        active: &BTreeMap<[u8; 32], Certified>,
        ended: &BTreeSet<KeyId>,
    ) -> Result<Option<AccessChange>, Error> {
        let Ok(subject) = room.subject.parse() else { return Ok(None) };
        let SignedCreation { creation, creator, .. } =
            match self.client.fetch_signed_creation(&subject, None, Some(self.root)).await {
                Err(error) if error.is_transient() => return Err(error),
                // A removed or damaged room must not keep the log from all others.
                Err(_) => return Ok(None),
                Ok(signed) => signed,
            };

        let first = creator.paths.first().and_then(|path| path.links.first()).map(decode_certificate);
        let has_own_certificate = first.is_some_and(|first| first.key_fingerprint == creation.hash[..]);
        let key = if has_own_certificate { creation.hash } else { creation.fingerprint };
        let device = KeyId::of_device(&creation.fingerprint, &creation.device.id.0);
        let counts =
            |it: &Certified| it.user == creation.creator && (has_own_certificate || !self.ended.has_ended(device));
        let Some(certified) = self.verify(key, &creator.paths)?.filter(counts) else { return Ok(None) };

        let is_entitled = certified.may_create(&subject);
        let rights = active.get(&creation.fingerprint).filter(|_| !ended.contains(&device));
        if !has_own_certificate && rights.is_some_and(|rights| !is_entitled || rights.may_create(&subject)) {
            return Ok(None);
        }
        let creation_hash = creation.hash.to_vec().into();
        Ok(Some(v1::AccessRoom { subject: room.subject, creation_hash, is_only_genuine: !is_entitled }.into()))
    }
}
