//! Pins the keys and device lists of users, and decides how far this device trusts each key.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use unibus_host::files::PublicCard;
use unibus_host::warning::WarningCode;
use unibus_proto::ended::{End, KeyId};
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::signed::sha256;
use unibus_proto::v1::User;
use unibus_trust::{Acquaintance, ReplacedKey, VerifiedDevices};

use super::acquaintance::{list_pinned_users, load_acquaintance, save_acquaintance};
use super::file::contradiction_error;
use super::verifier::Verifier;
use crate::key_store::Records;
use crate::{Error, ErrorCode, Reason};

/// The prefix of the key store's records for replaced user keys.
const REPLACED_KEY_PREFIX: &str = "replaced/";
/// The time in milliseconds for which this device remembers that a guest (a publisher who is not a member) has no
/// certificate. A burst of the guest's messages thus costs only one lookup.
const GUEST_RECHECK_MS: u64 = 10_000;
/// The maximum number of guests (publishers who are not members) whose certificate lookups are cached. They take less
/// than 1 MiB.
const CACHED_GUESTS_MAX: usize = 4096;

/// A cache of certificate lookups for guests. It maps a handle and a key fingerprint to whether the key is certified,
/// and to the time of the lookup in milliseconds since the Unix epoch.
pub(crate) type GuestCache = BTreeMap<(Handle, [u8; 32]), (bool, u64)>;

/// Returns the name of the key store's record for a user's key that a person has verified or supplied. The key for
/// which this device encrypts has a separate record, because it follows the rooms' signed membership.
fn compared_key_record_name(user: &Handle) -> String {
    format!("compared/{user}")
}

/// Loads the record of a user's key that a person has verified on this device. If there is none, loads the record of a
/// key that a person has supplied, such as from a public card.
fn load_verified_or_supplied_pin(records: &Records<'_>, user: &Handle) -> Result<Option<Acquaintance>, Error> {
    match load_acquaintance(records, user)? {
        Some(met) if met.verified_ms.is_some() => Ok(Some(met)),
        _ => records.get(&compared_key_record_name(user)),
    }
}

fn compared_key_mismatch_error(user: &Handle) -> Error {
    let message = format!(
        "devices of {user}: their key differs from the one that was given to this device, and no admin has signed the \
         change; nothing was sent. Either {NODE_LIES}, or a restore has lost that key. Ask {user} for their device id, \
         and run: unibusctl device verify ID {user}"
    );
    Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
}

impl Verifier {
    /// Remembers the key in each card as the trusted key of its user. Use it for a key that did not come from the nodes,
    /// such as that of a user whom the caller has added. [`Unibus::add_member`](crate::Unibus::add_member) then accepts
    /// no other key for that user, except a [verified](Self::verify) one.
    pub(crate) async fn pin_keys(&self, cards: &[&PublicCard]) -> Result<(), Error> {
        self.change(|records| {
            for card in cards {
                let pin = Acquaintance::from_pinned_values(sha256(&card.user_key), 0, [0; 32]);
                records.put(&compared_key_record_name(&card.handle), &pin);
            }
            Ok(())
        })
        .await
    }

    /// The fingerprint of the key that was [verified](Self::verify) or [pinned](Self::pin_keys) for a user.
    pub(crate) async fn compared_key(&self, user: &Handle) -> Result<Option<[u8; 32]>, Error> {
        Ok(self
            .read(|records| load_verified_or_supplied_pin(records, user))
            .await?
            .map(|compared| compared.fingerprint))
    }

    /// Returns whether this device knows another key of a user, or an earlier release has marked `key` as an unproven
    /// replacement that no person has compared since.
    pub(crate) async fn doubts_key(&self, user: &Handle, key: [u8; 32]) -> Result<bool, Error> {
        if self.known(user).await?.is_some_and(|known| known.fingerprint != key) {
            return Ok(true);
        }
        let unproven = self.read(|records| records.get::<[u8; 32]>(&format!("unproven/{user}"))).await?;
        Ok(unproven == Some(key) && self.compared_key(user).await? != Some(key))
    }

    /// Returns the fingerprint of a user's certified key. A node can show an outdated log, so a key that
    /// differs from the one that this device knows is accepted only if an admin has signed the change, or the known
    /// key's end.
    pub(crate) async fn fetch_certified_fingerprint(&self, user: &Handle) -> Result<[u8; 32], Error> {
        let fingerprint = self.client.fetch_reported_fingerprint(user).await?;
        let has_ended =
            |known: &Acquaintance| self.client.end_of(KeyId::of(&known.fingerprint)).is_some_and(End::is_permanent);
        if self.known(user).await?.is_none_or(|known| known.fingerprint == fingerprint || has_ended(&known)) {
            return Ok(fingerprint);
        }
        let seen = self.read(|records| records.get::<ReplacedKey>(&format!("{REPLACED_KEY_PREFIX}{user}"))).await?;
        let seen_ms = seen.map_or(0, |seen| seen.at_ms);
        match self.replaced_key(user).await? {
            Some(change) if change.fingerprint == fingerprint && change.at_ms >= seen_ms => Ok(fingerprint),
            _ => Err(compared_key_mismatch_error(user)),
        }
    }

