//! Appends to the access log. A change is planned against the log's head, and planned again if another entry gets there
//! first, so each signature covers the state that its signer has seen.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message as _;
use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::code::Retry;
use unibus_proto::ended::KeyId;
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::limits::ACCESS_PAGE_BYTES;
use unibus_proto::row::LoggedUser;
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::{self, AccessChange, AccessRecord};
use unibus_trust::access::{AccessLog, Head, Loss, Memory, Sealer, Seals, kept_room, seal, split_changes};

use crate::rpc::paging::list_all;
use crate::transport::nodes::Target;
use crate::transport::platform::random;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, Situation};

unary!(access_append, "AccessService/AppendAccess", v1::AppendAccessRequest, v1::AppendAccessResponse);
unary!(read creations_page, "AccessService/ListCreations", v1::ListCreationsRequest, v1::ListCreationsResponse);

/// The maximum number of kept rooms in one change. At 18 bytes each, they leave an entry space for its other fields.
const KEPT_ROOMS_MAX: usize = 12_000;
/// The longest pause after another admin has taken a height, in milliseconds. A random pause lets many admins take turns.
const CONFLICT_PAUSE_MAX_MS: u64 = 250;

/// The entries that a change of access still needs at the log's head.
pub(crate) enum Plan {
    /// The caller seals these changes.
    Changes(Vec<AccessChange>),
    /// These records are sealed already, and follow the head.
    Records(Vec<AccessRecord>),
    /// The log has the change. The nodes are asked where the last entry about this user or role does not hold yet.
    Confirm(String),
    Nothing,
}

type Planner<'a> = dyn Fn(Arc<AccessLog>) -> BoxFuture<'a, Result<Plan, Error>> + Send + Sync + 'a;

/// Returns the change that gives a user this state.
pub(crate) fn user_change(name: &str, state: &LoggedUser, kept_rooms: Vec<Bytes>) -> AccessChange {
    let LoggedUser { user_key, is_admin, is_revoked } = state.clone();
    v1::AccessUser { name: name.into(), user_key, is_admin, is_revoked, kept_rooms }.into()
}

/// Returns the changes for a `loss` of the user `name`, who has the state `before`. Rooms that do not fit into the loss
/// itself are kept by earlier changes without any other effect.
pub(crate) fn keeping_rooms(
    name: &str,
    before: &LoggedUser,
    rooms: &[Bytes],
    loss: impl FnOnce(Vec<Bytes>) -> AccessChange,
) -> Vec<AccessChange> {
    let (first, others) = rooms.split_at(rooms.len().min(KEPT_ROOMS_MAX));
    let earlier = others.chunks(KEPT_ROOMS_MAX).map(|rooms| user_change(name, before, rooms.to_vec()));
    earlier.chain([loss(first.to_vec())]).collect()
}

#[compiled_once]
impl Client {
    /// Seals `changes` at the head of the access log, and stores them. Returns the nodes, shards and rooms that have not
    /// applied them yet.
    #[doc(hidden)]
    pub async fn append_access(&self, changes: Vec<AccessChange>) -> Result<Vec<String>, Error> {
        let plan = |_| -> BoxFuture<'_, _> { Box::pin(async { Ok(Plan::Changes(changes.clone())) }) };
        self.change_access("append to the access log", &plan).await
    }

