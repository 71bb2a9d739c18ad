//! The steps of an opening. Each is safe to repeat. The last one, the notice, opens the cluster only when every
//! earlier one holds in all shards.

use futures::future::{join_all, try_join_all};
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::FEATURE_LEVEL;
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::log::{AccessAppend, AccessEnforce, ClusterOpen, DeviceListRestore, MemberBar, proposal::Command};
use unibus_proto::peer::GroupPosition;
use unibus_proto::principal::Principal;
use unibus_proto::v1::opening_step::Step;
use unibus_proto::v1::{AppendAccessRequest, Bar, JournalDevices, OpenResponse, OpeningStep, RestoreNotice};
use unibus_raft_store::env::Env;

use super::Authorized;
use crate::service::{Caller, Failure, Outcome, Service, check};

const STEP: &str = "open the cluster";
/// Number of pending changes of access, or of revocations, that are finished at the same time.
const BATCH_SIZE: usize = 256;

impl<E: Env> Service<E> {
    /// Takes one step of the opening. An open cluster takes only the notice of its last restore.
    pub async fn open(&self, step: Authorized<OpeningStep>) -> Outcome<OpenResponse> {
        let Authorized { request: OpeningStep { history, step }, is_local } = step;
        let step = step.ok_or_else(|| Failure::invalid("step: not set, expected a step of the opening"))?;
        self.check_running()?;
        self.shards().barrier(GroupId::META).await?;
        match step {
            Step::Notice(_) => self.require_history(STEP, history)?,
            _ => self.require_closed(STEP, history)?,
        }
        self.wait_for_opening_level().await?;

        let origin = match is_local {
            true => self.origin_of(&Caller::Local),
            false => format!("client authority through {}", self.shards().name_of(self.node())),
        };
        match step {
            Step::Access(AppendAccessRequest { from_height, records, .. }) => {
                let actor = Caller::Local.actor();
                let append = AccessAppend { from_height, records, actor, origin, is_opening: true };
                let principals = self.commit_access_change(Command::AccessAppend(append)).await?;
                self.require_fences(&principals).await?;
            }
            Step::Losses(losses) => {
                let enforce = AccessEnforce { changes: losses.changes, origin };
                let principals = self.commit_access_change(Command::AccessEnforce(enforce)).await?;
                self.require_fences(&principals).await?;
            }
            Step::Devices(devices) => self.restore_device_list(devices).await?,
            Step::Bar(bar) => self.bar_member(bar).await?,
            Step::Notice(notice) => self.finish_opening(notice, is_local, origin).await?,
        }
        Ok(OpenResponse {})
    }

    /// Waits for the feature level of the opening's commands, which the data of an older version lacks at first.
    async fn wait_for_opening_level(&self) -> Outcome<()> {
        self.wait_for_imminent_raise().await;
        let level = self.shards().served_level();
        if level >= FEATURE_LEVEL {
            return Ok(());
        }
        let message = format!(
            "{STEP}: found feature level {level}, expected {FEATURE_LEVEL}; start all nodes with this version, and \
             without UNIBUS_HOLD_FEATURE_LEVEL"
        );
        Err(Failure::new(ErrorCode::NoLeader, message))
    }

    /// Brings the access of `principals` to all shards, or fails.
    async fn require_fences(&self, principals: &[Principal]) -> Outcome<()> {
        require_none_missing(self.write_fences(principals).await.missing)
    }

    async fn restore_device_list(&self, JournalDevices { user, list, .. }: JournalDevices) -> Outcome<()> {
        let user = check::parse_handle(&user)?;
        let list = list.unwrap_or_default();
        if self.require_local_user(&user)?.user_key != list.user_key {
            return Err(Failure::invalid(format!(
                "{STEP}: found a device list of {user} under another key, expected the user's current key; start again"
            )));
        }
        // The user's shard must know a replaced key before it takes that key's list.
        self.require_fences(&[Principal::User(user.clone())]).await?;
        let restore =
            DeviceListRestore { user_key: list.user_key, device_list: list.device_list, bundles: list.bundles };
        self.shards().propose(self.shards().of_user(&user), Command::DeviceListRestore(restore)).await.map(drop)
    }

