//! Reads the access log from the nodes, and compares it with the one that this device has seen before.
//!
//! | The nodes' log | The device |
//! |---|---|
//! | contains the device's head | takes the new entries |
//! | lacks it, and a restore's notice releases it | takes the nodes' branch, keeps its ends, and repeats its own losses |
//! | is otherwise a prefix of the device's | keeps its own, and hands in the rest; with only a head, it refuses |
//! | otherwise contradicts it | refuses |

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use unibus_host::files::{KnownHead, Root};
use unibus_macros::compiled_once;
use unibus_proto::id::ClusterId;
use unibus_proto::reason::phrase::NODE_LIES;
use unibus_proto::v1::{self, AccessRecord, DeviceKind};
use unibus_trust::access::{AccessLog, Departure, Head, Loss, Memory, Seals};

use super::pin::AccessPin;
use super::{KnownAccess, Verified};
use crate::rpc::root::other_root_error;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode, Reason};

unary!(read access_read, "AccessService/ReadAccess", v1::ReadAccessRequest, v1::ReadAccessResponse);

/// The nodes' report about their log while it was read.
struct Shown {
    head: Head,
    history: u64,
    /// The reason why their last page does not continue the device's log.
    refusal: Option<String>,
}

/// The condition on which a device leaves its own branch of the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leaving {
    AfterNotice,
    /// A person has confirmed that the cluster has lost entries.
    Confirmed,
}

#[compiled_once]
impl Client {
    /// Reads the access log up to its end, and returns it verified. It is empty if the log has not begun. Fails with
    /// `FORBIDDEN` if the cluster has no root, or its log does not lead to this client's.
    #[doc(hidden)]
    pub async fn access_log(&self) -> Result<Arc<AccessLog>, Error> {
        Ok(self.read_on(Leaving::AfterNotice).await?.0)
    }

    /// Takes the nodes' access log although it lacks entries that this device has seen, and returns whether it does. A
    /// lying node looks the same as a rollback, so a person must confirm it. Ended keys stay ended.
    #[doc(hidden)]
    pub async fn follow_nodes_log(&self) -> Result<bool, Error> {
        let (_, has_departed) = self.read_on(Leaving::Confirmed).await?;
        self.save_access_pin().await?;
        Ok(has_departed)
    }

    /// Reads the nodes' whole log, past any takeover. It is consistent, but no root vouches for it.
    #[doc(hidden)]
    pub async fn unverified_access_log(&self) -> Result<AccessLog, Error> {
        self.ensure_cluster_id().await?;
        Ok(Arc::unwrap_or_clone(self.read_whole_log(None).await?.0))
    }

