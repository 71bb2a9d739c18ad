//! The Olm sessions that this device keeps with each other device.

use std::collections::BTreeSet;

use unibus_proto::id::DeviceId;
use vodozemac::olm::{OlmMessage, Session, SessionPickle};

use crate::e2e::store::Records;
use crate::{Error, Platform};

/// Number of the newest sessions that are kept with one device, and likewise of the newest that have carried a key.
const SESSIONS_MAX: usize = 4;

/// Prefix of the records of sessions in use.
const LIVE: &str = "olm/";
/// Prefix of the records of sessions that only decrypt.
const RETIRED: &str = "olm-retired/";
/// Prefix of the records that list the ids of the sessions that have carried a key.
const CARRIERS: &str = "olm-carriers/";

/// The sessions with one device, oldest first.
pub(super) struct Sessions {
    device: DeviceId,
    pub live: Vec<Session>,
    /// Sessions from before this store was found to be out of date. A copy of the store may have sent in them, so they
    /// must never encrypt again.
    retired: Vec<Session>,
    /// Ids of the sessions that have carried a key. Each request for a key begins a session, and those must not push out
    /// the session in which that key is repeated.
    carriers: Vec<String>,
}

impl Sessions {
    pub fn load<P: Platform>(records: &Records<'_, P>, device: DeviceId) -> Result<Self, Error> {
        let load = |prefix: &str| {
            let pickles: Vec<SessionPickle> = records.get(&format!("{prefix}{device}"))?.unwrap_or_default();
            Ok::<_, Error>(pickles.into_iter().map(Session::from_pickle).collect())
        };
        let carriers = records.get(&format!("{CARRIERS}{device}"))?.unwrap_or_default();
        Ok(Self { device, live: load(LIVE)?, retired: load(RETIRED)?, carriers })
    }

    /// Saves the sessions, without the oldest ones.
    pub fn save<P: Platform>(self, records: &mut Records<'_, P>) {
        let device = self.device;
        for (prefix, sessions) in [(LIVE, &self.live), (RETIRED, &self.retired)] {
            let first_recent = sessions.len().saturating_sub(SESSIONS_MAX);
            let is_kept = |at: usize| at >= first_recent || self.carriers.contains(&sessions[at].session_id());
            let pickles: Vec<_> =
                (0..sessions.len()).filter(|at| is_kept(*at)).map(|at| sessions[at].pickle()).collect();
            if !pickles.is_empty() {
                records.put(&format!("{prefix}{device}"), &pickles);
            }
        }
        if !self.carriers.is_empty() {
            records.put(&format!("{CARRIERS}{device}"), &self.carriers);
        }
    }

    /// Records that a session has carried the key of a Megolm session.
    pub fn mark_carrier(&mut self, session_id: String) {
        self.carriers.retain(|known| *known != session_id);
        self.carriers.push(session_id);
        self.carriers.drain(..self.carriers.len().saturating_sub(SESSIONS_MAX));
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

/// The devices with which this one has a session in use.
pub(super) fn partners<P: Platform>(records: &Records<'_, P>) -> Result<BTreeSet<DeviceId>, Error> {
    let names = records.names(LIVE)?;
    Ok(names.iter().filter_map(|name| name.strip_prefix(LIVE)?.parse().ok()).collect())
}

/// Ends the use of all sessions for sending. They still decrypt, so that a key can be repeated in them.
pub(super) fn retire_all<P: Platform>(records: &mut Records<'_, P>) -> Result<(), Error> {
    for device in partners(records)? {
        let mut sessions = Sessions::load(records, device)?;
        sessions.retired.append(&mut sessions.live);
        sessions.save(records);
        records.remove(&format!("{LIVE}{device}"));
    }
    Ok(())
}

/// Deletes all sessions that are in use.
pub(super) fn delete_all<P: Platform>(records: &mut Records<'_, P>) -> Result<(), Error> {
    records.names(LIVE)?.iter().for_each(|name| records.remove(name));
    Ok(())
}