    async fn bar_member(&self, Bar { room_id, user, role }: Bar) -> Outcome<()> {
        let room = RoomId::from_bytes(&room_id)?;
        let handle = check::parse_handle(&user)?;
        // The backup of a shard may have a room that the backup of the directory lacks.
        self.shards().barriers(self.shard_ids()).await?;
        for shard in self.shard_ids() {
            let Some(member) = self.shards().group(shard)?.view(|machine| machine.member(room, &handle)) else {
                continue;
            };
            let since_sequence = member.since_sequence;
            let bar = MemberBar { room_id: room_id.clone(), user: user.clone(), role, since_sequence };
            self.shards().propose(shard, Command::MemberBar(bar)).await?;
        }
        Ok(())
    }

    /// Finishes all changes of access, and then opens the shards and meta. In an open cluster, it only stores the
    /// notice, which an opening through the local socket may have lacked.
    async fn finish_opening(&self, notice: RestoreNotice, is_local: bool, origin: String) -> Outcome<()> {
        self.check_notice(&notice, is_local)?;
        let open = Command::ClusterOpen(ClusterOpen { notice: Some(notice), origin });
        if self.is_closed() {
            self.finish_pending_changes().await?;
            try_join_all(self.shard_ids().map(|shard| self.shards().propose(shard, open.clone()))).await?;
        }
        self.shards().propose_and_see(GroupId::META, open).await.map(drop)
    }

    fn check_notice(&self, notice: &RestoreNotice, is_local: bool) -> Outcome<()> {
        if !is_local || !notice.signatures.is_empty() {
            let signed = notice.signed_bytes(self.inner.parts.identity.cluster);
            self.check_authority_signature("store the notice of a restore", &signed, &notice.signatures)?;
        }
        if notice.history == 0 {
            return Err(Failure::invalid(format!("{STEP}: it has recorded no restore, so it needs no notice")));
        }
        self.require_history(STEP, notice.history)?;

        let fits = self.shards().meta().view(|machine| match &notice.access {
            named if machine.is_closed() => *named == machine.access_head(),
            // The log may have grown since the opening.
            Some(head) => machine.access_hash(head.height).is_some_and(|hash| head.hash == hash[..]),
            None => true,
        });
        if fits {
            return Ok(());
        }
        let message = format!("{STEP}: the notice does not name the head of the access log; start again");
        Err(Failure::new(ErrorCode::SequenceMismatch, message))
    }

    /// Writes the pending fences, gives the rooms of revoked users and devices new keys, and waits until the nodes have
    /// applied all steps. A node that does not confirm is down, and treats the steps like any other revocation.
    async fn finish_pending_changes(&self) -> Outcome<()> {
        loop {
            let pending = self.shards().meta().view(|machine| machine.pending_access(BATCH_SIZE));
            if pending.is_empty() {
                break;
            }
            self.require_fences(&pending).await?;
            if self.shards().meta().view(|machine| pending.iter().all(|it| machine.is_access_pending(it))) {
                return require_none_missing(["the changes of access are not in all shards yet".to_owned()]);
            }
        }

        for shard in self.shard_ids() {
            self.shards().barrier(shard).await?;
            let revoked = self.shards().group(shard)?.view(|machine| machine.pending_revocations(usize::MAX));
            for users in revoked.chunks(BATCH_SIZE) {
                let rotations = join_all(users.iter().map(|user| self.rotate_epochs_after_revocation(user))).await;
                require_none_missing(rotations.concat())?;
            }
        }

        self.shards().barriers(self.shards().ids()).await?;
        let mut positions = Vec::new();
        for group in self.shards().ids() {
            positions.push(GroupPosition { group: group.0, index: self.shards().group(group)?.applied_index() });
        }
        self.wait_for_confirmations(&positions).await;
        Ok(())
    }
}

/// Fails, for a retry, if a shard lacks a change.
fn require_none_missing(missing: impl IntoIterator<Item = String>) -> Outcome<()> {
    match missing.into_iter().next() {
        Some(first) => Err(Failure::new(ErrorCode::NoLeader, format!("{STEP}: {first}"))),
        None => Ok(()),
    }
}
