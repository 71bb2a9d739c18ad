//! Defines [`Machine`], and dispatches each command to the module that handles it.

use std::any::Any;

use unibus_proto::fields::invalid;
use unibus_proto::id::{ClusterId, GroupId};
use unibus_proto::limits::SEGMENT_BYTES;
use unibus_proto::log::Proposal;
use unibus_proto::log::proposal::Command;
use unibus_proto::v1::Reject;

use crate::batch;
use crate::consumer;
use crate::deletion::{erase, rewrite, wipe};
use crate::e2e::backup;
use crate::e2e::keyring;
use crate::e2e::keys;
use crate::e2e::mailbox;
use crate::event::{Applied, Entry};
use crate::expiry;
use crate::invariants;
use crate::limits::Limits;
use crate::meta::access_log;
use crate::meta::addresses;
use crate::meta::certificate;
use crate::meta::cluster;
use crate::meta::device;
use crate::meta::directory;
use crate::meta::grant;
use crate::meta::invitation;
use crate::meta::key_end;
use crate::meta::node;
use crate::meta::oldest_client;
use crate::meta::opening;
use crate::meta::policy;
use crate::meta::quota;
use crate::meta::recovery;
use crate::meta::spare;
use crate::meta::user;
use crate::publish;
use crate::publish::ids::IdFilter;
use crate::room;
use crate::room::epoch;
use crate::room::files;
use crate::room::timeline;
use crate::room::{closing, purge};
use crate::rows::Rows;
use crate::state;
use crate::step::{CommandReply, Step};

/// The replicated state machine of one Raft group. It applies committed log entries to the group's rows.
pub struct Machine {
    pub(crate) group: GroupId,
    pub(crate) cluster: ClusterId,
    pub(crate) rows: Box<dyn Rows>,
    pub(crate) segment_bytes_max: u64,
    pub(crate) limits: Limits,
    pub(crate) id_filter: IdFilter,
}

impl Machine {
    /// Creates the state machine of one Raft group on top of `rows`, the key-value store that holds all its state.
    pub fn new(group: GroupId, cluster: ClusterId, rows: impl Rows) -> Self {
        Self {
            group,
            cluster,
            rows: Box::new(rows),
            segment_bytes_max: SEGMENT_BYTES,
            limits: Limits::default(),
            id_filter: IdFilter::default(),
        }
    }

    /// Sets the size in bytes at which a segment is completed and a new one is started. All replicas of a cluster must
    /// use the same size.
    pub fn with_segment_bytes(self, segment_bytes_max: u64) -> Self {
        Self { segment_bytes_max, ..self }
    }

    /// Overrides the internal limits, as simulations do. All replicas of a cluster must use the same limits.
    pub fn with_limits(self, limits: Limits) -> Self {
        Self { limits, ..self }
    }

    /// Returns a machine with the same group and settings on top of other `rows`, such as a copy of its own.
    pub fn over(&self, rows: impl Rows) -> Self {
        Self { rows: Box::new(rows), id_filter: IdFilter::default(), ..*self }
    }

    /// Applies the next entry of the group's log, and returns the reply and the events. A rejected command changes
    /// nothing, except that log time advances and any expired keys or locks that the command came across are removed.
    pub fn apply(&mut self, entry: Entry, proposal: Proposal) -> Applied {
        debug_assert_eq!(entry.group, self.group, "an entry of another group's log");
        let mut step = Step::begin(self, proposal.at_ms);
        if proposal.follows_outage {
            step.record_outage();
        }
        let unstarted = step.group.state;
        state::raise_revision_on_first_entry(&mut step.group);
        let started = step.group.state;
        let answer = dispatch_command(&mut step, proposal.command).unwrap_or_else(|reject| {
            // A rejected command must not count as the first entry after a restore. If it has removed an expired key or
            // lock, however, the revision and the totals of that removal must stay.
            if step.group.state == started {
                step.group.state = unstarted;
            }
            CommandReply::Rejected(reject)
        });
        step.finish(answer)
    }

    /// Checks the invariants of the rows, which requires reading all of them. The error names the first violated
    /// invariant.
    pub fn check(&self) -> Result<(), String> {
        invariants::check_all_invariants(self)
    }

    /// Returns the earliest log time at which the periodic `Tick` command has work to do, or `None` if nothing can
    /// expire.
    pub fn next_deadline(&self) -> Option<u64> {
        expiry::next_deadline(self.rows())
    }

    /// Returns the rows that hold the machine's state.
    pub fn rows(&self) -> &dyn Rows {
        &*self.rows
    }

    /// Returns the rows mutably. Only the store that persists the rows may use this.
    pub fn rows_mut(&mut self) -> &mut dyn Rows {
        &mut *self.rows
    }

