//! The list "Needs attention": conditions that need a person, although the nodes work. `unibusctl status`, the console
//! and `/metrics` all show this list. It comes from the local replicas, so it needs no quorum.
//!
//! The items about the [`cluster`] are cheap and always current. Those about rooms and users take a [`survey`], which
//! runs only on request, and which a large cluster reuses for a while.

mod cluster;
mod survey;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use unibus_proto::id::{Handle, RoomId};
use unibus_proto::v1::{AttentionItem, AttentionTotal, ListAttentionResponse};
use unibus_raft_store::env::{Env, spawn, timeout};

use self::survey::Survey;
use super::permit::{Action, RoomLookup};
use super::{Caller, Service};

/// Maximum number of listed items of one kind, so that no kind hides the others.
const LISTED_PER_KIND_MAX: usize = 10;
/// Timeout for catching up with the leaders before the list is built. It allows for a round trip between continents.
/// Without a quorum, each request waits this long.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(400);
/// A request waits this long for a new survey of the rooms and users. It then gets the previous survey, while the new
/// one continues.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// A scrape of `/metrics` waits this long for a new survey of the rooms and users. If that takes longer, the next
/// scrape gets the result.
const SCRAPE_TIMEOUT: Duration = Duration::from_millis(100);

/// The kinds of items in the list "Needs attention".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FindingKind {
    NoRedundancy,
    Certificate,
    Authority,
    Backup,
    Schedule,
    NoWorker,
    Dead,
    SetAside,
    Missed,
    Quota,
    NoAdmin,
    NoRoot,
    NoSpare,
    Bundle,
    Held,
}

/// All kinds of items with their names in the API, in the order in which they are listed.
const KIND_NAMES: [(FindingKind, &str); 15] = [
    (FindingKind::NoRedundancy, "no-redundancy"),
    (FindingKind::Certificate, "certificate"),
    (FindingKind::Authority, "authority"),
    (FindingKind::Backup, "backup"),
    (FindingKind::Schedule, "schedule"),
    (FindingKind::NoWorker, "no-worker"),
    (FindingKind::Dead, "dead"),
    (FindingKind::SetAside, "set-aside"),
    (FindingKind::Missed, "missed"),
    (FindingKind::Quota, "quota"),
    (FindingKind::NoAdmin, "no-admin"),
    (FindingKind::NoRoot, "no-root"),
    (FindingKind::NoSpare, "no-spare"),
    (FindingKind::Bundle, "bundle"),
    (FindingKind::Held, "held"),
];

/// The users who may see an item of "Needs attention", in addition to the cluster's admins.
enum Visibility {
    AdminsOnly,
    Everybody,
    Readers(RoomId),
    /// The admins of the room, and the named users, who own or share the consumer.
    Consumer(RoomId, Vec<String>),
}

/// An item of "Needs attention", with the users who may see it.
struct Finding {
    kind: FindingKind,
    audience: Visibility,
    object: String,
    problem: String,
    remedy: String,
}

/// The state that all requests for the list of problems "Needs attention" share. It mainly caches the last scan of the
/// rooms and users.
#[derive(Default)]
pub(super) struct AttentionState {
    cached_survey: Mutex<Option<Arc<Survey>>>,
    /// A lock that is held while the rooms and users are scanned for problems, so that only one scan runs at a time.
    survey_lock: Arc<tokio::sync::Mutex<()>>,
    is_development: AtomicBool,
}

impl<E: Env> Service<E> {
    /// Marks this node as a development node (`unibus-node dev`), so that it does not warn about missing backups.
    pub fn set_development(&self) {
        self.inner.attention.is_development.store(true, Ordering::Relaxed);
    }

