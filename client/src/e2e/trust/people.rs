//! The users that this device has met, and how far their keys are trusted.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use tokio::sync::mpsc;
use unibus_proto::files::PublicCard;
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::reason::phrase::{NODE_LIES, NOT_CERTIFIED};
use unibus_proto::signed::sha256;
use unibus_proto::v1::User;

use super::acquaintance::{Acquaintance, Devices, ReplacedKey};
use super::file::pins_remedy;
use crate::e2e::sealer::Sealer;
use crate::e2e::store::Records;
use crate::transport::platform::Platform;
use crate::{Error, ErrorCode};

/// Prefix of the records of replaced user keys.
const REPLACED: &str = "replaced/";
/// Time until an uncertified guest is looked up again, so that a burst of messages costs one lookup.
const GUEST_RECHECK_MS: u64 = 10_000;
/// Maximum number of remembered guests, which take less than 1 MiB.
const GUESTS_MAX: usize = 4096;

/// For the name and key of each guest: whether the key is certified, and the time of the lookup.
pub(in crate::e2e) type Guests = BTreeMap<(Handle, [u8; 32]), (bool, u64)>;

/// The record of a user's compared key. It stands apart from the key that this device encrypts for, which follows the
/// rosters.
fn compared_place(user: &Handle) -> String {
    format!("compared/{user}")
}

/// A user with the key that a person has verified on this device, or else has given to it.
fn compared<P: Platform>(records: &Records<'_, P>, user: &Handle) -> Result<Option<Acquaintance>, Error> {
    match Acquaintance::load(records, user)? {
        Some(met) if met.verified_ms.is_some() => Ok(Some(met)),
        _ => records.get(&compared_place(user)),
    }
}

fn not_as_compared(user: &Handle) -> Error {
    let message = format!(
        "devices of {user}: their key differs from the one that was given to this device, and no admin has signed the \
         change; nothing was sent. Either {NODE_LIES}, or a restore has lost that key. Ask {user} for their device id, \
         and run: unibusctl device verify ID {user}"
    );
    Error::new(ErrorCode::Corrupt, message)
}

impl<P: Platform> Sealer<P> {
    /// Pins a key that did not come from the nodes, such as that of a user whom the caller has added.
    /// [`Unibus::add_member`](crate::Unibus::add_member) signs no other key for that user, except a
    /// [verified](Self::verify) one.
    #[doc(hidden)]
    pub async fn pin_key(&self, card: &PublicCard) -> Result<(), Error> {
        self.put(&compared_place(&card.handle), &Acquaintance::pinned(sha256(&card.user_key), 0, [0; 32])).await
    }

    /// The fingerprint of the key that was [verified](Self::verify) or [pinned](Self::pin_key) for a user.
    pub(in crate::e2e) async fn compared_key(&self, user: &Handle) -> Result<Option<[u8; 32]>, Error> {
        Ok(self.read(|records| compared(records, user)).await?.map(|compared| compared.fingerprint))
    }

    /// The fingerprint of a user's certified key. Certificates outlive their keys, so the key takes the place of one
    /// that this device knows only if an admin has signed the change.
    pub(in crate::e2e) async fn certified_key(&self, user: &Handle) -> Result<[u8; 32], Error> {
        let fingerprint = self.client.reported_key(user).await?;
        if self.known(user).await?.is_none_or(|known| known.fingerprint == fingerprint) {
            return Ok(fingerprint);
        }
        let seen = self.read(|records| records.get::<ReplacedKey>(&format!("{REPLACED}{user}"))).await?;
        let seen_ms = seen.map_or(0, |seen| seen.at_ms);
        match self.replaced_key(user).await? {
            Some(change) if change.fingerprint == fingerprint && change.at_ms >= seen_ms => Ok(fingerprint),
            _ => Err(not_as_compared(user)),
        }
    }

    /// Returns whether the signer of a change is certified as an admin. Without a root, any signer counts.
    async fn is_by_admin(&self, change: &ReplacedKey) -> Result<bool, Error> {
        let Ok(admin) = change.by.parse() else { return Ok(false) };
        let certified = self.client.certified(&admin, change.by_fingerprint).await?;
        Ok(self.client.root().is_none() || certified.is_some_and(|certified| certified.is_admin))
    }

    /// Refuses a change that would take the place of a known key, unless its signer is a certified admin or the new key
    /// is certified. A replaced root's signature no longer counts, but its successor certifies the key again.
    async fn check_change(&self, user: &Handle, change: &ReplacedKey) -> Result<(), Error> {
        let replaces = self.known(user).await?.is_some_and(|known| known.fingerprint != change.fingerprint);
        if !replaces
            || self.is_by_admin(change).await?
            || self.client.certified(user, change.fingerprint).await?.is_some()
        {
            return Ok(());
        }
        let by = &change.by;
        let message = format!(
            "devices of {user}: their key was replaced by {by}, who {NOT_CERTIFIED} as an admin; nothing was sent. If the \
             key is genuine, a certified admin must run `unibusctl trust init`, and otherwise `unibusctl user rekey {user}`"
        );
        Err(self.client.uncertified(message).await)
    }