    /// Returns the rows as the type that the machine was created with. Panics if `T` is another type.
    pub fn rows_as<T: Rows>(&self) -> &T {
        (self.rows() as &dyn Any).downcast_ref().expect("the type of the machine's rows")
    }

    /// Returns the rows mutably, as [`Self::rows_as`] does. Only the store that persists the rows may use this.
    pub fn rows_as_mut<T: Rows>(&mut self) -> &mut T {
        (self.rows_mut() as &mut dyn Any).downcast_mut().expect("the type of the machine's rows")
    }
}

pub(crate) fn dispatch_command(step: &mut Step<'_>, command: Option<Command>) -> Result<CommandReply, Reject> {
    let command = command.ok_or_else(|| invalid("proposal without a command, or of a kind unknown to this version"))?;
    check_command_fits_group(step.group_id, &command)?;
    access_log::check_change_is_signed(step.rows, &command)?;
    match command {
        Command::ClusterInit(init) => cluster::init_cluster(step, init),
        Command::UserAdd(add) => user::add_user(step, add),
        Command::UserChange(change) => user::change_user(step, change),
        Command::UserRekey(rekey) => user::rekey_user(step, rekey),
        Command::PolicySet(set) => policy::set_policy(step, &set),
        Command::OldestClientSet(set) => oldest_client::set_oldest_client(step, &set),
        Command::OlderClientSeen(seen) => oldest_client::record_older_client(step, &seen),
        Command::CertificatePut(put) => certificate::put_certificate(step, &put),
        Command::KeyEndPut(put) => key_end::put_key_end(step, &put),
        Command::AccessAppend(append) => access_log::append_records(step, &append),
        Command::AccessEnforce(enforce) => opening::enforce_losses(step, &enforce),
        Command::DeviceListRestore(restore) => device::restore_device_list(step, restore),
        Command::MemberBar(bar) => room::bar::bar_member(step, &bar),
        Command::ClusterOpen(open) => opening::open_group(step, &open),
        Command::BackupStored(stored) => cluster::record_backup(step, stored),
        Command::QuotaSet(set) => quota::set_quota(step, &set),
        Command::InvitationPut(put) => invitation::put_invitation(step, &put),
        Command::InvitationWithdraw(withdraw) => invitation::withdraw_invitation(step, &withdraw),
        Command::InvitationAccept(accept) => invitation::accept_invitation(step, &accept),
        Command::RoomReserve(reserve) => directory::reserve_room(step, reserve),
        Command::RoomActivate(activate) => directory::activate_room(step, activate),
        Command::RoomCreate(create) => room::create_room(step, create),
        Command::RosterAppend(append) => room::append_roster(step, append),
        Command::PublishBatch(batch) => publish::apply_publish_batch(step, batch),
        Command::UploadChange(change) => files::change_upload(step, &change),
        Command::UserAttach(attach) => device::register_user_key(step, attach),
        Command::DeviceListPut(put) => device::put_device_list(step, put),
        Command::Tick(tick) => expiry::apply_tick(step, tick),
        Command::SegmentSealed(sealed) => timeline::seal_segment(step, sealed),
        Command::CommandBatch(commands) => batch::apply_command_batch(step, commands),
        Command::NodeAdd(add) => node::add_node(step, add),
        Command::NodeDrain(drain) => node::drain_node(step, drain),
        Command::NodeRekey(rekey) => node::replace_node_key(step, &rekey),
        Command::ClusterFound(found) => spare::add_first_admin(step, &found),
        Command::SparesSet(set) => spare::set_spares(step, &set),
        Command::NodeHeal(heal) => spare::replace_node_with_spare(step, &heal),
        Command::NodeMove(moved) => node::change_addresses(step, moved),
        Command::NodeRemove(remove) => node::remove_node(step, remove),
        Command::AddressesPut(put) => addresses::put_addresses(step, put),
        Command::NodeGone(gone) => node::mark_removed(step, &gone),
        Command::GrantChange(change) => grant::change_grant(step, change),
        Command::AccessChanged(told) => grant::store_access_in_shard(step, told),
        Command::AccessSettled(settled) => grant::clear_pending_access(step, &settled),
        Command::KeysPublish(publish) => keys::publish_one_time_keys(step, publish),
        Command::KeysClaim(claim) => keys::claim_one_time_keys(step, &claim),
        Command::MailSend(send) => mailbox::send_letters(step, &send),
        Command::MailTaken(taken) => mailbox::delete_taken_letters(step, &taken),
        Command::BackupBegin(begin) => backup::begin_key_backup(step, begin),
        Command::BackupPut(put) => backup::put_backed_up_keys(step, put),
        Command::EpochBumps(bumps) => epoch::apply_epoch_bumps(step, &bumps),
        Command::RevocationSettled(settled) => epoch::clear_pending_revocation(step, &settled),
        Command::Recovery(recovery) => recovery::apply_recovery(step, &recovery),
        Command::RestoreNoticePut(put) => recovery::put_restore_notice(step, &put),
        Command::ConsumerPut(put) => consumer::put_consumer(step, put),
        Command::RoomRestore(restore) => room::copy::restore_room(step, restore),
        Command::ConsumerRestore(restore) => consumer::restore::restore_consumer(step, restore),
        Command::ConsumerRemove(remove) => consumer::remove_consumer(step, &remove),
        Command::ConsumerFetch(fetch) => consumer::fetch_jobs(step, &fetch),
        Command::ConsumerAck(ack) => consumer::settle_jobs(step, &ack),
        Command::FilterChange(change) => consumer::filter::apply_filter_change(step, change),
        Command::FeatureLevel(raise) => cluster::raise_feature_level(step, raise),
        Command::RoomForget(forget) => closing::forget_in_directory(step, &forget),
        Command::RoomFree(free) => room::abandoned::remove_room(step, &free),
        Command::ConsumerHandOver(command) => consumer::hand_over_consumer(step, &command),
        Command::RoomPurge(command) => purge::purge_room(step, &command),
        Command::RoomReclaim(reclaim) => purge::purge_as_cluster_admin(step, &reclaim),
        Command::KeyringPut(put) => keyring::put_keyring(step, put),
        Command::InviteeSet(set) => keyring::invitees::set_invitee(step, set),
        Command::WrapsAdd(add) => keyring::add_wraps(step, add),
        Command::SegmentRewrite(command) => rewrite::apply_segment_rewrite(step, command),
        Command::WipeBegin(_) => wipe::begin_wipe_if_needed(step),
        Command::WipeDone(done) => wipe::finish_wipe(step, done),
        Command::MessageErase(command) => erase::erase_message(step, &command),
        Command::StateWrite(write) => state::apply_state_write(step, write),
        Command::LockRenew(renew) => state::renew_lock(step, renew),
        Command::StateTick(tick) => state::apply_state_tick(step, &tick),
        Command::LocksOrphaned(orphaned) => state::orphans::pause_orphaned_locks(step, &orphaned),
    }
}