    /// Makes the change that `plan` derives from the log. Returns the nodes, shards and rooms that have not applied it
    /// yet. `step` names the operation at the start of an error's message.
    pub(crate) fn change_access<'a>(
        &'a self,
        step: &'a str,
        plan: &'a Planner<'a>,
    ) -> BoxFuture<'a, Result<Vec<String>, Error>> {
        Box::pin(async move {
            self.known_log().await?;
            let known = self.known_access();
            let _turn = known.appending.lock().await;
            self.plan_and_append(step, plan).await
        })
    }

    /// Returns the handle with which a loss of access is signed, or `None` if the cluster has no log. A stolen key must be
    /// stoppable without a usable key store, so the handle then does without it.
    pub(crate) async fn client_for_loss(&self) -> Result<Option<Self>, Error> {
        let has_log = async |client: &Self| match client.find_root().await? {
            Some(_) => Ok::<_, Error>(client.current_log().await?.head().height > 0),
            None => Ok(false),
        };
        match has_log(self).await {
            Err(error) if error.situation == Situation::KeyStore => {
                let client = Self { kept_trust: None, ..self.clone() };
                Ok(has_log(&client).await?.then_some(client))
            }
            has_log => Ok(has_log?.then(|| self.clone())),
        }
    }

    async fn plan_and_append<'a>(&self, step: &str, plan: &Planner<'a>) -> Result<Vec<String>, Error> {
        let mut turns = self.turns();
        loop {
            let log = self.access_log().await?;
            let base = log.head();
            let records = match plan(log.clone()).await? {
                Plan::Changes(changes) if changes.is_empty() => return Ok(Vec::new()),
                Plan::Changes(changes) => self.seal_changes(step, &log, changes)?,
                Plan::Records(records) => records,
                Plan::Confirm(principal) => return self.confirm_access(&log, &principal).await,
                Plan::Nothing => return Ok(Vec::new()),
            };
            drop(log);
            match self.send_records(base.height + 1, &records).await {
                Ok(missing) => {
                    self.take_own_records(base, records).await.map_err(Error::after_partial_effect)?;
                    return Ok(missing);
                }
                Err(error) => turns.wait_after(step, base, error).await?,
            }
        }
    }

    /// Seals `change`, and lets `store` send the record together with something else.
    pub(crate) async fn append_through<'a>(
        &self,
        step: &str,
        change: AccessChange,
        store: &(dyn Fn(AccessRecord) -> BoxFuture<'a, Result<(), Error>> + Sync),
    ) -> Result<(), Error> {
        let known = self.known_access();
        let _turn = known.appending.lock().await;
        let mut turns = self.turns();
        loop {
            let log = self.access_log().await?;
            let records = self.seal_changes(step, &log, vec![change.clone()])?;
            match store(records[0].clone()).await {
                Ok(()) => return self.take_own_records(log.head(), records).await.map_err(Error::after_partial_effect),
                Err(error) => turns.wait_after(step, log.head(), error).await?,
            }
        }
    }

    fn turns(&self) -> Turns<'_> {
        let deadline = self.core.platform.now().saturating_add(self.core.config.patience);
        Turns { client: self, deadline, refused: None, pause_max_ms: 0 }
    }

    /// Seals changes after the head of `log`: as an admin, or with the user key if they only end the user's own devices.
    fn seal_changes(
        &self,
        step: &str,
        log: &AccessLog,
        changes: Vec<AccessChange>,
    ) -> Result<Vec<AccessRecord>, Error> {
        let identity = self.identity();
        let Err(refusal) = self.check_admin_in(step, log) else { return Ok(self.seal_as_admin(log.head(), changes)) };
        let ends_own_devices =
            |it: &AccessChange| matches!(&it.change, Some(Change::Device(it)) if it.user == identity.handle.as_str());
        let Some(key) = identity.user_signer().filter(|_| changes.iter().all(ends_own_devices) && !log.is_taken_over())
        else {
            return Err(refusal);
        };
        Ok(self.seal_entries(log.head(), changes.into_iter().map(|change| vec![change]), || Sealer::UserKey(key)))
    }

    /// Seals changes with this device's key, in as few entries as they fit into.
    pub(crate) fn seal_as_admin(&self, after: Head, changes: Vec<AccessChange>) -> Vec<AccessRecord> {
        let actor = self.identity().actor_proof(self.cluster_id());
        let key = &self.identity().device_key;
        self.seal_entries(after, split_changes(changes).into_iter(), || Sealer::Device { key, actor: &actor })
    }

    fn seal_entries<'a>(
        &self,
        mut head: Head,
        entries: impl Iterator<Item = Vec<AccessChange>>,
        sealer: impl Fn() -> Sealer<'a>,
    ) -> Vec<AccessRecord> {
        // Only nodes compare this time with anything, and a wrong clock must not keep an admin from stopping a key.
        let created_ms = self.core.cluster_ms();
        let seal_next = |changes| {
            let record = seal(self.cluster_id(), head, self.identity().handle.as_str(), created_ms, changes, sealer());
            head = head.next(&record.entry);
            record
        };
        entries.map(seal_next).collect()
    }

    /// Stores consecutive records, in one request if they fit. Returns the places that have not applied them yet.
    pub(crate) async fn send_records(
        &self,
        mut from_height: u64,
        records: &[AccessRecord],
    ) -> Result<Vec<String>, Error> {
        let mut missing = Vec::new();
        let mut rest = records;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |record: &&AccessRecord| {
                bytes += record.encoded_len();
                bytes <= ACCESS_PAGE_BYTES
            };
            let (page, later) = rest.split_at(rest.iter().take_while(fits).count().max(1));
            let request =
                v1::AppendAccessRequest { request_id: self.request_id(), from_height, records: page.to_vec() };
            match self.core.access_append(&self.core.target(Target::Any), request).await {
                Ok(answer) => missing.extend(answer.missing),
                Err(error) if rest.len() < records.len() => return Err(error.after_partial_effect()),
                Err(error) => return Err(error),
            }
            from_height += page.len() as u64;
            rest = later;
        }
        Ok(missing)
    }

    /// Sends the last entry about a user or a role again, which makes the nodes confirm it.
    async fn confirm_access(&self, log: &AccessLog, principal: &str) -> Result<Vec<String>, Error> {
        let names_it = |change: &AccessChange| match &change.change {
            Some(Change::User(user)) => user.name == principal,
            Some(Change::Grant(grant)) => grant.principal == principal,
            Some(Change::Device(device)) => device.user == principal,
            _ => false,
        };
        let is_about_it = |record: &AccessRecord| {
            v1::AccessEntry::decode(&record.entry[..]).is_ok_and(|it| it.changes.iter().any(names_it))
        };
        let Some(at) = log.records().iter().rposition(is_about_it) else { return Ok(Vec::new()) };

        let height = at as u64 + 1;
        let mut record = log.records()[at].clone();
        if record.seal.is_none() {
            record.seal =
                self.fetch_access_page(height, false).await?.records.into_iter().next().and_then(|it| it.seal);
        }
        self.send_records(height, &[record]).await
    }

    /// Gives nodes whose log ends at `shown` the entries that they have lost. The device is safe without that, and the
    /// next read tries again.
    pub(super) async fn hand_in(&self, log: &AccessLog, shown: Head) {
        let lost = &log.records()[shown.height as usize..];
        if self.reads_backup() || lost.iter().any(|record| record.seal.is_none()) {
            return;
        }
        let outcome = match self.send_records(shown.height + 1, lost).await {
            Ok(_) => "this device has handed them in".into(),
            Err(error) => format!("this device obeys them, but could not hand them in: {}", error.message),
        };
        let message = format!("the nodes had lost the last {} entries of the access log; {outcome}", lost.len());
        self.core.warn(WarningCode::HistoryCut.with(message));
    }

    /// Repeats this user's losses in those branches of the journal that the nodes have lost. The attempt that a device makes
    /// when it leaves its branch may have failed. Makes no call unless the journal has an entry of this user.
    pub(in crate::rpc) async fn repeat_abandoned_losses(&self) -> Result<(), Error> {
        let (journal, place) = self.core.journal();
        let saved = journal.log(&place)?;
        let mut branches = saved.abandoned;
        branches.push(saved.records);
        branches.retain(|records| {
            let mut entries = records.iter().filter_map(|record| v1::AccessEntry::decode(&record.entry[..]).ok());
            entries.any(|entry| entry.signer == self.identity().handle.as_str())
        });
        if branches.is_empty() {
            return Ok(());
        }

        let log = self.access_log().await?;
        let mut losses: Vec<Loss> = Vec::new();
        for records in branches {
            let mut branch = AccessLog::new(self.cluster_id(), None, Memory::default());
            // A damaged branch proves nothing.
            if branch.take(records, Seals::Brief).is_err() {
                continue;
            }
            // Only the log's entries show whether the removal of a grant has been repeated.
            let repeated = log.losses(&branch);
            for loss in branch.losses(&log) {
                let is_known = repeated.iter().chain(&losses).any(|it| it.user == loss.user && it.kind == loss.kind);
                if !is_known && loss.signer.key == self.own_key_id() {
                    losses.push(loss);
                }
            }
        }
        self.repeat_losses(&losses).await
    }

    /// Signs those of this user's `losses` again that the log still lacks, and warns of the outcome. It fails instead if
    /// [`repeat_own_losses`](Self::repeat_own_losses) will try again. It does not wait for the client's other changes,
    /// because one of them may be its caller.
    pub(super) fn repeat_losses<'a>(&'a self, losses: &'a [Loss]) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let is_lacking = |loss: &&Loss| self.known_access().verified.lock().log.iter().any(|log| log.lacks(loss));
            let names: Vec<String> = losses.iter().filter(is_lacking).map(ToString::to_string).collect();
            if names.is_empty() {
                return Ok(());
            }
            let plan = |log: Arc<AccessLog>| -> BoxFuture<'_, _> {
                Box::pin(async move { Ok(Plan::Changes(log.repeat(losses))) })
            };
            let outcome = match self.plan_and_append("repeat them", &plan).await {
                Ok(_) => "this device has repeated them".into(),
                Err(error) if error.code.retry() != Retry::Never && self.may_have_lost_changes() => return Err(error),
                Err(error) => format!("an admin must make them again ({})", error.message),
            };
            let message = format!("the cluster had lost these changes of yours: {}; {outcome}", names.join(", "));
            self.core.warn(WarningCode::HistoryCut.with(message));
            Ok(())
        })
    }

    /// Returns the rooms that a user has created, as the nodes report them.
    pub(crate) async fn list_creations(&self, user: &Handle) -> Result<Vec<v1::CreatedRoom>, Error> {
        list_all(|page_token| async move {
            let request = v1::ListCreationsRequest { user: user.to_string(), page_token };
            let page = self.core.creations_page(&self.core.target(Target::Any), request).await?;
            Ok((page.rooms, page.next_page_token))
        })
        .await
    }

    /// Returns the `kept_rooms` for those rooms of a user that a loss `concerns`. A node gains nothing by adding one,
    /// because it cannot sign a creation with that user's key.
    pub(crate) async fn rooms_to_keep(
        &self,
        user: &Handle,
        concerns: impl Fn(&v1::CreatedRoom) -> bool,
    ) -> Result<Vec<Bytes>, Error> {
        let rooms = self.list_creations(user).await?;
        Ok(rooms.iter().filter(|room| concerns(room)).map(|room| kept_room(&room.creation_hash)).collect())
    }

    /// Ends a device of this user in the log, if the log has this user's key. Returns the places that have not applied it.
    pub(in crate::rpc) async fn end_own_device(&self, device: DeviceId) -> Result<Vec<String>, Error> {
        let Some(client) = &self.client_for_loss().await? else { return Ok(Vec::new()) };
        let identity = client.identity();
        let id = KeyId::of_device(&client.own_fingerprint(), &device.0);
        let plan = |log: Arc<AccessLog>| -> BoxFuture<'_, _> {
            Box::pin(async move {
                let user = identity.handle.to_string();
                if log.user(&user).is_none_or(|logged| logged.user_key != identity.user_key.as_bytes()[..]) {
                    return Ok(Plan::Nothing);
                }
                if log.has_ended(id) {
                    return Ok(Plan::Confirm(user));
                }
                let mut kept_rooms =
                    client.rooms_to_keep(&identity.handle, |room| room.device_id == device.0[..]).await?;
                // Only the entry that ends a device can keep its rooms. `trust room` brings further ones back.
                kept_rooms.truncate(KEPT_ROOMS_MAX);
                Ok(Plan::Changes(vec![
                    v1::AccessDevice { user, device_ids: vec![device.to_bytes()], kept_rooms }.into(),
                ]))
            })
        };
        client.change_access(&format!("revoke device {device}"), &plan).await
    }
}

