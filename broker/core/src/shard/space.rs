//! Checks the disk space for a proposal: on this node, which leads, and on a majority of the voters. A proposal
//! refused here was certainly not stored.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::log::{Proposal, proposal::Command};
use unibus_proto::v1::{AccessEntry, AccessRecord, access_change::Change};
use unibus_raft_store::env::{Env, Instant, InstantOf};
use unibus_raft_store::space::SpaceLevel;
use unibus_raft_store::{Group, GroupStatus};

use super::Shards;
use crate::cluster::peer::exchange::SILENCE_MAX;
use crate::failure::Failure;

/// Retry delay suggested to clients that are refused for want of disk space.
pub(super) const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

impl<E: Env> Shards<E> {
    /// Refuses a proposal to a group that this node leads when there is no space for it.
    pub(super) fn check_disk_space(&self, replica: &Group<E>, proposal: &Bytes) -> Result<(), Failure> {
        let space = replica.space();
        let takes = match space.level() {
            SpaceLevel::Enough => true,
            SpaceLevel::Low => is_encoded_allowed_on_full_disk(proposal),
            SpaceLevel::Reserve => false,
        };
        let full = |found: String| {
            let group = replica.id();
            Failure::new(ErrorCode::DiskFull, format!("propose to group {group}: {found}; nothing was stored"))
                .after(DISK_FULL_RETRY_DELAY)
        };
        if !takes && let Some(why) = space.refuses_writes() {
            return Err(full(format!("the disk of node {}, the group's leader, is full: {why}", self.node())));
        }
        match self
            .describe_majority_without_space(replica)
            .or_else(|| self.describe_majority_low_on_space(replica, proposal))
        {
            Some(found) => Err(full(found)),
            None => Ok(()),
        }
    }

    /// Returns true if so many voters of a group lack the disk space for new entries that no leader could commit one.
    pub(super) fn lacks_disk_space_on_majority(&self, group: GroupId) -> bool {
        let Ok(replica) = self.group(group) else { return false };
        let mut refusing = self.peers().refusing_entries();
        if replica.space().refuses_entries().is_some() {
            refusing.insert(self.node());
        }
        let voters = replica.status().voters;
        !refusing.is_empty() && 2 * voters.iter().filter(|voter| !refusing.contains(voter)).count() <= voters.len()
    }

    /// Returns true if this leader should be able to commit entries: a majority of the voters was heard recently and
    /// after `since`, and a majority has disk space. Behind a slow link, a voter may be heard only through its answers
    /// to heartbeats.
    pub(super) fn hears_majority(&self, replica: &Group<E>, status: &GroupStatus, since: InstantOf<E>) -> bool {
        let age = SILENCE_MAX.min(since.elapsed());
        let heard = |voter: &&NodeId| **voter == self.node() || self.peers().is_heard(**voter, age);
        let are_heard = 2 * status.voters.iter().filter(heard).count() > status.voters.len();
        (are_heard || replica.is_followed(age)) && !self.lacks_disk_space_on_majority(status.group)
    }

    fn describe_majority_without_space(&self, replica: &Group<E>) -> Option<String> {
        let refusing = self.peers().refusing_entries();
        if refusing.is_empty() {
            return None;
        }
        self.describe_space_shortage(replica, |voter| self.peers().is_reachable(voter) && !refusing.contains(&voter))
    }

    /// Returns the reason to refuse a proposal if too many voters are low on disk space to form a majority. Proposals
    /// that are allowed on nearly full disks are never refused.
    ///
    /// Messages are refused before the disks are completely full, because the commands that free space need log entries
    /// too.
    fn describe_majority_low_on_space(&self, replica: &Group<E>, proposal: &Bytes) -> Option<String> {
        let is_low = |node: &NodeId| self.peers().is_reachable(*node) && self.peers().disk_full(*node).is_some();
        let low: BTreeSet<NodeId> = self.peers().ids().into_iter().filter(is_low).collect();
        if low.is_empty() {
            return None;
        }
        self.describe_space_shortage(replica, |voter| !low.contains(&voter))
            .filter(|_| !is_encoded_allowed_on_full_disk(proposal))
    }

