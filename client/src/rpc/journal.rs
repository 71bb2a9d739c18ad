//! Records changes of access in the machine's journal, and repeats this user's own losses after a restore has lost them.

use std::sync::atomic::Ordering;

use prost::Message as _;
use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::code::Retry;
use unibus_proto::id::{DeviceId, Handle, RoomId};
use unibus_proto::subject::Subject;
use unibus_proto::v1::journal_gift::Gift;
use unibus_proto::v1::{self, AccessRecord, DeviceKind, DeviceList, RoomRole, RosterEntry, RosterEvent, RosterOp};

use super::signing::RosterChain;
use crate::journal::replay::{KeptEvent, RestoredRoom, by_room};
use crate::journal::{RETENTION_MS, Saving};
use crate::{Client, Error, ErrorCode};

/// Is held while a client repeats what a restore has lost, so that its handles do not do so side by side. The value
/// is true if the last attempt has failed, so that a series of failures raises one warning.
#[derive(Default)]
struct Repeating(tokio::sync::Mutex<bool>);

#[compiled_once]
impl Client {
    /// Returns the journal's access log from height 1 on, or nothing if it cannot be read. It makes no call.
    pub(crate) async fn load_journal_log(&self) -> Vec<AccessRecord> {
        let (journal, place) = self.core.journal();
        journal.log(&place).map(|log| log.records).unwrap_or_default()
    }

    /// Saves the whole verified log, and notes that it is current. `abandons` is set if the device has left its branch.
    pub(crate) async fn save_journal_log(&self, records: &[AccessRecord], abandons: bool) -> Result<(), Error> {
        let saving = match abandons {
            true => Saving::Abandoning,
            false => Saving::After { restored_ms: self.core.history.load(Ordering::Relaxed) },
        };
        self.core.change_journal(|journal, place| journal.save_log(place, records, saving)).await?;

        // An opening can append only sealed records, and the machines of people and of admins are those that open.
        let last = records.last().and_then(|last| v1::AccessEntry::decode(last.entry.clone()).ok());
        let identity = self.identity();
        let may_open =
            identity.kind == DeviceKind::Person || last.is_some_and(|it| it.signer == identity.handle.as_str());
        if may_open && records.iter().any(|record| record.seal.is_none()) {
            self.fetch_missing_seals().await.unwrap_or_else(|error| tracing::info!(%error, "the journal lacks seals"));
        }
        Ok(())
    }

    /// Adds the seals that brief pages have left out to the journal. An opening verifies them.
    async fn fetch_missing_seals(&self) -> Result<(), Error> {
        let mut records = self.load_journal_log().await;
        while let Some(first) = records.iter().position(|record| record.seal.is_none()) {
            let page = self.fetch_access_page(first as u64 + 1, false).await?;
            for (known, sealed) in records[first..].iter_mut().zip(page.records) {
                if known.seal.is_none() && known.entry == sealed.entry {
                    known.seal = sealed.seal;
                }
            }
            // The nodes have another log.
            if records[first].seal.is_none() {
                return Ok(());
            }
            self.core
                .change_journal(|journal, place| journal.save_log(place, &records, Saving::After { restored_ms: 0 }))
                .await?;
        }
        Ok(())
    }

    /// Records changes in the journal. A failure is only logged, because a restore then merely asks for a step again.
    pub(crate) async fn note_in_journal(&self, new: v1::Journal) {
        self.save_in_journal(&new)
            .await
            .unwrap_or_else(|error| tracing::info!(%error, "a change is not in the journal"));
    }

    /// Records changes in the journal, and fails if its disk does.
    pub(crate) async fn save_in_journal(&self, new: &v1::Journal) -> Result<(), Error> {
        if *new == v1::Journal::default() {
            return Ok(());
        }
        self.core.change_journal(|journal, place| journal.record(place, new)).await
    }