    /// Like [`access_log`](Self::access_log), but an admin's client first begins a missing log from old certificates.
    pub(crate) fn current_log(&self) -> BoxFuture<'_, Result<Arc<AccessLog>, Error>> {
        Box::pin(async move {
            let log = self.access_log().await?;
            if log.head().height > 0 || self.reads_backup() {
                return Ok(log);
            }
            if self.migrate_if_complete().await? { self.access_log().await } else { Ok(log) }
        })
    }

    /// Returns the log as far as this client has read it. Only the first call asks the nodes.
    pub(crate) async fn known_log(&self) -> Result<Arc<AccessLog>, Error> {
        if let Some(log) = self.loaded_log() {
            return Ok(log);
        }
        // Another task may be in the middle of the first load.
        drop(self.known_access().reading.lock().await);
        match self.loaded_log() {
            Some(log) => Ok(log),
            None => self.current_log().await,
        }
    }

    /// Reads on if the head that a node has `reported` in an answer is news. A client that has no root yet cannot verify
    /// the log, and a later answer causes the read.
    pub(crate) async fn notice_access(&self, reported: Option<&v1::AccessHead>) -> Result<(), Error> {
        if self.known_root().is_none() || self.reads_backup() {
            return Ok(());
        }
        let head = reported.and_then(|head| Head::parse(head).ok()).unwrap_or_default();
        let known = self.known_access();
        let is_known = || {
            let is_at_head = self.loaded_log().is_some_and(|log| log.head() == head);
            is_at_head || (self.has_loaded_pin() && known.verified.lock().noticed == Some(head))
        };
        if is_known() {
            return Ok(());
        }

        // All publishers of a program notice the same news, and one read serves them.
        drop(known.reading.lock().await);
        if !is_known() {
            self.current_log().await?;
            known.verified.lock().noticed = Some(head);
        }
        Ok(())
    }

    /// Returns this device's head of the log, if it has seen an entry. It makes no call.
    pub(crate) fn known_head(&self) -> Option<KnownHead> {
        Some(self.access_pin().known).filter(|known| known.height > 0)
    }

    /// Returns the pin that the key store should have.
    pub(crate) fn access_pin(&self) -> AccessPin {
        let pin = self.known_access().verified.lock().pin.clone();
        match self.identity().access_head().filter(|_| !self.reads_backup()) {
            Some(given) => pin.merged(AccessPin::given(given)),
            None => pin,
        }
    }

    /// Holds the nodes to `pin` from the next read on, unless this client has a later one.
    pub(crate) fn adopt_access_pin(&self, pin: AccessPin) {
        let known = self.known_access();
        let mut verified = known.verified.lock();
        let merged = verified.pin.clone().merged(pin);
        // Another program of this device has left the branch that this one has read.
        if merged.departed_ms != verified.pin.departed_ms {
            *verified = Verified::default();
        }
        verified.pin = merged;
    }

    /// Gives a new client of the same cluster what this one has verified.
    pub(in crate::rpc) fn pass_access_to(&self, other: &Self) {
        let log = self.loaded_log().filter(|_| other.known_root() == self.known_root());
        *other.known_access().verified.lock() = Verified { log, pin: self.access_pin(), noticed: None };
    }

    pub(super) fn known_access(&self) -> Arc<KnownAccess> {
        self.core.shared()
    }

    /// Returns the log in memory, unless the device may know a later head.
    fn loaded_log(&self) -> Option<Arc<AccessLog>> {
        let log = self.known_access().verified.lock().log.clone()?;
        (self.has_loaded_pin() && log.contains(self.access_pin().head())).then_some(log)
    }

    fn has_loaded_pin(&self) -> bool {
        self.kept_trust.as_ref().is_none_or(|kept| kept.has_loaded_pin.load(Ordering::Relaxed))
    }

    /// Takes the pin and the ends that any program of this device has saved.
    async fn load_access_pin(&self) -> Result<AccessPin, Error> {
        if let Some(kept) = &self.kept_trust {
            if !self.reads_backup() {
                let (pin, ends) = kept.store.load_access(self).await?;
                self.adopt_access_pin(pin);
                self.core.ends.lock().merge(&ends);
            }
            kept.has_loaded_pin.store(true, Ordering::Relaxed);
        }
        Ok(self.access_pin())
    }

    async fn save_access_pin(&self) -> Result<(), Error> {
        match &self.kept_trust {
            Some(kept) if !self.reads_backup() => kept.store.keep_access(self).await,
            _ => Ok(()),
        }
    }

    async fn ensure_cluster_id(&self) -> Result<(), Error> {
        if self.cluster_id() == ClusterId::default() {
            self.who_am_i().await?;
        }
        Ok(())
    }

    /// Brings the log up to date, and returns it. Also returns whether the device has left its own branch.
    fn read_on(&self, leaving: Leaving) -> BoxFuture<'_, Result<(Arc<AccessLog>, bool), Error>> {
        Box::pin(async move {
            let root = self.root().await?;
            self.ensure_cluster_id().await?;
            let known = self.known_access();
            let turn = known.reading.lock().await;
            // The pin is loaded first: a head that another program saves meanwhile must not make the nodes look behind.
            let pin = self.load_access_pin().await?;
            let own = self.resume_log(root, &pin).await;

            let mut log = own.clone();
            let is_brief = own.head().height == 0 && self.identity().kind != DeviceKind::Person;
            let shown = self.extend_log(&mut log, is_brief).await?;
            let is_same_branch = shown.refusal.is_none();
            let has_pin = pin.known.height == 0 || log.contains(pin.head());
            if is_same_branch && has_pin && shown.head.height >= log.head().height {
                check_anchored(&log, root)?;
                // A program reads a brief log sooner than it would write it to a disk.
                let is_for_journal = !is_brief || self.core.journal().0.dir().is_none();
                self.keep_log(&log, pin, shown.history, is_for_journal, false).await;
                return Ok((log, false));
            }

            if let Some((log, losses)) = self.leave_branch(root, &own, pin.clone(), leaving).await? {
                drop(turn);
                self.repeat_losses(&losses).await.unwrap_or_else(|error| self.warn_of_unrepeated_losses(&error));
                return Ok((self.loaded_log().unwrap_or(log), true));
            }
            if is_same_branch && has_pin {
                check_anchored(&log, root)?;
                self.remember_log(&log, pin);
                drop(turn);
                self.hand_in(&log, shown.head).await;
                return Ok((log, false));
            }
            let is_behind = is_same_branch && log.head().height < pin.known.height && !log.is_taken_over();
            Err(if is_behind { behind_error(shown.head, pin.head()) } else { contradiction_error(shown.refusal) })
        })
    }

    /// Returns the part of the log that needs no fetching: the one in memory, or else the journal's up to the pin.
    async fn resume_log(&self, root: Root, pin: &AccessPin) -> Arc<AccessLog> {
        if let Some(log) = self.known_access().verified.lock().log.clone() {
            return log;
        }
        let empty = self.new_log(root, pin);
        if pin.known.height == 0 {
            return empty.into();
        }
        // Other identities of this machine write the journal too, so it may be ahead, or of another branch.
        let mut saved = empty.clone();
        let is_usable = saved.take(self.load_journal_log().await, Seals::Brief).is_ok() && saved.contains(pin.head());
        Arc::new(match is_usable {
            true if saved.head() == pin.head() => saved,
            true => saved.prefix(pin.known.height),
            false => empty,
        })
    }

    fn new_log(&self, root: Root, pin: &AccessPin) -> AccessLog {
        let memory = Memory { head: pin.head(), ended: self.known_ends(), departure: pin.departure.clone() };
        AccessLog::new(self.cluster_id(), Some(root.0), memory)
    }

    /// Adds the nodes' later pages to `log`, up to their head, a takeover, or a page that does not continue it.
    async fn extend_log(&self, log: &mut Arc<AccessLog>, is_brief: bool) -> Result<Shown, Error> {
        loop {
            let before = log.head();
            let page = self.fetch_access_page(before.height + 1, is_brief).await?;
            let hash = page.hash[..].try_into().ok().filter(|_| page.height > 0).unwrap_or_default();
            let head = Head { height: page.height, hash };
            let shown = |refusal| Ok(Shown { head, history: page.history, refusal });

            if !page.records.is_empty() {
                let seals = if is_brief { Seals::Brief } else { Seals::All };
                if let Err(why) = Arc::make_mut(log).take(page.records, seals) {
                    return shown(Some(why.to_string()));
                }
            }
            if head.height <= log.head().height {
                let is_prefix = head.height == 0 || log.contains(head);
                return shown((!is_prefix).then(|| format!("it has another entry at height {}", head.height)));
            }
            if log.is_taken_over() {
                return shown(None);
            }
            if log.head() == before {
                return shown(Some(format!("the node has left out the entries after height {}", before.height)));
            }
        }
    }

    pub(in crate::rpc) async fn fetch_access_page(
        &self,
        from_height: u64,
        is_brief: bool,
    ) -> Result<v1::ReadAccessResponse, Error> {
        self.core.access_read(&self.core.target(Target::Any), v1::ReadAccessRequest { from_height, is_brief }).await
    }

    /// Reads the nodes' log from its beginning, as a device that remembers nothing. Also returns their history number.
    async fn read_whole_log(&self, root: Option<Root>) -> Result<(Arc<AccessLog>, u64), Error> {
        let mut log = Arc::new(AccessLog::new(self.cluster_id(), root.map(|root| root.0), Memory::default()));
        match self.extend_log(&mut log, false).await? {
            Shown { refusal: None, history, .. } => Ok((log, history)),
            Shown { refusal, .. } => Err(contradiction_error(refusal)),
        }
    }

    /// Takes the nodes' branch in place of the device's `own`, if something releases `pin`. Returns the new log, and the
    /// losses that this user's key had signed in the abandoned branch.
    async fn leave_branch(
        &self,
        root: Root,
        own: &AccessLog,
        pin: AccessPin,
        leaving: Leaving,
    ) -> Result<Option<(Arc<AccessLog>, Vec<Loss>)>, Error> {
        let mut successors = pin.released_to(&self.fetch_verified_restore_notices().await?);
        // `service refresh` has made such credentials after a person confirmed the nodes' branch.
        let given = self.identity().access_head().filter(|given| given.learnt_ms > pin.known.learnt_ms);
        let given = given.map(|given| AccessPin::given(given).head());
        successors.extend(given.filter(|given| *given != pin.head() && !own.contains(*given)));
        if successors.is_empty() && leaving != Leaving::Confirmed {
            return Ok(None);
        }
        let (nodes, history) = self.read_whole_log(Some(root)).await?;
        check_anchored(&nodes, root)?;
        successors.extend((leaving == Leaving::Confirmed).then(|| nodes.head()));
        let Some(successor) = successors.into_iter().find(|head| head.height == 0 || nodes.contains(*head)) else {
            return Ok(None);
        };

        let (mut departure, mut losses) = match own.is_ready() {
            true => (own.departure(own.common_height(&nodes)), own.losses(&nodes)),
            false => (Departure::of_ends(successor.height, &self.known_ends()), Vec::new()),
        };
        let fork = departure.height;
        departure.doubted.extend(pin.departure.doubted.iter().map(|(id, height)| (*id, fork.min(*height))));
        losses.retain(|loss| loss.signer.key == self.own_key_id());

        let now_ms = self.core.platform.wall_ms();
        let departed_ms = now_ms.max(pin.departed_ms + 1).max(pin.known.learnt_ms);
        let pin = AccessPin { departure, departed_ms, ..pin }.moved_to(nodes.head(), history, now_ms);
        let mut log = self.new_log(root, &pin);
        if nodes.head().height > 0 {
            log.take(nodes.records().to_vec(), Seals::All).map_err(|why| contradiction_error(Some(why.to_string())))?;
        }
        let log = Arc::new(log);
        self.keep_log(&log, pin, history, true, true).await;
        Ok(Some((log, losses)))
    }

    /// Adds records that this client has just stored after `base` to its log, so that no node can hide them from it.
    pub(super) async fn take_own_records(&self, base: Head, records: Vec<AccessRecord>) -> Result<(), Error> {
        let head = records.iter().fold(base, |head, record| head.next(&record.entry));
        let known = self.known_access();
        let turn = known.reading.lock().await;
        if let Some(log) = self.extend_loaded_log(base, records) {
            self.keep_log(&log, self.access_pin(), 0, true, false).await;
            return Ok(());
        }

        // Another task has read on meanwhile, or the records begin the log.
        drop(turn);
        let log = self.access_log().await?;
        match log.contains(head) || log.is_taken_over() {
            true => Ok(()),
            false => Err(contradiction_error(Some("it lacks the entry that the node has just confirmed".into()))),
        }
    }

    /// Appends records to the log in memory, and returns it. Returns `None` unless it ends at `base` and accepts them. The
    /// log is copied only if another task is using it.
    fn extend_loaded_log(&self, base: Head, records: Vec<AccessRecord>) -> Option<Arc<AccessLog>> {
        let known = self.known_access();
        let mut verified = known.verified.lock();
        let log = verified.log.as_mut().filter(|log| log.head() == base)?;
        Arc::make_mut(log).take(records, Seals::All).ok()?;
        // This happens under the lock, so that no task sees the new head with the old ends.
        self.core.ends.lock().update(|ends| log.update_ends(ends));
        Some(log.clone())
    }

    /// Makes `log` the device's log. The check that needs it is complete without saving, so a full disk does not fail it.
    /// Whoever promises that a loss lasts saves again.
    async fn keep_log(&self, log: &Arc<AccessLog>, pin: AccessPin, history: u64, is_for_journal: bool, abandons: bool) {
        if log.head().height == 0 && !abandons {
            return;
        }
        let moved = pin.clone().moved_to(log.head(), history, self.core.platform.wall_ms());
        let has_changed = abandons || moved != pin;
        if self.remember_log(log, moved) || has_changed {
            self.save_access_pin().await.ok();
        }
        if is_for_journal {
            self.save_journal_log(log.records(), abandons).await.ok();
        }
    }

    /// Shares `log` with the client's other handles, and returns whether it has news about ended keys.
    fn remember_log(&self, log: &Arc<AccessLog>, pin: AccessPin) -> bool {
        let known = self.known_access();
        let is_same = known.verified.lock().log.as_ref().is_some_and(|known| Arc::ptr_eq(known, log));
        // The ends come first, so that no task sees the new head with the old ends.
        let has_news = !is_same && self.core.ends.lock().update(|ends| log.update_ends(ends));
        self.adopt_access_pin(pin);
        known.verified.lock().log = Some(log.clone()).filter(|log| log.head().height > 0);
        has_news
    }
}