    /// Describes the lack of disk space if the voters that have space, counting this node, are not a majority;
    /// otherwise returns `None`. `space` says whether a voter has space.
    fn describe_space_shortage(&self, replica: &Group<E>, space: impl Fn(NodeId) -> bool) -> Option<String> {
        let voters = replica.status().voters;
        let has_space = |voter: &&NodeId| **voter == self.node() || space(**voter);
        let (taking, all) = (voters.iter().filter(has_space).count(), voters.len());
        (2 * taking <= all).then(|| {
            format!(
                "{taking} of {all} voters have enough disk space, but {} are needed to store new messages: {}",
                all / 2 + 1,
                self.describe_full_disks(&voters)
            )
        })
    }

    /// Describes the voters of a group whose disks are full, each with the reason; `None` if there are none.
    pub(super) fn describe_full_voters(&self, group: GroupId) -> Option<String> {
        let said = self.describe_full_disks(&self.group(group).ok()?.status().voters);
        (!said.is_empty()).then_some(said)
    }

    fn describe_full_disks(&self, voters: &[NodeId]) -> String {
        let said = |voter: &NodeId| match *voter == self.node() {
            true => self.meta().space().refuses_writes(),
            false => self.peers().disk_full(*voter),
        };
        let full = voters.iter().filter_map(|voter| Some(format!("node {voter}: {}", said(voter)?)));
        full.collect::<Vec<_>>().join("; ")
    }
}

/// Returns true if an encoded proposal is still accepted when disks are nearly full, because it lets workers finish
/// jobs or retention remove messages, takes access away, or changes nodes. None of these commands stores a message
/// body.
fn is_encoded_allowed_on_full_disk(proposal: &Bytes) -> bool {
    Proposal::decode(proposal.clone())
        .is_ok_and(|proposal| proposal.command.is_some_and(|command| is_allowed_on_full_disk(&command)))
}

/// Returns true if a command is still accepted when disks are nearly full. See [`is_encoded_allowed_on_full_disk`].
pub(super) fn is_allowed_on_full_disk(command: &Command) -> bool {
    match command {
        // Without new bundles it only ends devices, which is how a user locks out a stolen one.
        Command::DeviceListPut(put) => put.bundles.is_empty(),
        Command::GrantChange(change) => change.removes,
        Command::AccessAppend(append) => append.is_opening || !append.records.iter().all(only_gives_access),
        Command::StateWrite(write) => write.request.as_ref().is_some_and(|request| request.content.is_none()),
        Command::ClusterInit(_)
        | Command::UserChange(_)
        | Command::UserRekey(_)
        | Command::PolicySet(_)
        | Command::OldestClientSet(_)
        | Command::OlderClientSeen(_)
        | Command::QuotaSet(_)
        | Command::BackupStored(_)
        | Command::CertificatePut(_)
        | Command::KeyEndPut(_)
        | Command::AccessEnforce(_)
        | Command::DeviceListRestore(_)
        | Command::MemberBar(_)
        | Command::ClusterOpen(_)
        | Command::InvitationWithdraw(_)
        | Command::RoomActivate(_)
        | Command::RosterAppend(_)
        | Command::RoomForget(_)
        | Command::RoomFree(_)
        | Command::ConsumerHandOver(_)
        | Command::RoomPurge(_)
        | Command::RoomReclaim(_)
        | Command::Tick(_)
        | Command::StateTick(_)
        | Command::LockRenew(_)
        | Command::LocksOrphaned(_)
        | Command::SegmentSealed(_)
        | Command::WipeBegin(_)
        | Command::WipeDone(_)
        | Command::MessageErase(_)
        | Command::NodeAdd(_)
        | Command::NodeDrain(_)
        | Command::NodeMove(_)
        | Command::NodeRekey(_)
        | Command::ClusterFound(_)
        | Command::SparesSet(_)
        | Command::NodeHeal(_)
        | Command::NodeRemove(_)
        | Command::NodeGone(_)
        | Command::AccessChanged(_)
        | Command::AccessSettled(_)
        | Command::InviteeSet(_)
        | Command::EpochBumps(_)
        | Command::RevocationSettled(_)
        | Command::KeysPublish(_)
        | Command::MailTaken(_)
        | Command::FilterChange(_)
        | Command::ConsumerPut(_)
        | Command::ConsumerFetch(_)
        | Command::ConsumerRemove(_)
        | Command::ConsumerAck(_)
        | Command::UploadChange(_)
        | Command::FeatureLevel(_) => true,
        Command::CommandBatch(batch) => {
            batch.commands.iter().all(|one| one.command.as_ref().is_some_and(is_allowed_on_full_disk))
        }
        Command::UserAdd(_)
        | Command::UserAttach(_)
        | Command::RoomReserve(_)
        | Command::RoomCreate(_)
        | Command::ConsumerRestore(_)
        | Command::RoomRestore(_)
        | Command::PublishBatch(_)
        | Command::KeysClaim(_)
        | Command::MailSend(_)
        | Command::BackupBegin(_)
        | Command::BackupPut(_)
        | Command::Recovery(_)
        | Command::KeyringPut(_)
        | Command::WrapsAdd(_)
        | Command::SegmentRewrite(_)
        | Command::RestoreNoticePut(_)
        | Command::InvitationPut(_)
        | Command::InvitationAccept(_) => false,
    }
}