    /// Returns the items of "Needs attention" that the caller may see.
    pub async fn list_attention(&self, caller: &Caller) -> ListAttentionResponse {
        let admin = timeout::<E, _>(BARRIER_TIMEOUT, self.admin_permit(caller, "list all items"));
        let groups: Vec<_> = self.shards().ids().collect();
        let caught_up = timeout::<E, _>(BARRIER_TIMEOUT, self.shards().barriers(groups));
        let (admin, _) = join(admin, caught_up).await;
        timeout::<E, _>(SURVEY_TIMEOUT, self.refresh_survey()).await;

        match (admin, caller) {
            (None | Some(Err(_)), Caller::User { handle, .. }) => self.build_attention_list(Some(handle)),
            _ => self.build_attention_list(None),
        }
    }

    /// Returns the whole list "Needs attention", for `/metrics`.
    #[doc(hidden)]
    pub async fn scrape_attention(&self) -> ListAttentionResponse {
        timeout::<E, _>(SCRAPE_TIMEOUT, self.refresh_survey()).await;
        self.build_attention_list(None)
    }

    /// Runs a new survey of the rooms and users and waits for it, unless the cached one is recent enough. A survey that
    /// has begun continues if this future is dropped.
    async fn refresh_survey(&self) {
        let asked_at = self.shards().since_boot();
        let survey_lock = self.inner.attention.survey_lock.clone().lock_owned().await;
        if self.latest_survey().is_some_and(|survey| asked_at < survey.cached_until()) {
            return;
        }

        let (done, finished) = oneshot::channel();
        let service = self.clone();
        spawn::<E>(async move {
            if let Ok(survey) = service.run_survey().await {
                *service.inner.attention.cached_survey.lock() = Some(Arc::new(survey));
            }
            drop(survey_lock);
            done.send(()).ok();
        });
        finished.await.ok();
    }

    fn latest_survey(&self) -> Option<Arc<Survey>> {
        self.inner.attention.cached_survey.lock().clone()
    }

    /// Builds the list "Needs attention" with the items that the non-admin `user` may see, or with all items if `user`
    /// is `None`.
    fn build_attention_list(&self, user: Option<&Handle>) -> ListAttentionResponse {
        let survey = self.latest_survey();
        let of_cluster = self.cluster_findings();
        let mut findings: Vec<_> = of_cluster.iter().chain(survey.iter().flat_map(|it| &it.findings)).collect();
        findings.retain(|finding| user.is_none_or(|user| self.may_see_finding(user, &finding.audience)));

        let mut list = ListAttentionResponse {
            age_ms: survey.as_ref().map(|it| self.shards().since_boot().saturating_sub(it.began_at).as_millis() as u64),
            backup_ms: if user.is_none() { self.last_backup_ms() } else { 0 },
            ..ListAttentionResponse::default()
        };
        for (kind, name) in KIND_NAMES {
            let of_kind = findings.iter().filter(|finding| finding.kind == kind);
            let dropped = survey.as_ref().filter(|_| user.is_none()).map_or(0, |survey| survey.omitted_count(kind));
            list.totals.push(AttentionTotal { kind: name.into(), count: of_kind.clone().count() as u64 + dropped });
            list.items.extend(of_kind.take(LISTED_PER_KIND_MAX).map(|finding| AttentionItem {
                kind: name.into(),
                object: finding.object.clone(),
                problem: finding.problem.clone(),
                remedy: finding.remedy.clone(),
            }));
        }
        list
    }

    fn may_see_finding(&self, user: &Handle, audience: &Visibility) -> bool {
        match audience {
            Visibility::AdminsOnly => false,
            Visibility::Everybody => true,
            Visibility::Readers(room) => self.local_permit(user, &RoomLookup::Id(*room), Action::Read).is_some(),
            Visibility::Consumer(room, users) => self.may_use_consumer(user, *room, users),
        }
    }
}

/// Formats a number with its noun in the singular or plural, such as `1 job` or `2 jobs`.
fn format_count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a duration in whole minutes, hours or days, such as `3 hours`.
fn format_rough_duration(ms: u64) -> String {
    match ms / 60_000 {
        minutes @ ..120 => format_count(minutes, "minute"),
        minutes @ ..2_880 => format_count(minutes / 60, "hour"),
        minutes => format_count(minutes / 1_440, "day"),
    }
}
