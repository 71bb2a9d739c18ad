//! Opens a cluster that is closed after a restore.
//!
//! [`Opening::plan`] reads the restored state and the journals, and decides what to replay. A person confirms the
//! [`Plan`]. [`Opening::open`] then sends its steps and the notice, and [`repeat`] gives again what this machine had given
//! in rooms. `docs/internals/restores.md` has the rules.

mod access;
mod devices;
mod journals;
mod plan;
mod repeat;
mod rooms;

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use unibus_host::files::Identity;
use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::limits::ACCESS_PAGE_BYTES;
use unibus_proto::v1::opening_step::Step;
use unibus_proto::v1::{self, AccessRecord, ClosedStatus};
use unibus_trust::access::split_changes;

use self::access::AccessPlan;
use self::journals::Journals;
pub use self::plan::{Access, Change, Left, Plan, Source};
pub use self::repeat::{Repeated, repeat};
use crate::journal::CLOCK_SKEW_MAX_MS;
use crate::rpc::closed::ClosedCluster;
use crate::{Client, Error, ErrorCode};

/// Signs a message with each generation of the cluster's client certificate authority. It may return no signature if the
/// client uses a node's local socket.
pub type Authority = Arc<dyn Fn(&[u8]) -> Vec<Vec<u8>> + Send + Sync>;

/// The default time for running programs to hand in their journals. A refused program does so every 5 seconds.
const HAND_IN_WAIT: Duration = Duration::from_secs(6);

/// The opening of a restored cluster. It never signs in.
pub struct Opening {
    client: Client,
    authority: Authority,
    /// The identities that may seal repeated losses, in the order in which they are tried.
    sealers: Vec<Identity>,
    /// The users whose losses in other machines' journals are left out.
    without: Vec<Handle>,
    wait: Duration,
}

impl Opening {
    /// Prepares an opening with the journal of `client`, whose identity the cluster need not know.
    pub fn new(client: &Client, authority: Authority) -> Self {
        let sealers = vec![client.identity().clone()];
        Self { client: client.clone(), authority, sealers, without: Vec::new(), wait: HAND_IN_WAIT }
    }

    /// Adds an identity, such as the root's, that may seal the losses from other machines' journals.
    #[must_use]
    pub fn sealing_with(mut self, identity: Identity) -> Self {
        self.sealers.push(identity);
        self
    }

    /// Leaves out the losses that `user` has signed, unless this machine's journal has them.
    #[must_use]
    pub fn without(mut self, user: Handle) -> Self {
        self.without.push(user);
        self
    }

    /// Sets the time for running programs to hand in their journals.
    #[must_use]
    pub fn waiting(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }
}

#[compiled_once]
impl Opening {
    /// Returns whether the cluster is closed, and the restore that it has come from.
    pub async fn status(&self) -> Result<ClosedStatus, Error> {
        ClosedCluster::new(&self.client, &*self.authority, 0).status().await
    }

    /// Decides what the opening replays, and changes nothing. Returns `None` if the cluster is open.
    pub async fn plan(&self) -> Result<Option<Plan>, Error> {
        let status = self.status().await?;
        if !status.is_closed {
            return Ok(None);
        }
        check_period(&status, self.client.core.platform.wall_ms())?;
        let cluster = ClosedCluster::new(&self.client, &*self.authority, status.history);
        let mut plan = Plan::new(&status);

        self.client.core.platform.sleep(self.wait).await;
        let journals = Journals::collect(&cluster, &status, &mut plan).await?;
        let backup_users = cluster.users().await?;
        let backup_log = cluster.access_records().await?;

        let mut access = AccessPlan::new(self, backup_users, backup_log, &journals, &mut plan)?;
        devices::plan_lists(self, &cluster, &journals, &mut access, &mut plan).await?;
        let access = access.finish(self, &mut plan);
        rooms::plan_bars(self, &cluster, &journals, &access, &mut plan).await?;
        Ok(Some(plan))
    }

    /// Sends the steps of a confirmed plan, and opens the cluster. If it fails, the cluster stays closed, and a new plan
    /// has the steps that remain.
    pub async fn open(&self, plan: &Plan) -> Result<(), Error> {
        // `repeat` must know these removals, so that it adds nobody again whom another admin has removed.
        self.client.save_in_journal(&plan.foreign_events).await?;

        let cluster = ClosedCluster::new(&self.client, &*self.authority, plan.history);
        let unsealed = split_changes(plan.unsealed.clone()).into_iter();
        let steps = (self.append_steps(plan.from_height, &plan.records).into_iter())
            .chain(unsealed.map(|changes| Step::Losses(v1::UnsealedLosses { changes })))
            .chain(plan.lists.iter().cloned().map(Step::Devices))
            .chain(plan.bars.iter().cloned().map(Step::Bar));
        for step in steps.collect::<Vec<_>>() {
            cluster.take_step(step).await?;
        }

        // A program of this machine that repeated a removal by itself could come before the hand-over of that member.
        let (journal, place) = self.client.core.journal();
        journal.settle(&place, None, plan.history);

        let notice = v1::RestoreNotice {
            history: plan.history,
            lost_from_ms: plan.lost_from_ms,
            lost_until_ms: self.client.core.platform.wall_ms(),
            access: plan.head.clone(),
            signatures: Vec::new(),
        };
        let signatures = cluster.sign(&notice.signed_bytes(self.client.cluster_id()));
        cluster.take_step(Step::Notice(v1::RestoreNotice { signatures, ..notice })).await
    }
}

impl Opening {
    /// Splits records into appends that a node accepts.
    fn append_steps(&self, from_height: u64, records: &[AccessRecord]) -> Vec<Step> {
        let mut appends: Vec<v1::AppendAccessRequest> = Vec::new();
        let mut space = 0;
        for (height, record) in (from_height..).zip(records) {
            if record.encoded_len() > space || appends.is_empty() {
                let request_id = self.client.request_id();
                appends.push(v1::AppendAccessRequest { request_id, from_height: height, records: Vec::new() });
                space = ACCESS_PAGE_BYTES / 4;
            }
            space = space.saturating_sub(record.encoded_len());
            appends.last_mut().expect("one was added").records.push(record.clone());
        }
        appends.into_iter().map(Step::Access).collect()
    }
}

/// Refuses to sign for a restore that lies in the future. Its notice would release the pins of changes still to come.
fn check_period(status: &ClosedStatus, now_ms: u64) -> Result<(), Error> {
    let ahead_ms = status.history.max(status.lost_from_ms).saturating_sub(now_ms);
    if ahead_ms <= CLOCK_SKEW_MAX_MS {
        return Ok(());
    }
    let message = format!(
        "open the cluster: the nodes date the restore {} s after this machine's time, expected a time in the past; nothing \
         was changed. Correct the clock that is wrong, which `date -u` shows here and where the restore was made",
        ahead_ms / 1_000
    );
    Err(Error::new(ErrorCode::Invalid, message))
}