    /// Records an event about a member that this client has appended to `chain`. Fails if a loss cannot be saved.
    pub(super) async fn journal_own_event(&self, chain: &RosterChain, entry: &RosterEntry) -> Result<(), Error> {
        let event: RosterEvent = entry.event.iter().find_map(|it| it.decode_unverified().ok()).unwrap_or_default();
        let before = chain.members.membership_of(&event.subject_user);
        let kept = v1::JournalEvent {
            entry: Some(entry.clone()),
            subject: chain.subject.to_string(),
            membership: before.map_or(0, |(membership, _)| membership),
            learnt_ms: self.core.platform.wall_ms(),
            is_own: true,
        };
        let new = v1::Journal { events: vec![kept], ..v1::Journal::default() };
        match event.op() {
            RosterOp::Remove | RosterOp::Leave => self.save_in_journal(&new).await.map_err(unsaved_loss_error)?,
            RosterOp::Add | RosterOp::Role => self.note_in_journal(new).await,
            _ => {}
        }
        Ok(())
    }

    /// Records the device list that this client has published, with the bundles of its live devices.
    pub(super) async fn journal_own_devices(&self, list: v1::Signed, bundles: Vec<v1::Signed>) -> Result<(), Error> {
        let identity = self.identity();
        let user_key = identity.user_key.as_bytes().to_vec().into();
        let list = Some(v1::GetDeviceListResponse { user_key, device_list: Some(list), bundles });
        let kept =
            v1::JournalDevices { user: identity.handle.to_string(), list, learnt_ms: self.core.platform.wall_ms() };
        self.save_in_journal(&v1::Journal { devices: vec![kept], ..<_>::default() }).await.map_err(unsaved_loss_error)
    }

    /// Records what this client has given in a room, each with its user.
    pub(crate) async fn journal_gifts(&self, subject: &Subject, gifts: Vec<(String, Gift)>) {
        if gifts.is_empty() {
            return;
        }
        // The room has been removed meanwhile, or the cluster is down. The gifts were made all the same.
        let Ok(room) = self.room(subject).await else { return };
        let gift = |(user, gift)| v1::JournalGift {
            subject: subject.to_string(),
            room_id: room.room_id.clone(),
            user,
            actor: self.identity().handle.to_string(),
            given_ms: self.core.platform.wall_ms(),
            gift: Some(gift),
        };
        self.note_in_journal(v1::Journal { gifts: gifts.into_iter().map(gift).collect(), ..<_>::default() }).await;
    }

    /// Returns the members of a backup's `roster` of whose later removal or demotion the journal knows, each with the role
    /// that remains. `Unspecified` is no role.
    #[doc(hidden)]
    pub async fn journal_losses(&self, room: RoomId, roster: &[RosterEntry]) -> Vec<(Handle, RoomRole)> {
        let (journal, place) = self.core.journal();
        let events = by_room(journal.changes(&place).unwrap_or_default().events).remove(&room).unwrap_or_default();
        let losses = RestoredRoom::of(roster).losses(&events).into_iter();
        losses.filter_map(|(_, role, by)| Some((by.event.subject_user.parse().ok()?, role))).collect()
    }

    /// Reads a room's whole roster, without verifying it.
    pub(crate) async fn restored_room(&self, room: RoomId) -> Result<RestoredRoom, Error> {
        let mut entries = Vec::new();
        loop {
            let page = self.read_roster(room.into(), entries.len() as u64, u64::MAX).await?;
            let is_last = page.is_complete || page.entries.is_empty();
            entries.extend(page.entries);
            if is_last {
                return Ok(RestoredRoom::of(&entries).in_history(self.core.history.load(Ordering::Relaxed)));
            }
        }
    }

    /// Returns whether the cluster was restored, and this user has not repeated its own losses on this machine since.
    pub(crate) fn may_have_lost_changes(&self) -> bool {
        let history = self.core.history.load(Ordering::Relaxed);
        // The journal has nothing from before an old restore.
        if history == 0 || history.saturating_add(RETENTION_MS) < self.core.platform.wall_ms() {
            return false;
        }
        let (journal, place) = self.core.journal();
        !journal.is_settled(&place, &self.identity().handle, history)
    }

