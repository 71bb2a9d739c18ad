//! Keeps the ends of keys and the access log's head in the key store, and withholds room keys from what has ended.

use unibus_host::files::KnownHead;
use unibus_host::warning::WarningCode;
use unibus_proto::ended::{EndedKeys, KeyId};
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_trust::{Roster, VerifiedDevices, mutants};

use super::own_changes::unsaved_removal_error;
use super::verifier::Verifier;
use crate::key_store::Records;
use crate::rpc::access::pin::AccessPin;
use crate::{Client, Error, ErrorCode, Reason};

const RECORD_NAME: &str = "ended-keys";
const PIN_RECORD_NAME: &str = "access";

/// Loads the ends that any program of this device has learnt.
pub(crate) fn load_ended_keys(records: &Records<'_>) -> Result<EndedKeys, Error> {
    Ok(records.get(RECORD_NAME)?.unwrap_or_default())
}

pub(super) fn load_access_pin(records: &Records<'_>) -> Result<AccessPin, Error> {
    Ok(records.get(PIN_RECORD_NAME)?.unwrap_or_default())
}

/// Merges the ends and the head that `client` knows into the stored ones.
pub(super) fn save_known_access(records: &mut Records<'_>, client: &Client) -> Result<(), Error> {
    // The head is taken first, so that it is never saved without the ends up to it.
    let pin = client.access_pin();
    let mut ends = load_ended_keys(records)?;
    if ends.merge(&client.known_ends()) {
        records.put(RECORD_NAME, &ends);
    }
    let stored = load_access_pin(records)?;
    let merged = stored.clone().merged(pin);
    if merged != stored {
        records.put(PIN_RECORD_NAME, &merged);
    }
    Ok(())
}

impl Verifier {
    /// Reads the access log up to its end, and returns all ends that this device knows.
    pub(crate) async fn ended_keys(&self) -> Result<EndedKeys, Error> {
        if self.client.find_root().await?.is_some() {
            self.client.access_log().await?;
        }
        self.exchange_ends().await?;
        Ok(self.client.known_ends())
    }

    /// Reads the access log up to its end, and returns its head, for new credentials.
    pub(crate) async fn access_head(&self) -> Result<Option<KnownHead>, Error> {
        if self.client.find_root().await?.is_some() {
            self.client.current_log().await?;
        }
        Ok(self.client.known_head())
    }

    /// Gives the client the ends in the key store, and returns them. Fails if the store cannot be read.
    pub(crate) async fn load_ends(&self) -> Result<EndedKeys, Error> {
        let store = self.store().await?;
        store.check_visible()?;
        let stored = if store.exists() { self.read(load_ended_keys).await? } else { EndedKeys::default() };
        self.client.core.ends.lock().merge(&stored);
        Ok(stored)
    }

    /// Gives the client the ends in the key store, and the key store those that the client has learnt.
    pub(crate) async fn exchange_ends(&self) -> Result<(), Error> {
        self.exchange_loaded_ends(self.load_ends().await?).await
    }

    /// Saves the ends that this device has signed or learnt. Fails unless they [last](Self::check_changes_last).
    pub(crate) async fn save_ends(&self) -> Result<(), Error> {
        let saved = async {
            self.load_ends().await?;
            self.change(|records| save_known_access(records, &self.client)).await?;
            self.check_changes_last().await
        };
        saved.await.map_err(|error| unsaved_removal_error(error, "repeat the change"))
    }

    /// Like [`exchange_ends`](Self::exchange_ends), with the ends that the caller has loaded from the key store.
    pub(crate) async fn exchange_loaded_ends(&self, mut stored: EndedKeys) -> Result<(), Error> {
        // A store in memory serves only this client, which has the ends already.
        if !self.key_store().has_directory() {
            return Ok(());
        }
        let is_stored_behind = {
            let mut known = self.client.core.ends.lock();
            known.merge(&stored);
            stored.merge(known.keys())
        };
        if !is_stored_behind {
            return Ok(());
        }
        self.change(|records| save_known_access(records, &self.client)).await
    }

    /// Fails if a current member has joined a room with an invitation that an admin has withdrawn, or that another key has
    /// accepted. Only a node that helps the token's holder shows such a roster.
    pub(crate) async fn check_invitations_unended(&self, roster: &Roster) -> Result<(), Error> {
        if self.client.reads_backup() || roster.member_by_spent_invitation(|_, _| true).is_none() {
            return Ok(());
        }
        let log = self.client.known_log().await?;
        let is_spent = |invitation: &[u8; 32], key: &[u8; 32]| {
            self.client.has_ended(KeyId::of(invitation)) || log.is_invitation_spent(invitation, key)
        };
        let Some(user) = roster.member_by_spent_invitation(is_spent) else { return Ok(()) };
        let subject = roster.subject();
        let message = format!(
            "{subject}: in the room's roster, {user} has joined with an invitation that was withdrawn or used up. This \
             means that {NODE_LIES} (it is faulty or compromised), so nothing was sent; use another node, and tell the \
             cluster's admins. An admin of the room can run: unibusctl room member remove {subject} {user}"
        );
        Err(Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies))
    }

    /// Takes the devices that have ended out of those that the nodes report for a member. Returns false if the member's
    /// key itself has ended, and must be given nothing.
    pub(crate) async fn drop_ended_devices(
        &self,
        roster: &Roster,
        devices: &mut VerifiedDevices,
    ) -> Result<bool, Error> {
        if mutants::is(mutants::ENDED_KEY_READS) {
            return Ok(true);
        }
        devices.exclude_revoked(roster, |id| self.client.has_ended(id));

        let id = KeyId::of(&devices.fingerprint);
        if self.client.end_of(id).is_some_and(|end| end.ends_access() && !end.is_permanent()) {
            // The user may have been reinstated a moment ago.
            self.client.access_log().await?;
        }
        let Some(end) = self.client.end_of(id).filter(|end| end.ends_access()) else { return Ok(true) };
        let user = &devices.user;
        let remedy = match end.is_permanent() {
            true => {
                format!("If a restore has lost the user's new key, an admin must repeat `unibusctl user rekey {user}`")
            }
            false => format!(
                "If {user} should have access, a certified admin runs `unibusctl user reinstate {user}`, and otherwise \
                 `unibusctl user revoke {user}`"
            ),
        };
        self.client.core.warn(WarningCode::KeysNotShared.with(format!(
            "{}: {user} is given no keys, because an admin has ended the key that the nodes report as active. {remedy}",
            roster.subject()
        )));
        Ok(false)
    }
}