    /// Fetches a user's devices, and verifies them against the user's signature. Returns `None` if the user has no
    /// device list yet.
    pub(crate) async fn fetch_verified_devices(&self, user: &Handle) -> Result<Option<VerifiedDevices>, Error> {
        let answer = self.client.device_list(user).await?;
        Ok(VerifiedDevices::read(self.client.cluster_id(), user.clone(), &answer, self.client.core.platform.wall_ms())?)
    }

    /// Loads the user keys and device lists that the key store remembers for `users`. Unknown users are left out.
    pub(crate) async fn load_user_pins(
        &self,
        users: impl IntoIterator<Item = &Handle>,
    ) -> Result<BTreeMap<Handle, Acquaintance>, Error> {
        self.read(|records| {
            let mut known = BTreeMap::new();
            for user in users {
                known.extend(load_acquaintance(records, user)?.map(|person| (user.clone(), person)));
            }
            Ok(known)
        })
        .await
    }

    /// Checks the devices of `users` against the trust file and against `known`, which must have been loaded before the
    /// devices were fetched, and saves the updated pins. Removes devices from `users` whose revocation a restore has
    /// lost.
    ///
    /// `replaced` allows a user's key to change. Pass it only if the room's admins have signed the new key as well.
    pub(crate) async fn check_and_pin_users(
        &self,
        known: &BTreeMap<Handle, Acquaintance>,
        users: &mut [VerifiedDevices],
        replaced: Option<&ReplacedKey>,
    ) -> Result<(), Error> {
        let mut changed = Vec::new();
        let mut lists = Vec::new();
        for devices in users {
            let before = known.get(&devices.user);
            let is_replaced = replaced.is_some_and(|replaced| replaced.fingerprint == devices.fingerprint);
            let is_comparable = |before: &Acquaintance| before.fingerprint == devices.fingerprint || !is_replaced;
            let now_ms = self.client.core.platform.wall_ms();
            let in_trust_file = self.shared.trust.user(&devices.user).filter(is_comparable);
            if let Some(Err(error)) = in_trust_file.map(|pin| pin.check(devices)) {
                let problem = error.problem;
                let what = format!("{problem}, according to the trust file");
                return Err(contradiction_error(&format!("devices of {}", devices.user), &what));
            }
            let comparable = before.cloned().filter(is_comparable);
            let person = match Acquaintance::check_and_update(comparable.clone(), devices, now_ms) {
                Ok(person) => person,
                Err(_) => {
                    let notices = self.client.fetch_verified_restore_notices().await?;
                    Acquaintance::check_and_update(
                        comparable.map(|before| before.roll_back_for_restores(&notices)),
                        devices,
                        now_ms,
                    )?
                }
            };
            let person = person.confirm_in_history(self.shared.history.load(Ordering::Relaxed));
            person.exclude_ended(devices);
            if before != Some(&person) {
                lists.extend(self.list_for_journal(devices));
                changed.push((&devices.user, person, is_replaced));
            }
        }
        if changed.is_empty() {
            return Ok(());
        }

        self.client.note_in_journal(unibus_proto::v1::Journal { devices: lists, ..<_>::default() }).await;
        let uncompared = self.change(|records| {
            let mut uncompared = Vec::new();
            for (user, person, is_replaced) in changed {
                let is_new_key = known.get(user).is_none_or(|before| before.fingerprint != person.fingerprint);
                if is_new_key
                    && let Some(earlier) = load_verified_or_supplied_pin(records, user)?
                    && earlier.fingerprint != person.fingerprint
                {
                    if !is_replaced {
                        return Err(compared_key_mismatch_error(user));
                    }
                    records.put(&compared_key_record_name(user), &earlier);
                    uncompared.push(user.clone());
                }
                // A record that another program has changed meanwhile may be newer, so it is not overwritten.
                if load_acquaintance(records, user)?.as_ref() == known.get(user) {
                    save_acquaintance(records, user, &person);
                }
            }
            Ok(uncompared)
        });
        for user in uncompared.await? {
            self.client.core.warn(WarningCode::UserKeyChanged.with(format!(
                "{user} has another key than the one that was compared on this device, and reads with it in rooms \
                 whose admins have added it\nask {user} for their device id, and run: unibusctl device verify ID {user}"
            )));
        }
        Ok(())
    }