    /// Reports each user for whose new key this sealer or one of its forks begins to encrypt, because a room's admin has
    /// signed that key, although another one was verified or [pinned](Self::pin_key) on this device.
    #[doc(hidden)]
    pub fn uncompared_keys(&self) -> mpsc::Receiver<Handle> {
        self.shared.uncompared.watch()
    }

    /// The devices of a user, as a node shows them and the user has signed them. `None` if there are none yet.
    pub(in crate::e2e) async fn devices(&self, user: &Handle) -> Result<Option<Devices>, Error> {
        let answer = self.client.device_list(user).await?;
        Devices::read(self.client.cluster_id(), user.clone(), &answer, self.client.core.platform.wall_ms())
    }

    /// Those of `users` that this device has met, in any of its programs.
    pub(in crate::e2e) async fn acquaintances(
        &self,
        users: impl IntoIterator<Item = &Handle>,
    ) -> Result<BTreeMap<Handle, Acquaintance>, Error> {
        self.read(|records| {
            let mut known = BTreeMap::new();
            for user in users {
                known.extend(Acquaintance::load(records, user)?.map(|person| (user.clone(), person)));
            }
            Ok(known)
        })
        .await
    }

    /// Updates the known state of users; an error if it contradicts what was `known` before their devices were read.
    /// `replaced` is accepted only if the room's admins have signed the new key as well. Leaves out live devices
    /// whose end a restore has lost.
    pub(in crate::e2e) async fn meet(
        &self,
        known: &BTreeMap<Handle, Acquaintance>,
        users: &mut [Devices],
        replaced: Option<&ReplacedKey>,
    ) -> Result<(), Error> {
        let mut changed = Vec::new();
        for devices in users {
            let before = known.get(&devices.user);
            let is_replaced = replaced.is_some_and(|replaced| replaced.fingerprint == devices.fingerprint);
            let is_new_key = before.is_none_or(|before| before.fingerprint != devices.fingerprint);
            if let Some(change) = replaced.filter(|_| is_replaced && is_new_key) {
                Box::pin(self.check_change(&devices.user, change)).await?;
            }
            let is_comparable = |before: &Acquaintance| before.fingerprint == devices.fingerprint || !is_replaced;
            let now_ms = self.client.core.platform.wall_ms();
            if let Err(error) =
                Acquaintance::meet(self.shared.trust.user(&devices.user).filter(is_comparable), devices, now_ms)
            {
                let found = error.message.split(". Either").next().unwrap_or_default();
                let message = format!("{found}, according to the trust file. {}", pins_remedy());
                return Err(Error::new(ErrorCode::Corrupt, message));
            }
            let comparable = before.cloned().filter(is_comparable);
            let person = match Acquaintance::meet(comparable.clone(), devices, now_ms) {
                Ok(person) => person,
                Err(_) => {
                    let notices = self.client.restore_notices().await?;
                    Acquaintance::meet(comparable.map(|before| before.release(&notices)), devices, now_ms)?
                }
            };
            let person = person.confirm(self.shared.history.load(Ordering::Relaxed));
            devices.exclude_ended(&person);
            if before != Some(&person) {
                changed.push((&devices.user, person, is_replaced));
            }
        }
        if changed.is_empty() {
            return Ok(());
        }

        let uncompared = self.change(|records| {
            let mut uncompared = Vec::new();
            for (user, person, is_replaced) in changed {
                let is_new_key = known.get(user).is_none_or(|before| before.fingerprint != person.fingerprint);
                if is_new_key
                    && let Some(earlier) = compared(records, user)?
                    && earlier.fingerprint != person.fingerprint
                {
                    if !is_replaced {
                        return Err(not_as_compared(user));
                    }
                    records.put(&compared_place(user), &earlier);
                    uncompared.push(user.clone());
                }
                // A record that another program has changed meanwhile may be newer, so it is not overwritten.
                if Acquaintance::load(records, user)?.as_ref() == known.get(user) {
                    person.save(records, user);
                }
            }
            Ok(uncompared)
        });
        for user in uncompared.await? {
            tracing::warn!(%user, "encrypting for a key that has replaced the compared one; see `unibusctl device verify`");
            self.shared.uncompared.emit(user);
        }
        Ok(())
    }

    /// Records a change of a user's key, unless the admin's signature is by another key than this device knows the
    /// admin by. [`replaced_keys`](Self::replaced_keys) lists the change until one of the user's devices is compared.
    pub(in crate::e2e) async fn note_replaced(
        &self,
        user: &Handle,
        replaced: ReplacedKey,
    ) -> Result<Option<ReplacedKey>, Error> {
        let place = format!("{REPLACED}{user}");
        if self.read(|records| records.get::<ReplacedKey>(&place)).await?.as_ref() == Some(&replaced) {
            return Ok(Some(replaced));
        }
        let Ok(admin) = replaced.by.parse::<Handle>() else { return Ok(None) };
        let known = self.acquaintances([&admin]).await?.remove(&admin);
        if known.is_some_and(|known| known.fingerprint != replaced.by_fingerprint) {
            // The admin's own key may have been replaced since.
            let admin = self.client.user(&admin).await?;
            if ReplacedKey::read(self.client.cluster_id(), &admin).is_none() {
                return Ok(None);
            }
        }
        self.put(&place, &replaced).await?;
        Ok(Some(replaced))
    }

