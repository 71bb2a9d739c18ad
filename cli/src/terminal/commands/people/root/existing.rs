//! The users and rooms that the access log lacks. Only the nodes report them, so `trust init` lists them in its one
//! question, and signs exactly those.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};
use unibus_client::e2e::ReplacedKey;
use unibus_client::{Client, ErrorCode, RoomCreation, UnsignedUser};
use unibus_proto::ended::KeyId;
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{AccessEnded, User, UserRole, UserStatus};

use crate::base::exit::Result;
use crate::base::output::{Output, count};
use crate::base::warning::WarningCode;
use crate::operations::people::user::key_before_log;
use crate::operations::rooms::own_rooms::is_scratch_room;
use crate::operations::rooms::usage;
use crate::session::{During, sealer};

const STEP: &str = "list the existing users and rooms";
/// Number of rooms that are looked up at a time.
const CONCURRENT_ROOMS: usize = 16;

/// The additions to the access log with which a cluster's users and rooms keep working.
#[derive(Default)]
pub struct Existing {
    /// The active users whose key or rights the log lacks.
    users: Vec<UnsignedUser>,
    /// The rooms that no user's rights cover.
    rooms: Vec<RoomCreation>,
    /// The users whose key contradicts what this device knows.
    contested: Vec<String>,
}

/// The outcome of adding users and rooms to the access log.
pub struct Outcome {
    /// Names of the users who were added.
    pub users: Vec<String>,
    /// Subjects of the rooms that were certified.
    pub rooms: Vec<String>,
    /// Names of the users whom the log still lacks, because their key was refused or not confirmed.
    pub left_out: Vec<String>,
}

impl Existing {
    /// Finds the users whom the log lacks, and changes nothing. `all` are all users of the cluster.
    pub async fn read_users(client: &Client, all: &[User], out: Output) -> Result<Self> {
        let keys = sealer(client.clone())?;
        let ended = keys.ended_keys().await.during(STEP)?;
        let mut existing = Self::default();
        for user in client.list_unsigned_users().await.during(STEP)? {
            let name = &user.handle;
            let known = keys.known(name).await.during(STEP)?;
            // A restore from before the root brings such keys back, and an entry would undo their end.
            let warning = if ended.has_ended(KeyId::of(&user.fingerprint())) {
                WarningCode::LeftOut.with(format!(
                    "{name} is left out, because this device knows that the key has ended; run: unibusctl user revoke {name}"
                ))
            } else if known.is_some_and(|known| known.fingerprint != user.fingerprint())
                && !all.iter().any(|it| it.handle == name.as_str() && has_admin_replaced_key(client, it, all))
            {
                WarningCode::UserKeyChanged.with(format!(
                    "{name} is left out, because the nodes report another key than this device knows; ask {name} for \
                     their device id, run `unibusctl device verify ID {name}`, and repeat this command"
                ))
            } else {
                existing.users.push(user);
                continue;
            };
            out.warn(warning);
            existing.contested.push(name.to_string());
        }
        Ok(existing)
    }

    /// Finds the users and rooms of a cluster that gets its first root, and changes nothing.
    pub async fn read_with_rooms(client: &Client, all: &[User], out: Output) -> Result<Self> {
        let mut existing = Self::read_users(client, all, out).await?;
        let creators: BTreeMap<_, _> = existing.users.iter().map(|user| (user.fingerprint(), user)).collect();
        let own_key = sha256(client.identity().user_key.as_bytes());
        let is_covered = |room: &RoomCreation| {
            let creator = creators.get(&room.fingerprint).filter(|creator| creator.handle == room.creator);
            room.is_entitled || room.fingerprint == own_key || creator.is_some_and(|it| may_create(it, &room.subject))
        };
        let mut rooms = fetch_all_creations(client, out).await?;
        rooms.retain(|room| !is_covered(room) && room.check_certifiable().is_ok());

        existing.rooms = rooms;
        // The root's first entry adds the caller.
        existing.users.retain(|user| user.fingerprint() != own_key);
        Ok(existing)
    }

