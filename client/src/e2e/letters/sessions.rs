//! The Olm sessions that this device keeps with each other device.

use std::collections::BTreeSet;

use unibus_proto::id::DeviceId;
use vodozemac::olm::{OlmMessage, Session, SessionPickle};

use crate::Error;
use crate::key_store::Records;

/// The number of Olm sessions that are kept for each other device, counting from the newest. In addition, up to this
/// many of the newest Olm sessions that have carried a room's session key are kept.
const SESSIONS_PER_DEVICE_MAX: usize = 4;

/// The prefix of the key store's records for Olm sessions that encrypt and decrypt.
const LIVE_RECORD_PREFIX: &str = "olm/";
/// The prefix of the key store's records for retired Olm sessions, which only decrypt.
const RETIRED_RECORD_PREFIX: &str = "olm-retired/";
/// The prefix of the key store's records that list the Olm sessions in which a session key was sent or received.
const KEY_CARRIERS_RECORD_PREFIX: &str = "olm-carriers/";

/// This device's Olm sessions with one other device, oldest first.
pub(super) struct OlmSessions {
    device: DeviceId,
    pub live: Vec<Session>,
    /// The Olm sessions from before the key store was found to be rolled back. They only decrypt: another copy of the
    /// store may have encrypted with them, so encrypting again could reuse a key.
    retired: Vec<Session>,
    /// The ids of the Olm sessions in which a room's session key was sent or received. These sessions are kept longer
    /// than others, because a key may be resent only in them. Each key request begins a new Olm session, which could
    /// otherwise evict the one that is needed.
    pub key_carrier_ids: Vec<String>,
}

impl OlmSessions {
    pub fn load(records: &Records<'_>, device: DeviceId) -> Result<Self, Error> {
        let load = |prefix: &str| {
            let pickles: Vec<SessionPickle> = records.get(&format!("{prefix}{device}"))?.unwrap_or_default();
            Ok::<_, Error>(pickles.into_iter().map(Session::from_pickle).collect())
        };
        let key_carrier_ids = records.get(&format!("{KEY_CARRIERS_RECORD_PREFIX}{device}"))?.unwrap_or_default();
        Ok(Self { device, live: load(LIVE_RECORD_PREFIX)?, retired: load(RETIRED_RECORD_PREFIX)?, key_carrier_ids })
    }

    /// Saves the sessions, and drops the oldest ones above the limit.
    pub fn save(self, records: &mut Records<'_>) {
        let device = self.device;
        for (prefix, sessions) in [(LIVE_RECORD_PREFIX, &self.live), (RETIRED_RECORD_PREFIX, &self.retired)] {
            let first_recent = sessions.len().saturating_sub(SESSIONS_PER_DEVICE_MAX);
            let is_kept = |at: usize| at >= first_recent || self.key_carrier_ids.contains(&sessions[at].session_id());
            let pickles: Vec<_> =
                (0..sessions.len()).filter(|at| is_kept(*at)).map(|at| sessions[at].pickle()).collect();
            if !pickles.is_empty() {
                records.put(&format!("{prefix}{device}"), &pickles);
            }
        }
        if !self.key_carrier_ids.is_empty() {
            records.put(&format!("{KEY_CARRIERS_RECORD_PREFIX}{device}"), &self.key_carrier_ids);
        }
    }

    /// Records that a room's session key was sent or received in the Olm session `session_id`, so that this Olm session
    /// is kept longer.
    pub fn mark_as_key_carrier(&mut self, session_id: String) {
        self.key_carrier_ids.retain(|known| *known != session_id);
        self.key_carrier_ids.push(session_id);
        self.key_carrier_ids.drain(..self.key_carrier_ids.len().saturating_sub(SESSIONS_PER_DEVICE_MAX));
    }

    /// Decrypts a message of a known session, and returns the id of that session with the plaintext.
    pub fn decrypt(&mut self, message: &OlmMessage) -> Option<(String, Vec<u8>)> {
        let may_fit = |session: &&mut Session| match message {
            OlmMessage::PreKey(first) => session.session_id() == first.session_id(),
            OlmMessage::Normal(_) => true,
        };
        let mut candidates = self.retired.iter_mut().chain(&mut self.live).rev().filter(may_fit);
        candidates.find_map(|session| session.decrypt(message).ok().map(|plaintext| (session.session_id(), plaintext)))
    }

    pub fn contains(&self, session_id: &str) -> bool {
        self.live.iter().chain(&self.retired).any(|session| session.session_id() == session_id)
    }
}

/// Returns the devices with which this device has an Olm session that can encrypt.
pub(super) fn devices_with_session(records: &Records<'_>) -> Result<BTreeSet<DeviceId>, Error> {
    let names = records.names(LIVE_RECORD_PREFIX)?;
    Ok(names.iter().filter_map(|name| name.strip_prefix(LIVE_RECORD_PREFIX)?.parse().ok()).collect())
}

/// Marks all Olm sessions as decrypt-only (retired). They are not deleted, because other devices resend a lost key in
/// the Olm session that first carried it.
pub(super) fn retire_all_sessions(records: &mut Records<'_>) -> Result<(), Error> {
    for device in devices_with_session(records)? {
        let mut sessions = OlmSessions::load(records, device)?;
        sessions.retired.append(&mut sessions.live);
        sessions.save(records);
        records.remove(&format!("{LIVE_RECORD_PREFIX}{device}"));
    }
    Ok(())
}
