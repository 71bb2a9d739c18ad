//! The users and rooms that a cluster has before its first root. Clients have used them on the nodes' word, so
//! `trust init` lists them in its one question, and certifies exactly those.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};
use unibus_client::{Client, ErrorCode, RoomCreation};
use unibus_proto::ended::KeyId;
use unibus_proto::id::Handle;
use unibus_proto::limits::CERTIFICATE_FILTERS_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{PrincipalGrants, Right, User, UserCertificate, UserRole, UserStatus};
use unibus_trust::{Certified, ReplacedKey};

use super::certify::{Outcome, other_key_warning, validate_proposed_certificate};
use crate::base::exit::Result;
use crate::base::output::{Output, count};
use crate::base::warning::WarningCode;
use crate::operations::people::key_uses::describe_certificate;
use crate::operations::rooms::own_rooms::is_scratch_room;
use crate::operations::rooms::usage;
use crate::session::{During, sealer};

const STEP: &str = "list the existing users and rooms";
/// Number of rooms that are looked up or certified at a time.
const CONCURRENT_ROOMS: usize = 16;

/// The certificates with which a cluster's users and rooms keep working under its first root.
#[derive(Default)]
pub struct Existing {
    /// The unsigned certificates of the active users other than the caller.
    users: Vec<UserCertificate>,
    /// The rooms that no user's certificate covers.
    rooms: Vec<RoomCreation>,
    /// The users whose key contradicts what this device knows.
    contested: Vec<String>,
}

impl Existing {
    /// Finds the certificates that are needed, and changes nothing. `users` are all users of the cluster.
    pub async fn read(client: &Client, users: &[User], out: Output) -> Result<Self> {
        let grants = client.list_grants(None).await.during(STEP)?;
        let grants: BTreeMap<_, _> = grants.iter().map(|holder| (holder.principal.as_str(), holder)).collect();
        let ended = sealer(client.clone())?.ended_keys().await.during(STEP)?;
        let mut existing = Self::default();
        let mut rights = BTreeMap::new();
        for user in users.iter().filter(|user| user.status() == UserStatus::Active) {
            let key = sha256(&user.user_key);
            let proposed = propose_certificate(user, grants.get(user.handle.as_str()).copied());
            let (handle, certificate) = validate_proposed_certificate(proposed)?;
            // A restore from before the root brings such keys back, and a certificate would undo their end.
            if ended.has_ended(KeyId::of(&key)) {
                let message = format!("{handle} is not certified, because this device knows that the key has ended");
                out.warn(WarningCode::LeftOut.with(message));
                existing.contested.push(user.handle.clone());
                continue;
            }
            if Box::pin(is_contested(client, &handle, user, users)).await? {
                out.warn(other_key_warning(&handle));
                existing.contested.push(user.handle.clone());
                continue;
            }
            rights.extend(Certified::stated_by(&certificate).ok().map(|stated| (key, stated)));
            // The root certifies the caller as soon as it exists.
            if handle != client.identity().handle {
                existing.users.push(certificate);
            }
        }

        existing.rooms = fetch_all_creations(client, out).await?;
        existing.rooms.retain(|room| {
            let creator = rights.get(&room.fingerprint).filter(|creator| creator.user == room.creator);
            !room.is_entitled
                && !creator.is_some_and(|creator| creator.may_create(&room.subject))
                && room.check_certifiable().is_ok()
        });
        Ok(existing)
    }

    /// Describes what the caller is about to vouch for.
    pub fn describe(&self, with_spare_admin: bool) -> Vec<String> {
        let mut lines = Vec::new();
        if with_spare_admin {
            lines.push("It also joins the rooms that you administer, and can read their earlier messages.".into());
        }
        if !self.users.is_empty() {
            lines.push(
                "All clients will trust these users. Check their rights, and compare each fingerprint with that user's \
                 `unibusctl whoami`:"
                    .into(),
            );
            lines.extend(self.users.iter().map(|user| format!("  {}", describe_certificate(user))));
        }

        let mut by_creator = BTreeMap::<_, Vec<_>>::new();
        for room in &self.rooms {
            by_creator.entry((&room.creator, room.fingerprint)).or_default().push(room.subject.as_str());
        }
        if !by_creator.is_empty() {
            lines.push("All clients will accept these rooms, whose creators are not entitled to them:".into());
        }
        for ((creator, key), subjects) in by_creator {
            lines.push(format!("  {creator}  {}  created {}", hex::encode(key), subjects.join(" ")));
        }
        lines
    }