    /// Users of this device's encrypted rooms whose key was replaced, until one of their devices is
    /// [compared](Self::verify). With a root, only the replacement of a compared key needs that.
    #[doc(hidden)]
    pub async fn replaced_keys(&self) -> Result<Vec<(Handle, ReplacedKey)>, Error> {
        if !self.store().await?.exists() {
            return Ok(Vec::new());
        }
        self.read(|records| {
            let mut replaced = Vec::new();
            for place in records.names(REPLACED)? {
                let Ok(user) = place.trim_start_matches(REPLACED).parse::<Handle>() else { continue };
                let Some(key) = records.get::<ReplacedKey>(&place)? else { continue };
                let replaces_compared = compared(records, &user)?.is_some_and(|it| it.fingerprint != key.fingerprint);
                if self.client.root().is_some() && !replaces_compared {
                    continue;
                }
                let known = Acquaintance::load(records, &user)?.filter(|known| known.fingerprint == key.fingerprint);
                if known.is_none_or(|known| known.verified_ms.is_none()) {
                    replaced.push((user, key));
                }
            }
            Ok(replaced)
        })
        .await
    }

    /// The last change of a user's key, as a node shows it and an admin has signed it. With a root, that admin must be
    /// certified.
    #[doc(hidden)]
    pub async fn replaced_key(&self, user: &Handle) -> Result<Option<ReplacedKey>, Error> {
        let Some(change) = self.signed_change(user).await? else { return Ok(None) };
        Ok(Box::pin(self.is_by_admin(&change)).await?.then_some(change))
    }

    /// The last change of a user's key, with any signer. [`meet`](Self::meet) checks the signer.
    pub(in crate::e2e) async fn signed_change(&self, user: &Handle) -> Result<Option<ReplacedKey>, Error> {
        let user = User { handle: user.to_string(), ..self.client.user(user).await? };
        Ok(ReplacedKey::read(self.client.cluster_id(), &user))
    }

    /// Returns whether a guest's key is certified. A failed lookup counts as no, so that the message is still delivered.
    pub(in crate::e2e) async fn is_certified_guest(&self, user: Handle, key: [u8; 32]) -> bool {
        let now_ms = self.client.core.platform.wall_ms();
        let guest = (user, key);
        let cached = self.shared.guests.lock().get(&guest).copied();
        if let Some((is_certified, asked_ms)) = cached
            && (is_certified || now_ms.abs_diff(asked_ms) < GUEST_RECHECK_MS)
        {
            return is_certified;
        }

        let is_certified = matches!(self.client.certified(&guest.0, key).await, Ok(Some(_)));
        let mut guests = self.shared.guests.lock();
        if guests.len() >= GUESTS_MAX {
            guests.clear();
        }
        guests.insert(guest, (is_certified, self.client.core.platform.wall_ms()));
        is_certified
    }

    /// The user as this device knows them; `None` if it never met them. A key that was verified or
    /// [pinned](Self::pin_key) outweighs one that the device has only met in a room.
    pub async fn known(&self, user: &Handle) -> Result<Option<Acquaintance>, Error> {
        let stored = self.read(|records| {
            let met = Acquaintance::load(records, user)?;
            let differs = |key: &Acquaintance| met.as_ref().is_none_or(|met| met.fingerprint != key.fingerprint);
            Ok(compared(records, user)?.filter(differs).or(met))
        });
        Ok(stored.await?.or_else(|| self.shared.trust.user(user)))
    }

    /// Trusts a user's key from now on because one of the user's devices was compared: `device` is the id that the
    /// user, not a node, stated. Without `user` it may be a device of anybody whom this device has met. Returns the
    /// device's user.
    pub async fn verify(&self, device: DeviceId, user: Option<&Handle>) -> Result<(Handle, Acquaintance), Error> {
        let users = match user {
            Some(user) => vec![user.clone()],
            None => {
                let own = self.client.identity().handle.clone();
                let known = self.read(Acquaintance::all).await?;
                [own.clone()].into_iter().chain(known.into_iter().filter(|user| *user != own)).collect()
            }
        };
        for user in users {
            let Some(devices) = self.devices(&user).await? else { continue };
            if !devices.live.iter().any(|live| live.id == device) {
                continue;
            }
            let verify = |records: &mut Records<'_, P>| {
                let before = Acquaintance::load(records, &user)?;
                let known = Acquaintance::verify(before, &devices, self.client.core.platform.wall_ms())?;
                known.save(records, &user);
                Ok(known)
            };
            let known = self.change(verify).await?;
            return Ok((user, known));
        }
        let whose = user.map_or("any user known to this device".into(), ToString::to_string);
        Err(Error::new(ErrorCode::DeviceNotFound, format!("device {device} is not an active device of {whose}")))
    }
}