/// Returns true if a record of the access log can take no access away. A change of a user may do either.
fn only_gives_access(record: &AccessRecord) -> bool {
    let changes = AccessEntry::decode(record.entry.clone()).unwrap_or_default().changes;
    changes.iter().all(|change| match &change.change {
        Some(Change::Grant(grant)) => !grant.is_removal,
        Some(Change::Invite(_) | Change::Accept(_)) | None => true,
        Some(_) => false,
    })
}

#[cfg(test)]
mod tests {
    use unibus_proto::log::{CommandBatch, DeviceListPut, PublishBatch, Tick};
    use unibus_proto::v1::Signed;

    use super::*;

    fn little(command: Command) -> bool {
        is_encoded_allowed_on_full_disk(
            &Proposal { at_ms: 0, command: Some(command), ..Proposal::default() }.encode_to_vec().into(),
        )
    }

    #[test]
    fn a_loss_of_access_and_an_opening_go_on_but_a_new_grant_waits() {
        use unibus_proto::log::AccessAppend;
        use unibus_proto::v1::AccessGrant;

        let append = |is_removal, is_opening| {
            let changes = vec![AccessGrant { is_removal, ..AccessGrant::default() }.into()];
            let entry = AccessEntry { changes, ..AccessEntry::default() }.encode_to_vec().into();
            let records = vec![AccessRecord { entry, ..AccessRecord::default() }];
            Command::AccessAppend(AccessAppend { records, is_opening, ..AccessAppend::default() })
        };
        assert!(little(append(true, false)) && little(append(false, true)));
        assert!(!little(append(false, false)));
        assert!(little(Command::MemberBar(Default::default())) && little(Command::ClusterOpen(Default::default())));
    }

    #[test]
    fn retention_goes_on_while_messages_are_refused() {
        let tick = || Proposal { at_ms: 0, command: Some(Command::Tick(Tick::default())), ..Proposal::default() };
        let publish = Command::PublishBatch(PublishBatch::default());
        assert!(little(Command::Tick(Tick::default())) && !little(publish.clone()));
        assert!(little(Command::CommandBatch(CommandBatch { commands: vec![tick(), tick()] })));
        let mixed = vec![tick(), Proposal { at_ms: 0, command: Some(publish), ..Proposal::default() }];
        assert!(!little(Command::CommandBatch(CommandBatch { commands: mixed })));
    }

    #[test]
    fn p6_a_device_can_be_ended_on_a_full_disk_but_none_added() {
        let put = |bundles| Command::DeviceListPut(DeviceListPut { device_list: Some(Signed::default()), bundles });
        assert!(little(put(vec![])) && !little(put(vec![Signed::default()])));
    }
}