    /// Saves that a user's key was replaced. [`replaced_keys`](Self::replaced_keys) lists the change until a person
    /// verifies one of the user's devices.
    pub(crate) async fn record_key_replacement(&self, user: &Handle, replaced: &ReplacedKey) -> Result<(), Error> {
        let place = format!("{REPLACED_KEY_PREFIX}{user}");
        if self.read(|records| records.get::<ReplacedKey>(&place)).await?.as_ref() == Some(replaced) {
            return Ok(());
        }
        self.put(&place, replaced).await
    }

    /// Returns the users of this device's encrypted rooms whose key was replaced, and whose new key nobody has
    /// [verified](Self::verify) yet. A user is listed only if the replaced key had been verified or pinned here.
    pub(crate) async fn replaced_keys(&self) -> Result<Vec<(Handle, ReplacedKey)>, Error> {
        if !self.store().await?.exists() {
            return Ok(Vec::new());
        }
        self.read(|records| {
            let mut replaced = Vec::new();
            for place in records.names(REPLACED_KEY_PREFIX)? {
                let Ok(user) = place.trim_start_matches(REPLACED_KEY_PREFIX).parse::<Handle>() else { continue };
                let Some(key) = records.get::<ReplacedKey>(&place)? else { continue };
                let replaces_compared =
                    load_verified_or_supplied_pin(records, &user)?.is_some_and(|it| it.fingerprint != key.fingerprint);
                if !replaces_compared {
                    continue;
                }
                let known = load_acquaintance(records, &user)?.filter(|known| known.fingerprint == key.fingerprint);
                if known.is_none_or(|known| known.verified_ms.is_none()) {
                    replaced.push((user, key));
                }
            }
            Ok(replaced)
        })
        .await
    }

    /// Fetches the last change of a user's key, if the access log confirms one.
    pub(crate) async fn replaced_key(&self, user: &Handle) -> Result<Option<ReplacedKey>, Error> {
        let about = User { handle: user.to_string(), ..self.client.user(user).await? };
        self.client.find_key_replacement(&about).await
    }

    /// Returns whether a guest's key is certified. A failed lookup counts as no, so that the message is still
    /// delivered.
    pub(crate) async fn is_certified_guest(&self, user: Handle, key: [u8; 32]) -> bool {
        let now_ms = self.client.core.platform.wall_ms();
        let guest = (user, key);
        let cached = self.shared.certified_guest_cache.lock().get(&guest).copied();
        if let Some((is_certified, asked_ms)) = cached
            && (is_certified || now_ms.abs_diff(asked_ms) < GUEST_RECHECK_MS)
        {
            return is_certified;
        }

        let is_certified = matches!(self.client.certified(&guest.0, key).await, Ok(Some(_)));
        let mut guests = self.shared.certified_guest_cache.lock();
        if guests.len() >= CACHED_GUESTS_MAX {
            guests.clear();
        }
        guests.insert(guest, (is_certified, self.client.core.platform.wall_ms()));
        is_certified
    }

    /// Returns what this device has pinned about a user, or `None` if it has never seen the user.
    pub(crate) async fn known(&self, user: &Handle) -> Result<Option<Acquaintance>, Error> {
        let stored = self.read(|records| {
            let met = load_acquaintance(records, user)?;
            let differs = |key: &Acquaintance| met.as_ref().is_none_or(|met| met.fingerprint != key.fingerprint);
            Ok(load_verified_or_supplied_pin(records, user)?.filter(differs).or(met))
        });
        Ok(stored.await?.or_else(|| self.shared.trust.user(user)))
    }

    /// Marks a user's key as verified, by comparing the id of one of the user's devices.
    pub(crate) async fn verify(
        &self,
        device: DeviceId,
        user: Option<&Handle>,
    ) -> Result<(Handle, Acquaintance), Error> {
        let users = match user {
            Some(user) => vec![user.clone()],
            None => {
                let own = self.client.identity().handle.clone();
                let known = self.read(list_pinned_users).await?;
                [own.clone()].into_iter().chain(known.into_iter().filter(|user| *user != own)).collect()
            }
        };
        for user in users {
            let Some(devices) = self.fetch_verified_devices(&user).await? else { continue };
            if !devices.live.iter().any(|live| live.id == device) {
                continue;
            }
            let verify = |records: &mut Records<'_>| {
                let before = load_acquaintance(records, &user)?;
                let known = Acquaintance::update_as_verified(before, &devices, self.client.core.platform.wall_ms())?;
                save_acquaintance(records, &user, &known);
                Ok(known)
            };
            let known = self.change(verify).await?;
            return Ok((user, known));
        }
        let whose = user.map_or("any user known to this device".into(), ToString::to_string);
        Err(Error::new(ErrorCode::DeviceNotFound, format!("device {device} is not an active device of {whose}")))
    }
}