/// The kind of Raft group in whose log a command is valid.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GroupKind {
    Meta,
    Shard,
    Any,
}

fn check_command_fits_group(group: GroupId, command: &Command) -> Result<(), Reject> {
    let (name, kind) = match command {
        Command::ClusterInit(_) => ("ClusterInit", GroupKind::Meta),
        Command::UserAdd(_) => ("UserAdd", GroupKind::Meta),
        Command::UserChange(_) => ("UserChange", GroupKind::Meta),
        Command::UserRekey(_) => ("UserRekey", GroupKind::Meta),
        Command::PolicySet(_) => ("PolicySet", GroupKind::Meta),
        Command::OldestClientSet(_) => ("OldestClientSet", GroupKind::Meta),
        Command::OlderClientSeen(_) => ("OlderClientSeen", GroupKind::Meta),
        Command::CertificatePut(_) => ("CertificatePut", GroupKind::Meta),
        Command::KeyEndPut(_) => ("KeyEndPut", GroupKind::Meta),
        Command::AccessAppend(_) => ("AccessAppend", GroupKind::Meta),
        Command::AccessEnforce(_) => ("AccessEnforce", GroupKind::Meta),
        Command::DeviceListRestore(_) => ("DeviceListRestore", GroupKind::Shard),
        Command::MemberBar(_) => ("MemberBar", GroupKind::Shard),
        Command::ClusterOpen(_) => ("ClusterOpen", GroupKind::Any),
        Command::BackupStored(_) => ("BackupStored", GroupKind::Meta),
        Command::QuotaSet(_) => ("QuotaSet", GroupKind::Meta),
        Command::InvitationPut(_) => ("InvitationPut", GroupKind::Meta),
        Command::InvitationWithdraw(_) => ("InvitationWithdraw", GroupKind::Meta),
        Command::InvitationAccept(_) => ("InvitationAccept", GroupKind::Meta),
        Command::RoomReserve(_) => ("RoomReserve", GroupKind::Meta),
        Command::RoomActivate(_) => ("RoomActivate", GroupKind::Meta),
        Command::RoomCreate(_) => ("RoomCreate", GroupKind::Shard),
        Command::RosterAppend(_) => ("RosterAppend", GroupKind::Shard),
        Command::PublishBatch(_) => ("PublishBatch", GroupKind::Shard),
        Command::UploadChange(_) => ("UploadChange", GroupKind::Shard),
        Command::UserAttach(_) => ("UserAttach", GroupKind::Shard),
        Command::DeviceListPut(_) => ("DeviceListPut", GroupKind::Shard),
        Command::Tick(_) => ("Tick", GroupKind::Any),
        Command::SegmentSealed(_) => ("SegmentSealed", GroupKind::Shard),
        Command::CommandBatch(_) => ("CommandBatch", GroupKind::Any),
        Command::NodeAdd(_) => ("NodeAdd", GroupKind::Meta),
        Command::NodeDrain(_) => ("NodeDrain", GroupKind::Meta),
        Command::NodeRekey(_) => ("NodeRekey", GroupKind::Meta),
        Command::ClusterFound(_) => ("ClusterFound", GroupKind::Meta),
        Command::SparesSet(_) => ("SparesSet", GroupKind::Meta),
        Command::NodeHeal(_) => ("NodeHeal", GroupKind::Meta),
        Command::NodeMove(_) => ("NodeMove", GroupKind::Meta),
        Command::NodeRemove(_) => ("NodeRemove", GroupKind::Meta),
        Command::AddressesPut(_) => ("AddressesPut", GroupKind::Meta),
        Command::NodeGone(_) => ("NodeGone", GroupKind::Meta),
        Command::GrantChange(_) => ("GrantChange", GroupKind::Meta),
        Command::AccessChanged(_) => ("AccessChanged", GroupKind::Shard),
        Command::AccessSettled(_) => ("AccessSettled", GroupKind::Meta),
        Command::KeysPublish(_) => ("KeysPublish", GroupKind::Shard),
        Command::KeysClaim(_) => ("KeysClaim", GroupKind::Shard),
        Command::MailSend(_) => ("MailSend", GroupKind::Shard),
        Command::MailTaken(_) => ("MailTaken", GroupKind::Shard),
        Command::BackupBegin(_) => ("BackupBegin", GroupKind::Shard),
        Command::BackupPut(_) => ("BackupPut", GroupKind::Shard),
        Command::EpochBumps(_) => ("EpochBumps", GroupKind::Shard),
        Command::RevocationSettled(_) => ("RevocationSettled", GroupKind::Shard),
        Command::Recovery(_) => ("Recovery", GroupKind::Any),
        Command::RestoreNoticePut(_) => ("RestoreNoticePut", GroupKind::Meta),
        Command::ConsumerPut(_) => ("ConsumerPut", GroupKind::Shard),
        Command::FilterChange(_) => ("FilterChange", GroupKind::Shard),
        Command::RoomRestore(_) => ("RoomRestore", GroupKind::Shard),
        Command::ConsumerRestore(_) => ("ConsumerRestore", GroupKind::Shard),
        Command::ConsumerRemove(_) => ("ConsumerRemove", GroupKind::Shard),
        Command::ConsumerFetch(_) => ("ConsumerFetch", GroupKind::Shard),
        Command::ConsumerAck(_) => ("ConsumerAck", GroupKind::Shard),
        Command::FeatureLevel(_) => ("FeatureLevel", GroupKind::Any),
        Command::RoomForget(_) => ("RoomForget", GroupKind::Any),
        Command::RoomFree(_) => ("RoomFree", GroupKind::Any),
        Command::ConsumerHandOver(_) => ("ConsumerHandOver", GroupKind::Shard),
        Command::RoomPurge(_) => ("RoomPurge", GroupKind::Shard),
        Command::RoomReclaim(_) => ("RoomReclaim", GroupKind::Any),
        Command::KeyringPut(_) => ("KeyringPut", GroupKind::Shard),
        Command::InviteeSet(_) => ("InviteeSet", GroupKind::Shard),
        Command::WrapsAdd(_) => ("WrapsAdd", GroupKind::Shard),
        Command::SegmentRewrite(_) => ("SegmentRewrite", GroupKind::Shard),
        Command::WipeBegin(_) => ("WipeBegin", GroupKind::Shard),
        Command::WipeDone(_) => ("WipeDone", GroupKind::Shard),
        Command::MessageErase(_) => ("MessageErase", GroupKind::Shard),
        Command::StateWrite(_) => ("StateWrite", GroupKind::Shard),
        Command::LockRenew(_) => ("LockRenew", GroupKind::Shard),
        Command::StateTick(_) => ("StateTick", GroupKind::Shard),
        Command::LocksOrphaned(_) => ("LocksOrphaned", GroupKind::Shard),
    };
    match (kind, group.is_meta()) {
        (GroupKind::Any, _) | (GroupKind::Meta, true) | (GroupKind::Shard, false) => Ok(()),
        (GroupKind::Meta, false) => Err(invalid(format!("{name} in group {group}: it belongs to meta"))),
        (GroupKind::Shard, true) => Err(invalid(format!("{name} in group meta: it belongs to a shard"))),
    }
}