    /// Signs the certificates. `client` has the new root.
    pub async fn certify(self, client: &Client, out: Output) -> Result<Outcome> {
        let mut outcome = Outcome { uncertified: self.contested, ..Outcome::default() };
        let root = client.root().await.during(STEP)?;
        // An interrupted run has added the root's own user.
        for certificate in self.users.into_iter().filter(|user| user.key_fingerprint != root.0[..]) {
            let mut parts: Vec<_> = certificate.creates.chunks(CERTIFICATE_FILTERS_MAX).map(<[_]>::to_vec).collect();
            parts.resize(parts.len().max(1), Vec::new());
            for creates in parts {
                let part = UserCertificate { creates, ..certificate.clone() };
                client.certify(part).await.during(format!("certify {}", certificate.user))?;
            }
            outcome.users.push(certificate.user);
        }

        let sign = |room: RoomCreation| async move { (client.certify_room(&room).await, room.subject) };
        let mut signed = stream::iter(self.rooms).map(sign).buffered(CONCURRENT_ROOMS);
        while let Some((result, subject)) = signed.next().await {
            match result {
                Ok(()) => outcome.rooms.push(subject.to_string()),
                Err(error) if error.is_transient() => return Err(error).during(format!("certify room {subject}")),
                // The room may have been removed while the question was open.
                Err(error) => warn_of_room(&subject, &error.message, out),
            }
        }
        if !outcome.users.is_empty() || !outcome.rooms.is_empty() {
            let users = count(outcome.users.len() as u64, "user");
            out.hint(format!("certified {users} and {}", count(outcome.rooms.len() as u64, "room")));
        }
        Ok(outcome)
    }
}

/// Returns the unsigned certificate of the key and the rights that the nodes report for a user.
fn propose_certificate(user: &User, held: Option<&PrincipalGrants>) -> UserCertificate {
    let is_admin = user.role() == UserRole::Admin;
    let grants = held.into_iter().flat_map(|holder| &holder.grants);
    let creates = grants.filter(|grant| !is_admin && grant.rights().any(|right| right == Right::Create));
    UserCertificate {
        user: user.handle.clone(),
        key_fingerprint: sha256(&user.user_key).to_vec().into(),
        is_admin,
        creates: creates.map(|grant| grant.filter.clone()).collect(),
        ..UserCertificate::default()
    }
}

/// Returns whether this device knows another key of `user`, and no admin among `users` has signed the change.
async fn is_contested(client: &Client, handle: &Handle, user: &User, users: &[User]) -> Result<bool> {
    let known = sealer(client.clone())?.known(handle).await.during(STEP)?;
    if known.is_none_or(|known| known.fingerprint == sha256(&user.user_key)) {
        return Ok(false);
    }
    let Some(change) = ReplacedKey::read(client.cluster_id(), user) else { return Ok(true) };
    let is_signer = |admin: &User| admin.role() == UserRole::Admin && sha256(&admin.user_key) == change.by_fingerprint;
    Ok(!users.iter().any(is_signer))
}

/// Fetches and verifies the creation of every room of the cluster, whoever its members are.
async fn fetch_all_creations(client: &Client, out: Output) -> Result<Vec<RoomCreation>> {
    let (listed, _) = usage::list(client, None, usize::MAX).await.during(STEP)?.unwrap_or_default();
    let rooms = listed.into_iter().filter_map(|usage| usage.room).filter(|room| !is_scratch_room(&room.subject));
    let subjects: Vec<Subject> = rooms.filter_map(|room| room.subject.parse().ok()).collect();

    let fetch = |subject: Subject| async move { (client.creation_of(&subject).await, subject) };
    let mut fetched = stream::iter(subjects).map(fetch).buffered(CONCURRENT_ROOMS);
    let mut creations = Vec::new();
    while let Some((result, subject)) = fetched.next().await {
        match result {
            Ok(creation) => creations.push(creation),
            Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {}
            Err(error) if error.is_transient() => return Err(error).during(STEP),
            // One damaged room must not keep the root from all others.
            Err(error) => warn_of_room(&subject, &error.message, out),
        }
    }
    Ok(creations)
}

fn warn_of_room(subject: &Subject, why: &str, out: Output) {
    out.warn_of_undone(
        WarningCode::RoomRefused
            .with(format!("{subject} is not certified: {why}\nleft to do: unibusctl trust room {subject}")),
    );
}
