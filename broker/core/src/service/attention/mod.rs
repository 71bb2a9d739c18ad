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
use super::permit::{Action, Wanted};
use super::{Caller, Service};

/// Maximum number of listed items of one kind, so that no kind hides the others.
const LISTED_MAX: usize = 10;
/// Time limit for catching up with the leaders: a round trip between continents. Without a quorum it always passes.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(400);
/// Time after which a caller gets the previous survey, while the new one goes on.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a scrape, whose successor gets the result.
const SCRAPE_TIMEOUT: Duration = Duration::from_millis(100);

/// The kinds of items.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Certificate,
    Authority,
    Backup,
    Schedule,
    NoWorker,
    Missed,
    Quota,
    NoAdmin,
    NoRoot,
    Uncertified,
    NoSpare,
}

/// The kinds with their names, in the order of the list.
const KINDS: [(Kind, &str); 11] = [
    (Kind::Certificate, "certificate"),
    (Kind::Authority, "authority"),
    (Kind::Backup, "backup"),
    (Kind::Schedule, "schedule"),
    (Kind::NoWorker, "no-worker"),
    (Kind::Missed, "missed"),
    (Kind::Quota, "quota"),
    (Kind::NoAdmin, "no-admin"),
    (Kind::NoRoot, "no-root"),
    (Kind::Uncertified, "uncertified"),
    (Kind::NoSpare, "no-spare"),
];

/// The users who may see an item beside the cluster's admins.
enum Audience {
    Nobody,
    Everybody,
    Readers(RoomId),
    /// The room's admins, and these users of a consumer.
    Consumer(RoomId, Vec<String>),
}

/// An item with its audience.
struct Finding {
    kind: Kind,
    audience: Audience,
    object: String,
    problem: String,
    remedy: String,
}

/// The state that requests for the list share.
#[derive(Default)]
pub(super) struct Attention {
    latest: Mutex<Option<Arc<Survey>>>,
    /// Held while a survey runs.
    turn: Arc<tokio::sync::Mutex<()>>,
    is_development: AtomicBool,
}

impl<E: Env> Service<E> {
    /// Marks this node as one of `unibus-node dev`, whose cluster needs neither backups nor a root.
    pub fn set_development(&self) {
        self.inner.attention.is_development.store(true, Ordering::Relaxed);
    }

    /// The items that the caller may see.
    pub async fn list_attention(&self, caller: &Caller) -> ListAttentionResponse {
        let admin = timeout::<E, _>(BARRIER_TIMEOUT, self.admin_permit(caller, "list all items"));
        let groups: Vec<_> = self.shards().ids().collect();
        let caught_up = timeout::<E, _>(BARRIER_TIMEOUT, self.shards().barriers(groups));
        let (admin, _) = join(admin, caught_up).await;
        timeout::<E, _>(SURVEY_TIMEOUT, self.refresh_survey()).await;

        match (admin, caller) {
            (None | Some(Err(_)), Caller::User { handle, .. }) => self.attention_of(Some(handle)),
            _ => self.attention_of(None),
        }
    }

    /// All items, for `/metrics`.
    #[doc(hidden)]
    pub async fn scrape_attention(&self) -> ListAttentionResponse {
        timeout::<E, _>(SCRAPE_TIMEOUT, self.refresh_survey()).await;
        self.attention_of(None)
    }

    /// Waits for a survey that is recent enough. A survey that has begun goes on if this future is dropped.
    async fn refresh_survey(&self) {
        let asked_at = self.shards().since_boot();
        let turn = self.inner.attention.turn.clone().lock_owned().await;
        if self.latest_survey().is_some_and(|survey| asked_at < survey.reused_until()) {
            return;
        }

        let (done, finished) = oneshot::channel();
        let service = self.clone();
        spawn::<E>(async move {
            if let Ok(survey) = service.survey().await {
                *service.inner.attention.latest.lock() = Some(Arc::new(survey));
            }
            drop(turn);
            done.send(()).ok();
        });
        finished.await.ok();
    }

    fn latest_survey(&self) -> Option<Arc<Survey>> {
        self.inner.attention.latest.lock().clone()
    }

    /// The list as a user who is no admin sees it, or the whole list.
    fn attention_of(&self, user: Option<&Handle>) -> ListAttentionResponse {
        let survey = self.latest_survey();
        let of_cluster = self.cluster_findings();
        let mut findings: Vec<_> = of_cluster.iter().chain(survey.iter().flat_map(|it| &it.findings)).collect();
        findings.retain(|finding| user.is_none_or(|user| self.is_among(user, &finding.audience)));

        let mut list = ListAttentionResponse {
            age_ms: survey.as_ref().map(|it| self.shards().since_boot().saturating_sub(it.began_at).as_millis() as u64),
            backup_ms: if user.is_none() { self.last_backup_ms() } else { 0 },
            ..ListAttentionResponse::default()
        };
        for (kind, name) in KINDS {
            let of_kind = findings.iter().filter(|finding| finding.kind == kind);
            let dropped = survey.as_ref().filter(|_| user.is_none()).map_or(0, |survey| survey.dropped(kind));
            list.totals.push(AttentionTotal { kind: name.into(), count: of_kind.clone().count() as u64 + dropped });
            list.items.extend(of_kind.take(LISTED_MAX).map(|finding| AttentionItem {
                kind: name.into(),
                object: finding.object.clone(),
                problem: finding.problem.clone(),
                remedy: finding.remedy.clone(),
            }));
        }
        list
    }

    fn is_among(&self, user: &Handle, audience: &Audience) -> bool {
        match audience {
            Audience::Nobody => false,
            Audience::Everybody => true,
            Audience::Readers(room) => self.permit_here(user, &Wanted::Id(*room), Action::Read).is_some(),
            Audience::Consumer(room, users) => self.may_use_consumer(user, *room, users),
        }
    }
}

/// A number with its noun, such as `1 job` or `2 jobs`.
fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// A duration in its largest unit.
fn rough(ms: u64) -> String {
    match ms / 60_000 {
        minutes @ ..120 => count(minutes, "minute"),
        minutes @ ..2_880 => count(minutes / 60, "hour"),
        minutes => count(minutes / 1_440, "day"),
    }
}