    /// Repeats the losses in the access log, the removals and demotions of members, and the ends of devices, that this
    /// user has signed on this machine and a restore has lost. Each one raises a warning. Once each holds again or is
    /// finally refused, later calls do nothing until the next restore. After an error, which raises a warning too, the
    /// next call tries again.
    #[doc(hidden)]
    pub async fn repeat_own_losses(&self) -> Result<(), Error> {
        if !self.may_have_lost_changes() {
            return Ok(());
        }
        let repeating = self.core.shared::<Repeating>();
        let mut has_failed = repeating.0.lock().await;
        // Another handle was faster.
        if !self.may_have_lost_changes() {
            return Ok(());
        }

        let repeated = Box::pin(self.repeat_journaled_losses()).await;
        if let Err(error) = &repeated
            && !*has_failed
        {
            self.warn_of_unrepeated_losses(error);
        }
        *has_failed = repeated.is_err();
        repeated
    }

    /// Warns that an attempt to repeat lost changes has failed with `error`, and that it was not the last one.
    pub(super) fn warn_of_unrepeated_losses(&self, error: &Error) {
        self.core.warn(WarningCode::HistoryCut.with(format!(
            "a restore of the cluster may have lost removals or revocations that this device had made, and the device \
             could not repeat them yet: {}\nit tries again while a program uses it, and with each later command",
            error.message
        )));
    }

    /// Makes one attempt at each of this user's losses in the journal, and marks them as settled if none is left.
    async fn repeat_journaled_losses(&self) -> Result<(), Error> {
        let (journal, place) = self.core.journal();
        let history = self.core.history.load(Ordering::Relaxed);
        let mut changes = journal.changes(&place)?;

        // In an outage, each further step would wait as long. Any other failure must not hold them up.
        let mut outcome = Box::pin(self.repeat_abandoned_losses()).await;
        if !outcome.as_ref().is_err_and(Error::is_transient) {
            outcome = Box::pin(self.repeat_device_ends(&changes.devices)).await.and(outcome);
        }
        changes.events.retain(|event| event.is_own);
        for (room, mut events) in by_room(changes.events) {
            if outcome.as_ref().is_err_and(Error::is_transient) {
                break;
            }
            events
                .retain(|it| it.event.actor_user == self.identity().handle.as_str() && it.event.op() != RosterOp::Add);
            if !events.is_empty() {
                outcome = Box::pin(self.repeat_room_losses(room, &events)).await.and(outcome);
            }
        }
        outcome?;
        journal.settle(&place, Some(&self.identity().handle), history);
        Ok(())
    }

    /// Repeats those of this user's `events` in a room that had taken a right away, and that the restored roster lacks.
    async fn repeat_room_losses(&self, room: RoomId, events: &[KeptEvent]) -> Result<(), Error> {
        let restored = match self.restored_room(room).await {
            // The room is gone, or this user is no member.
            Err(Error { code: ErrorCode::RoomNotFound | ErrorCode::RoomClosed | ErrorCode::Forbidden, .. }) => {
                return Ok(());
            }
            restored => restored?,
        };
        for (member, role, by) in restored.losses(events) {
            let user = &by.event.subject_user;
            let (what, command) = describe_loss(&restored.subject, user, role);
            self.report_repeat(&what, &command, self.repeat_loss(room, &by.event, member.membership, role).await)?;
        }
        Ok(())
    }