    /// Returns whether there is nothing to sign.
    pub fn is_empty(&self) -> bool {
        self.users.is_empty() && self.rooms.is_empty()
    }

    /// Describes what the caller is about to vouch for.
    pub fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.users.is_empty() {
            lines.push(
                "All clients will trust these users. Check their rights, and compare each fingerprint with that user's \
                 `unibusctl whoami`:"
                    .into(),
            );
            lines.extend(
                self.users.iter().map(|it| describe_user(&it.handle, it.fingerprint(), it.is_admin, &it.creates)),
            );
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

    /// Returns the outcome for a caller who has not agreed.
    pub fn decline(mut self) -> Outcome {
        self.contested.extend(self.users.iter().map(|user| user.handle.to_string()));
        Outcome { users: Vec::new(), rooms: Vec::new(), left_out: self.contested }
    }

    /// Appends the users and rooms to the access log.
    pub async fn sign(self, client: &Client, out: Output) -> Result<Outcome> {
        if !self.users.is_empty() {
            client.sign_users(&self.users).await.during("add the users to the access log")?;
        }
        if !self.rooms.is_empty() {
            client.certify_rooms(&self.rooms).await.during("certify the rooms")?;
        }
        if !self.is_empty() {
            let users = count(self.users.len() as u64, "user");
            out.hint(format!("certified {users} and {}", count(self.rooms.len() as u64, "room")));
        }
        Ok(Outcome {
            users: self.users.iter().map(|user| user.handle.to_string()).collect(),
            rooms: self.rooms.iter().map(|room| room.subject.to_string()).collect(),
            left_out: self.contested,
        })
    }
}

/// Formats a user's key and rights as one line of a list.
pub fn describe_user(name: &Handle, key: [u8; 32], is_admin: bool, creates: &[impl ToString]) -> String {
    let role = if is_admin { "admin" } else { "member" };
    let filters: Vec<_> = creates.iter().map(ToString::to_string).collect();
    let creates = if filters.is_empty() { "" } else { ", creates " };
    format!("  {name}  {}  {role}{creates}{}", hex::encode(key), filters.join(" "))
}

/// Signs the ends that only the nodes know of `users`: revocations, and keys that were replaced before the log began.
pub async fn sign_earlier_ends(client: &Client, users: &[User]) -> Result<()> {
    const STEP: &str = "sign the ends of earlier keys";
    let log = client.access_log().await.during(STEP)?;
    let is_live = |key: &[u8]| !log.has_ended(KeyId::of(key));
    for user in users.iter().filter(|user| user.status() == UserStatus::Revoked && is_live(&sha256(&user.user_key))) {
        let Ok(name) = user.handle.parse::<Handle>() else { continue };
        client.revoke_user(&name).await.during(format!("sign the revocation of {name}"))?;
    }

    let replaced = users.iter().filter(|user| has_admin_replaced_key(client, user, users)).filter_map(key_before_log);
    let key_ids: Vec<_> = replaced
        .filter(|key| is_live(key) && log.certified(key).is_none())
        .map(|key| KeyId::of(&key).to_bytes())
        .collect();
    if !key_ids.is_empty() {
        client.append_access(vec![AccessEnded { key_ids }.into()]).await.during(STEP)?;
    }
    Ok(())
}

fn may_create(user: &UnsignedUser, subject: &Subject) -> bool {
    user.is_admin || user.creates.iter().any(|filter| filter.matches(subject))
}

/// Returns whether an admin among `all` has signed the current key of `user`, before the log began.
fn has_admin_replaced_key(client: &Client, user: &User, all: &[User]) -> bool {
    let Some(change) = ReplacedKey::read(client.cluster_id(), user) else { return false };
    all.iter().any(|admin| admin.role() == UserRole::Admin && sha256(&admin.user_key) == change.by_fingerprint)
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
            Err(error) => out.warn_of_undone(WarningCode::RoomRefused.with(format!(
                "{subject} is not certified: {}\nleft to do: unibusctl trust room {subject}",
                error.message
            ))),
        }
    }
    Ok(creations)
}
