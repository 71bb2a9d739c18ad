//! Warns of the removals of members, and the ends of devices, that this device has seen and the cluster has lost. Only
//! the devices that have seen such a change still withhold keys, so each of their programs says so until the change is
//! repeated.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use unibus_host::warning::WarningCode;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_trust::Roster;

use super::verifier::Verifier;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    Removal(RoomId, Handle),
    DeviceEnd(DeviceId),
}

/// The losses of which a client has warned, so that it warns of each only once.
#[derive(Default)]
struct ReportedLosses(Mutex<BTreeSet<Loss>>);

impl Verifier {
    /// Warns that a restore of the cluster has lost a room's newest entries, with the first lost
    /// sequence. `history` is the cluster's history number, which each restore changes, from when this device last used
    /// the room.
    pub(super) async fn report_cut(&self, room_id: RoomId, roster: &Roster, history: u64) {
        // The room may have been removed, and the news is no reason to fail the call that has found it.
        let Ok(Some(sequence)) = self.client.find_cut(room_id, history).await else { return };
        let subject = roster.subject();
        let mut message = format!(
            "{subject}: the cluster was restored since this device last used the room; any entries that the room had \
             from sequence {sequence} on are lost"
        );
        for user in roster.excluded() {
            message += &format!(
                ". The removal of {user} was lost too, so this device gives {user} no keys, but services and other \
                 devices do; an admin of the room should run: unibusctl room member remove {subject} {user}"
            );
            self.note_reported(Loss::Removal(room_id, user));
        }
        self.client.core.warn(WarningCode::HistoryCut.with(message));
    }

    /// Warns of each member in a room's roster whom this device has seen removed.
    pub(super) fn report_lost_removals(&self, room: RoomId, roster: &Roster) {
        let subject = roster.subject();
        for user in roster.excluded().into_iter().filter(|user| self.note_reported(Loss::Removal(room, user.clone()))) {
            self.client.core.warn(WarningCode::HistoryCut.with(format!(
                "{subject}: the cluster has lost the removal of {user}, who can therefore read what services and other \
                 devices publish there. An admin of the room should run: unibusctl room member remove {subject} {user}"
            )));
        }
    }

    /// Warns of `devices` of a user that the nodes report as active, although this device has seen them end.
    pub(super) fn report_lost_device_ends(&self, user: &Handle, devices: Vec<DeviceId>) {
        for device in devices.into_iter().filter(|device| self.note_reported(Loss::DeviceEnd(*device))) {
            self.client.core.warn(WarningCode::HistoryCut.with(format!(
                "the cluster has lost the retirement or revocation of a device of {user}, which can therefore read \
                 what services and other devices publish. If {user} is a service, repeat its rotation; otherwise \
                 {user} should run: unibusctl device revoke {device}"
            )));
        }
    }

    /// Notes that this client warns of a loss, and returns whether that is the first time.
    fn note_reported(&self, loss: Loss) -> bool {
        self.client.core.shared::<ReportedLosses>().0.lock().insert(loss)
    }
}