    /// Removes the member of a `lost` event, or lowers the role to `role`, unless that `membership` has ended. Returns
    /// whether it has.
    pub(crate) async fn repeat_loss(
        &self,
        room: RoomId,
        lost: &RosterEvent,
        membership: u64,
        role: RoomRole,
    ) -> Result<bool, Error> {
        let user = lost.subject_user.as_str();
        let op = match role {
            RoomRole::Unspecified if user == self.identity().handle.as_str() => RosterOp::Leave,
            RoomRole::Unspecified => RosterOp::Remove,
            _ => RosterOp::Role,
        };
        let change = |chain: &RosterChain| {
            chain.members.membership_of(user).filter(|current| current.0 == membership && current.1 > role)?;
            let mut event =
                RosterEvent { op: op.into(), subject_user: user.into(), role: role.into(), ..<_>::default() };
            // Without the new root's key, the removal of a replaced root would opt the room out of a spare admin.
            if op == RosterOp::Remove {
                event.returning_key.clone_from(&lost.returning_key);
            }
            Some(event)
        };
        Ok(self.append_optional_event(&room.into(), None, change).await?.is_some())
    }

    /// Ends this user's devices again that one of its lists in the journal has ended.
    async fn repeat_device_ends(&self, lists: &[v1::JournalDevices]) -> Result<(), Error> {
        let identity = self.identity();
        let own = lists.iter().filter(|kept| kept.user == identity.handle.as_str()).filter_map(|kept| {
            let signed = kept.list.as_ref()?.device_list.as_ref()?;
            signed.verify::<DeviceList>(self.cluster_id(), &[identity.user_key.as_bytes()]).ok()
        });
        let mut ended: Vec<v1::EndedDevice> = own.flat_map(|list| list.ended).collect();
        // Only the user key can sign the list.
        if ended.is_empty() || identity.user_signer().is_none() {
            return Ok(());
        }

        ended.sort_by(|one, other| (&one.device_id, other.reason).cmp(&(&other.device_id, one.reason)));
        ended.dedup_by(|one, other| one.device_id == other.device_id);
        let (_, current, _) = self.own_devices().await?;
        ended.retain(|lost| !current.ended.iter().any(|it| it.device_id == lost.device_id && it.reason >= lost.reason));
        for lost in ended {
            let Ok(device) = DeviceId::from_bytes(&lost.device_id) else { continue };
            let repeated = Box::pin(self.end_device(device, lost.reason())).await.map(|_| true);
            let what = format!("end the device {device} of {}", identity.handle);
            self.report_repeat(&what, &format!("unibusctl device revoke {device}"), repeated)?;
        }
        Ok(())
    }

    /// Warns of the outcome of repeating a loss. Fails only if a later attempt may succeed.
    fn report_repeat(&self, what: &str, command: &str, repeated: Result<bool, Error>) -> Result<(), Error> {
        let lost = format!("a restore of the cluster has lost a change of this device ({what})");
        let message = match repeated {
            Ok(false) => return Ok(()),
            Ok(true) => format!("{lost}, so the device has repeated it"),
            Err(error) if error.code.retry() != Retry::Never => return Err(error),
            Err(error) => format!("{lost}, which cannot repeat it: {}\nan admin should run: {command}", error.message),
        };
        self.core.warn(WarningCode::HistoryCut.with(message));
        Ok(())
    }
}

/// Returns a member's loss in words, and the command that makes it.
pub(crate) fn describe_loss(subject: &str, user: &str, role: RoomRole) -> (String, String) {
    if role == RoomRole::Unspecified {
        return (format!("remove {user} from {subject}"), format!("unibusctl room member remove {subject} {user}"));
    }
    let role = role_name(role);
    (format!("make {user} {role} of {subject}"), format!("unibusctl room member role {subject} {user} {role}"))
}

/// Returns a role as commands spell it.
pub(crate) fn role_name(role: RoomRole) -> String {
    role.as_str_name().trim_start_matches("ROOM_ROLE_").to_lowercase()
}

/// Returns the error for a loss of access that the nodes enforce, but that the journal lacks.
fn unsaved_loss_error(error: Error) -> Error {
    let message = format!(
        "the nodes have stored the change, but this machine could not save it, so a restore from an earlier backup would \
         undo it. Take a new backup: {}",
        error.message
    );
    Error { message, ..error }.after_partial_effect()
}