/// The attempts of one change to get the next height.
struct Turns<'a> {
    client: &'a Client,
    deadline: Duration,
    /// The head after which the last attempt was refused.
    refused: Option<Head>,
    pause_max_ms: u64,
}

impl Turns<'_> {
    /// Waits for the next attempt if `error` says that another entry has followed `base`. Returns any other error.
    async fn wait_after(&mut self, step: &str, base: Head, error: Error) -> Result<(), Error> {
        if error.code != ErrorCode::SequenceMismatch {
            return Err(error);
        }
        // The nodes show no newer entry, so they lack some that this device has.
        if self.refused.replace(base) == Some(base) {
            let message = format!(
                "{step}: the nodes' access log does not end at height {}, as this device's does ({}). If an admin of \
                 the cluster confirms that it has lost data, run `unibusctl trust root FINGERPRINT`, and try again",
                base.height, error.message
            );
            return Err(Error { message, ..error });
        }
        let platform = &self.client.core.platform;
        if platform.now() >= self.deadline {
            let message = format!("{step}: other changes of access came first at every attempt; try again");
            return Err(Error::new(ErrorCode::Overloaded, message));
        }
        platform.sleep(Duration::from_millis(u64::from_le_bytes(random(platform)) % (self.pause_max_ms + 1))).await;
        self.pause_max_ms = (2 * self.pause_max_ms + 10).min(CONFLICT_PAUSE_MAX_MS);
        Ok(())
    }
}