/// Fails if a log has entries, and none of them names `root`.
fn check_anchored(log: &AccessLog, root: Root) -> Result<(), Error> {
    if log.head().height == 0 || log.is_anchored() { Ok(()) } else { Err(other_root_error(root)) }
}

const FOLLOW_REMEDY: &str = "If an admin of the cluster confirms that it has lost data, run `unibusctl trust root \
                             FINGERPRINT`; a service needs `unibusctl service refresh`";

fn behind_error(shown: Head, own: Head) -> Error {
    let message = format!(
        "read the access log: the nodes have {} entries, but these credentials have seen {}, so nothing was sent. Any \
         `unibusctl` command of an admin who has the missing entries hands them in. {FOLLOW_REMEDY}",
        shown.height, own.height
    );
    Error::new(ErrorCode::NoLeader, message)
}

fn contradiction_error(refusal: Option<String>) -> Error {
    let why = refusal.unwrap_or_else(|| "it lacks an entry that this device has seen".into());
    let message = format!(
        "read the access log: this device refuses the nodes' log ({why}), so nothing was sent. Either {NODE_LIES} (it \
         is faulty or compromised), or the cluster has lost data and no signed notice says so. {FOLLOW_REMEDY}"
    );
    Error::new(ErrorCode::Corrupt, message).because(Reason::NodeLies)
}
