//! A device's part in restores of the cluster: it keeps the losses of access that it verifies in the journal, repeats its
//! own once a restore has lost them, and says where a room was cut.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use unibus_host::warning::WarningCode;
use unibus_proto::id::RoomId;
use unibus_proto::v1::{Journal, JournalDevices, JournalEvent, RosterEntry, RosterEvent};
use unibus_trust::{Roster, VerifiedDevices};

use super::verifier::Verifier;
use crate::journal::RETENTION_MS;

/// The pause after the first failed attempt to repeat lost changes. It is short, because the removed member has access.
const REPEAT_PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause doubles up to this limit, so that a lasting fault costs the nodes little.
const REPEAT_PAUSE_MAX: Duration = Duration::from_secs(30);

impl Verifier {
    /// Records the recent ones of a verified roster's removals and demotions, each with its membership.
    pub(super) async fn journal_seen_losses(&self, roster: &Roster, losses: Vec<(RosterEntry, u64)>) {
        let learnt_ms = self.client.core.platform.wall_ms();
        let is_recent = |(entry, _): &(RosterEntry, u64)| {
            let event = entry.event.as_ref().and_then(|event| event.decode_unverified::<RosterEvent>().ok());
            event.is_some_and(|event| event.created_ms.saturating_add(RETENTION_MS) >= learnt_ms)
        };
        let events = losses.into_iter().filter(is_recent).map(|(entry, membership)| JournalEvent {
            entry: Some(entry),
            subject: roster.subject().into(),
            membership,
            learnt_ms,
            is_own: false,
        });
        self.client.note_in_journal(Journal { events: events.collect(), ..Journal::default() }).await;
    }

    /// Returns a verified device list as the journal keeps it. A first list is left out, because its device publishes it
    /// again by signing in.
    pub(super) fn list_for_journal(&self, devices: &VerifiedDevices) -> Option<JournalDevices> {
        (devices.version > 1).then(|| JournalDevices {
            user: devices.user.to_string(),
            list: Some(devices.signed.clone()),
            learnt_ms: self.client.core.platform.wall_ms(),
        })
    }

    /// [Repeats this user's own losses](crate::Client::repeat_own_losses) in the background, if that is due. The task tries
    /// until each loss holds again or is finally refused, or until the program has dropped this verifier and its clones.
    pub(crate) fn spawn_repeat_of_own_losses(&self) {
        if !self.client.may_have_lost_changes() || self.shared.is_repeating_losses.swap(true, Ordering::Relaxed) {
            return;
        }
        self.client.core.platform.spawn(Box::pin(Self::keep_repeating_own_losses(self.clone())));
    }

    /// Calls [`spawn_repeat_of_own_losses`](Self::spawn_repeat_of_own_losses) now, and whenever a sign-in tells of a
    /// restore. That does not keep a dropped bus alive.
    pub(crate) fn watch_for_restores(&self) {
        let mut restores = self.client.core.restores.watch();
        self.spawn_repeat_of_own_losses();

        let weak = Arc::downgrade(&self.shared);
        self.client.core.platform.spawn(Box::pin(async move {
            while restores.recv().await.is_some() {
                let Some(verifier) = Self::upgrade(&weak) else { return };
                verifier.spawn_repeat_of_own_losses();
            }
        }));
    }

    async fn keep_repeating_own_losses(mut verifier: Self) {
        let mut pause = REPEAT_PAUSE_MIN;
        loop {
            let repeated = verifier.pinning_client().repeat_own_losses().await;
            if repeated.is_ok() {
                verifier.shared.is_repeating_losses.store(false, Ordering::Relaxed);
                return;
            }

            let Some(alive) = verifier.sleep_unless_dropped(pause).await else { return };
            verifier = alive;
            pause = REPEAT_PAUSE_MAX.min(pause * 2);
        }
    }

    /// Sleeps without keeping a dropped bus alive. Returns `None` if the program has dropped all clones by then.
    async fn sleep_unless_dropped(self, pause: Duration) -> Option<Self> {
        let platform = self.client.core.platform.clone();
        let weak = Arc::downgrade(&self.shared);
        drop(self);
        platform.sleep(pause).await;
        Self::upgrade(&weak)
    }

    /// Warns that a restore of the cluster has lost a room's newest entries, with the first lost sequence. `history` is the
    /// cluster's history from when this device last used the room.
    pub(super) async fn report_cut(&self, room_id: RoomId, roster: &Roster, history: u64) {
        // The room may have been removed, and the news is no reason to fail the call that has found it.
        let Ok(Some(sequence)) = self.client.find_cut(room_id, history).await else { return };
        self.client.core.warn(WarningCode::HistoryCut.with(format!(
            "{}: the cluster was restored since this device last used the room; any entries that the room had from \
             sequence {sequence} on are lost",
            roster.subject()
        )));
    }
}
