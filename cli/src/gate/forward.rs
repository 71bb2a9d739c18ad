//! Outgoing webhooks: the messages of a room are posted to a URL, one after another. Each forward has a consumer, so
//! nothing is lost while the receiver or the gate is down. While the receiver fails, the whole forward pauses.
#![allow(clippy::disallowed_types, reason = "the CLI is not simulated")]

mod forge;
mod position;
mod rejections;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use parking_lot::Mutex;
use reqwest::Url;
use ring::hmac;
use rustls_pki_types::CertificateDer;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use unibus_client::{
    ConsumerUpdate, Error, ErrorCode, FileReader, Job, JobError, PageStart, Received, Start, WorkerEvent,
};
use unibus_proto::id::{ConsumerName, RoomId};
use unibus_proto::limits::CONTENT_BYTES_DEFAULT;
use unibus_proto::position::Sequence;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::ConsumerSettings;

use self::position::Position;
use self::rejections::{REPEAT_TIME, Rejections, Verdict};
use super::Gate;
use super::config;
use super::contents::FileCache;
use super::format::{Format, Post, PostBody, Rendered};
use super::hook::Hook;
use super::receiver::{Receiver, Refusal};
use super::secret::{Secret, standard_webhooks_signed_bytes};
use crate::base::exit::{Failure, Result};
use crate::base::time::{format_duration, now_ms};
use crate::base::warning::WarningCode;
use crate::session::During;

/// The acknowledgement timeout, in milliseconds, of the consumer that is created for an outgoing webhook. After a crash
/// of the gate, posting stalls for this long.
const ACK_WAIT_MS: u64 = 10_000;
/// Time for which an outgoing webhook must have run without a cluster error before another such error is logged.
const ERROR_LOG_RESET_TIME: Duration = Duration::from_secs(5);
/// Pause before an outgoing webhook tries again after an error from the cluster.
const CLUSTER_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Pause after the first failed post. It is short because all later messages wait, and it doubles with each failure.
const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Time after which a message that cannot be posted is handed back to its consumer and fetched again. This ends the
/// retries if somebody has skipped or erased the message in the meantime.
const REFETCH_AFTER: Duration = Duration::from_secs(5);
/// Interval at which an outgoing webhook saves to disk how far it has posted. If the gate crashes and the webhook's
/// consumer is lost too, the posts since the last save are repeated.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The headers that the gate sets itself to frame or sign a post. A forward's configuration may not set them.
const RESERVED_HEADERS: [&str; 7] = [
    "connection",
    "content-length",
    "transfer-encoding",
    "idempotency-key",
    "webhook-id",
    "webhook-signature",
    "webhook-timestamp",
];

/// The settings of a forward, which is an outgoing webhook that posts the messages of a room to a URL.
#[derive(Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Forward {
    /// The name of the forward. Its consumer is named `gate-NAME`.
    pub name: String,
    /// The room whose messages are posted.
    #[serde(deserialize_with = "config::parsed")]
    room: Subject,
    /// Where a new outgoing webhook starts: at the room's oldest message if true, and otherwise at the next new
    /// message, or where its removed consumer stood. It has no effect once the webhook has a consumer or a saved
    /// position.
    #[serde(default)]
    from_earliest: bool,
    /// The URL to which the messages are posted.
    #[serde(deserialize_with = "url")]
    url: Url,
    /// The format of each post's body.
    #[serde(default)]
    format: Format,
    /// Additional HTTP headers for each post.
    #[serde(default, deserialize_with = "headers")]
    headers: HeaderMap,
    /// The name of an incoming webhook whose stored requests this forward relays. If it is set, each post has the
    /// original event name and a signature as the original sender would make it.
    hook: Option<String>,
    /// The settings and the secret of the incoming hook that `hook` names.
    #[serde(skip)]
    origin: Option<Hook>,
    /// The file with the secret that signs posts, as defined by Standard Webhooks.
    pub secret_file: Option<PathBuf>,
    /// The signing secret that was read from `secret_file`.
    #[serde(skip)]
    secret: Option<Secret>,
    /// A PEM file with the certificate authorities that verify an https URL. By default, the system's authorities are
    /// used.
    ca: Option<PathBuf>,
    /// The certificates that were read from the file `ca`.
    #[serde(skip)]
    authorities: Vec<CertificateDer<'static>>,
    /// True once all secret and certificate files that the forward needs have been read successfully.
    #[serde(skip)]
    has_files: bool,
}

/// Prints only the name and the room, because the URL and the headers may contain secrets.
impl fmt::Debug for Forward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Forward").field("name", &self.name).field("room", &self.room).finish_non_exhaustive()
    }
}

fn url<'d, D: Deserializer<'d>>(deserializer: D) -> std::result::Result<Url, D::Error> {
    let url = Url::parse(&String::deserialize(deserializer)?).ok();
    url.filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or_else(|| D::Error::custom("the url is invalid, expected http:// or https:// followed by a host"))
}

fn headers<'d, D: Deserializer<'d>>(deserializer: D) -> std::result::Result<HeaderMap, D::Error> {
    let mut headers = HeaderMap::new();
    for (written, value) in BTreeMap::<String, String>::deserialize(deserializer)? {
        let wrong = |problem: &str| D::Error::custom(format!("header {written:?}: {problem}"));
        let name: HeaderName = written.parse().map_err(|_| wrong("expected a name of letters, digits and hyphens"))?;
        if RESERVED_HEADERS.contains(&name.as_str()) {
            return Err(wrong("the gate sets this header itself; remove it"));
        }
        let mut value: HeaderValue = value.parse().map_err(|_| wrong("expected a value without control characters"))?;
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    Ok(headers)
}

impl Forward {
    /// Returns the name of the forward's consumer, `gate-NAME`. Fails if that is not a valid consumer name.
    pub fn consumer(&self) -> std::result::Result<ConsumerName, String> {
        format!("gate-{}", self.name).parse().map_err(|error| format!("forward {:?}: {error}", self.name))
    }

    /// Checks that the forward's name is valid, and that its settings are compatible with the hook that it names, if
    /// any.
    pub fn check(&self, hooks: &[Hook], tokens: &[config::Token]) -> std::result::Result<(), String> {
        self.consumer()?;
        let Some(name) = &self.hook else { return Ok(()) };
        let expected = match hooks.iter().find(|hook| hook.name == *name) {
            None => "the name of a [[hook]] in this file",
            Some(hook) if !forge::is_forge(hook.kind) => "a hook of the kind github, forgejo, gitea or gitlab",
            Some(hook) if hook.room != self.room => "a hook with the same room",
            Some(_) if self.format != Format::Body => "format = \"body\" with it",
            Some(hook) if tokens.iter().any(|token| token.name == hook.via()) => {
                &format!("no token named {:?}, whose messages would be signed too; rename it", hook.via())
            }
            Some(_) => return Ok(()),
        };
        Err(format!("forward {:?}: found hook = {name:?}, expected {expected}", self.name))
    }

    /// Reads the forward's secret and certificate files, whose paths are relative to `dir`. The secrets of `hooks` must
    /// have been read already.
    pub fn read_files(&mut self, dir: &Path, hooks: &[Hook], contents: &mut FileCache) -> Result<()> {
        self.origin = hooks.iter().find(|hook| Some(&hook.name) == self.hook.as_ref()).cloned();
        if self.origin.as_ref().is_some_and(|hook| hook.secret.is_none()) {
            return Err(Failure::local("the secret_file of its hook cannot be used"));
        }
        let secret_file = self.secret_file.as_ref().map(|file| dir.join(file));
        self.secret = secret_file.map(|path| Secret::load_for_standard_webhooks(&path, contents)).transpose()?;
        if let Some(file) = &self.ca {
            self.authorities =
                config::read_certificates(&dir.join(file), contents).map_err(|failure| failure.during("ca"))?;
        }
        self.has_files = true;
        Ok(())
    }

    /// Returns whether this outgoing webhook reads its messages through the consumer `consumer` of `room`.
    pub fn owns(&self, room: &Subject, consumer: &ConsumerName) -> bool {
        self.room == *room && self.consumer().is_ok_and(|own| own == *consumer)
    }

    fn receiver(&self) -> Result<Receiver> {
        let mut url = self.url.clone();
        // Without this parameter, Discord also reports success for a message that it has not saved.
        if self.format == Format::Discord && !url.query_pairs().any(|(name, _)| name == "wait") {
            url.query_pairs_mut().append_pair("wait", "true");
        }
        let mut secret_headers = self.headers.clone();
        if let Some(hook) = &self.origin {
            secret_headers.extend(forge::signature_headers(hook, &[]));
        }
        Receiver::new(&url, &secret_headers, &self.authorities).map_err(Failure::local)
    }

    /// Begins the signatures of the post with this `id`.
    fn signer<'a>(&self, id: &'a str) -> Signer<'a> {
        let seconds = (now_ms() / 1_000).to_string();
        let mut standard = self.secret.as_ref().map(|secret| secret.standard_webhooks_key().begin_signature());
        if let Some(standard) = &mut standard {
            standard.update(&standard_webhooks_signed_bytes(id, &seconds, &[]));
        }
        let forge = self.origin.as_ref().and_then(|hook| hook.secret.as_ref()).map(Secret::begin_signature);
        Signer { id, seconds, standard, forge }
    }

    /// Returns the headers of a post, once `signer` has seen its whole body.
    fn headers(&self, message: &Received, post: &Post, signer: Signer) -> HeaderMap {
        let Signer { id, seconds, standard, forge } = signer;
        let text = |text: &str| HeaderValue::from_str(text).expect("ids, numbers and base64 are visible ASCII");
        let mut headers = self.headers.clone();
        if let Some((hook, signature)) = self.origin.as_ref().zip(forge) {
            headers.extend(forge::build_delivery_headers(hook, message, id, signature.sign().as_ref()));
        }
        headers.entry(header::CONTENT_TYPE).or_insert_with(|| post.content_type.clone());
        headers.insert("webhook-id", text(id));
        headers.insert("webhook-timestamp", text(&seconds));
        headers.insert("idempotency-key", text(id));
        if let Some(signature) = standard {
            headers.insert("webhook-signature", text(&format!("v1,{}", BASE64.encode(signature.sign()))));
        }
        headers
    }
}

/// Computes the signatures of one post from the parts of its body.
struct Signer<'a> {
    id: &'a str,
    /// The time of the post, in seconds since the Unix epoch.
    seconds: String,
    /// The signature that Standard Webhooks defines, if the forward has a secret.
    standard: Option<hmac::Context>,
    /// The signature of a forge, if the forward relays a hook.
    forge: Option<hmac::Context>,
}

impl Signer<'_> {
    fn has_signatures(&self) -> bool {
        self.standard.is_some() || self.forge.is_some()
    }

    fn update(&mut self, part: &[u8]) {
        self.standard.iter_mut().chain(&mut self.forge).for_each(|signature| signature.update(part));
    }
}

/// The gate's running outgoing webhooks (forwards), each with its task.
#[derive(Default)]
pub struct Forwarders(Vec<(Arc<Forwarder>, JoinHandle<()>)>);

impl Forwarders {
    /// Starts and stops outgoing webhooks so that the running ones match `wanted`. A webhook whose settings have
    /// changed is restarted. The old task finishes its current post, and the new task cannot overtake that post because
    /// both read from the same consumer.
    pub fn update(&mut self, gate: &Arc<Gate>, wanted: &[Forward]) {
        self.0.retain(|(_, task)| !task.is_finished());
        for (forwarder, _) in self.0.iter().filter(|(forwarder, _)| !wanted.contains(&forwarder.forward)) {
            forwarder.is_stopping.send_replace(true);
        }
        for forward in wanted {
            if !self.0.iter().any(|(running, _)| running.forward == *forward && !*running.is_stopping.borrow()) {
                let is_same = |earlier: &Forward| earlier.name == forward.name && earlier.room == forward.room;
                let earlier = self.0.iter().find(|(earlier, _)| is_same(&earlier.forward));
                let file = position::position_file_path(gate, forward);
                let saved = || Arc::new(Mutex::new(file.as_deref().and_then(Position::load)));
                let forwarder = Arc::new(Forwarder {
                    position: earlier.map_or_else(saved, |(earlier, _)| earlier.position.clone()),
                    file,
                    forward: forward.clone(),
                    gate: gate.clone(),
                    is_stopping: watch::Sender::new(false),
                    progress: Mutex::default(),
                });
                self.0.push((forwarder.clone(), tokio::spawn(forwarder.run())));
            }
        }
    }

    /// Stops all outgoing webhooks, and waits until they have acknowledged the messages that they posted successfully.
    pub async fn drain(self) {
        for (forwarder, _) in &self.0 {
            forwarder.is_stopping.send_replace(true);
        }
        for (_, task) in self.0 {
            drop(task.await);
        }
    }
}

/// The state of a running forward (an outgoing webhook), which posts a room's messages to a URL.
struct Forwarder {
    forward: Forward,
    gate: Arc<Gate>,
    is_stopping: watch::Sender<bool>,
    progress: Mutex<Progress>,
    /// The position of the first message that has not been posted. If the consumer disappears, it is recreated there.
    /// The value is kept when the webhook's settings change.
    position: Arc<Mutex<Option<Position>>>,
    /// The file in which the position is saved across restarts of the gate.
    file: Option<PathBuf>,
}

/// How much of its current message an outgoing webhook has posted, and its recent failures. This state is kept when the
/// same message is fetched again.
#[derive(Default)]
struct Progress {
    id: String,
    /// Number of posts of the current message that the receiver has accepted.
    accepted_posts: usize,
    /// Number of posts in a row that have failed.
    consecutive_failures: u32,
    rejections: Rejections,
    /// True if the receiver has answered 410 Gone, which stops the forward.
    is_gone: bool,
    /// The highest sequence number that has been logged as impossible to decrypt.
    last_logged_undecryptable: Sequence,
    /// The position that was last saved to disk.
    saved_position: Option<Position>,
    /// True if the last attempt to save the position failed, so that the error is not logged again.
    cannot_save: bool,
    /// The last notice that was logged from the worker that fetches the messages. It is kept so that a restarted worker
    /// does not log the same notice again.
    last_logged_notice: String,
}

/// The result of one post: accepted by the receiver, or refused with a reason.
type PostResult = std::result::Result<(), Refusal>;
/// The result of handling a job, or a step of that. An error ends the delivery without an acknowledgement.
type JobResult = std::result::Result<(), JobError>;

impl Forwarder {
    async fn wait_for_stop(&self) {
        drop(self.is_stopping.subscribe().wait_for(|is_stopping| *is_stopping).await);
    }

    fn log(&self, text: impl fmt::Display) {
        self.gate.log(format!("forward {:?}: {text}", self.forward.name));
    }

    fn warn(&self, code: WarningCode, text: impl fmt::Display) {
        self.gate.log_warning(code.with(format!("forward {:?}: {text}", self.forward.name)));
    }

    fn set_paused_metric(&self, is_paused: bool) {
        self.gate.metrics.note_paused(&self.forward.name, is_paused);
    }

    /// Posts the room's messages, and periodically saves how far it has got, until the outgoing webhook is stopped.
    async fn run(self: Arc<Self>) {
        let saving = async {
            while tokio::time::timeout(SAVE_INTERVAL, self.wait_for_stop()).await.is_err() {
                self.save_position().await;
            }
        };
        tokio::join!(self.keep_delivering(), saving);

        let config = self.gate.config();
        let successor = config.forward.iter().find(|forward| forward.name == self.forward.name);
        if successor.is_none() {
            self.gate.metrics.forget_forward(&self.forward.name);
        }
        if successor.is_some_and(|successor| successor.room == self.forward.room) {
            self.save_position().await;
        } else if let Some(file) = &self.file {
            drop(std::fs::remove_file(file));
        }
    }

    async fn save_position(&self) {
        let saved = self.progress.lock().saved_position;
        let changed = self.position.lock().filter(|position| Some(*position) != saved);
        let Some((position, file)) = changed.zip(self.file.clone()) else { return };
        let save = move || position.save(&file).map_err(|error| format!("{}: {error}", file.display()));
        let Ok(result) = tokio::task::spawn_blocking(save).await else { return };

        let mut progress = self.progress.lock();
        match &result {
            Ok(()) => progress.saved_position = Some(position),
            Err(_) if progress.cannot_save => {}
            Err(why) => self.warn(
                WarningCode::NotSaved,
                format!("cannot save its position in {why}; it goes on, with its consumer alone"),
            ),
        }
        progress.cannot_save = result.is_err();
    }

    async fn keep_delivering(self: &Arc<Self>) {
        let mut is_logged = false;
        let mut first_room = None;
        while !*self.is_stopping.borrow() {
            let begun = Instant::now();
            let delivered = self.forward_room_messages(&mut first_room).await;
            if self.progress.lock().is_gone {
                self.wait_for_stop().await;
            }
            let Err(failure) = delivered else { continue };

            self.set_paused_metric(true);
            if !is_logged || begun.elapsed() >= ERROR_LOG_RESET_TIME {
                self.warn(WarningCode::Outage, format!("waiting: {} [{}]", failure.message, failure.code));
            }
            is_logged = true;
            drop(tokio::time::timeout(CLUSTER_RETRY_PAUSE, self.wait_for_stop()).await);
        }
    }

    /// Posts the messages of the configured room until the outgoing webhook is stopped or the room is removed.
    /// `first_room` remembers the room's id between calls, so that a recreated room is recognised.
    async fn forward_room_messages(self: &Arc<Self>, first_room: &mut Option<RoomId>) -> Result<()> {
        let subject = &self.forward.room;
        let name = self.forward.consumer().map_err(Failure::local)?;
        // Nothing needs draining yet, so an unreachable cluster must not delay the end of the gate.
        let room = tokio::select! {
            room = self.ensure_consumer(&name, first_room) => room?,
            () = self.wait_for_stop() => return Ok(()),
        };
        self.save_position().await;
        // The consumer keeps the messages, and a reload begins another forwarder once the files are repaired.
        if !self.forward.has_files {
            self.set_paused_metric(true);
            self.wait_for_stop().await;
            return Ok(());
        }
        let receiver = Arc::new(self.forward.receiver()?);
        self.set_paused_metric(self.progress.lock().consecutive_failures > 0);

        while !*self.is_stopping.borrow() && !self.progress.lock().is_gone {
            let stopper = self.clone();
            let observer = self.clone();
            let worker = self.gate.bus.worker(subject.as_str(), name.as_str()).in_room(room).in_order();
            let worker = worker.require_consumer().content_max(0);
            let worker = worker.job_timeout(Duration::MAX).fail_on_outage();
            let worker = worker.shutdown_on(async move { stopper.wait_for_stop().await });
            let worker = worker.on_event(move |event| observer.log_worker_event(&event));
            worker.run(|job| self.clone().post(receiver.clone(), job)).await.during(format!("read {subject}"))?;
        }
        Ok(())
    }

    /// Creates the forward's consumer unless it exists, and returns the id of its room. `first_room` remembers the id
    /// from the first call, so that a recreated room is recognised.
    async fn ensure_consumer(&self, name: &ConsumerName, first_room: &mut Option<RoomId>) -> Result<RoomId> {
        let subject = &self.forward.room;
        let step = format!("create consumer {name} of {subject}");
        let bus = &self.gate.bus;
        let filter: SubjectFilter = subject.as_str().parse().expect("a subject is a filter");
        let filters = bus.client().filter_consumers().await.during(&step)?;
        let has_filter = filters.iter().any(|known| known.name == name.as_str() && known.filter == subject.as_str());
        // A room that cannot be listed fails below, with a better message.
        let known = match bus.client().find_consumer(subject, name).await {
            Err(error) if error.is_transient() => return Err(error).during(&step),
            listed => listed.unwrap_or_default(),
        };
        // An existing consumer keeps the settings that its operator has chosen.
        let ack_wait_ms = if known.is_some() { 0 } else { ACK_WAIT_MS };
        let settings = ConsumerSettings { ack_wait_ms, ..ConsumerSettings::default() };

        if known.is_none() {
            self.recreate_consumer(name, settings).await.map_err(|failure| failure.during(&step))?;
        }

        // With the filter, the cluster gives the consumer to each later room of this subject, also while no gate runs.
        if !has_filter {
            let update = ConsumerUpdate::default().settings(settings).earliest(self.forward.from_earliest);
            match bus.client().put_filter_consumer(&filter, name, update).await {
                Err(error) if error.code == ErrorCode::QuotaExceeded => {}
                put => put.during(&step)?,
            }
        }

        // Without the filter, only a running gate knows that all messages of a recreated room are new.
        let room = self.gate.rooms.get(subject).await?.id;
        let is_first = *first_room.get_or_insert(room) == room;
        // Otherwise the cluster chooses: the oldest job of a work queue, the position of a removed consumer of this name,
        // or the room's next message.
        let start = (!is_first || self.forward.from_earliest).then_some(Start::Earliest);
        let (consumer, _) = bus.change_consumer(room, name.as_str(), settings, start, false).await.during(&step)?;

        let current = bus.room_by_id(room).await.during(&step)?;
        let sequence = Sequence(consumer.acked_to);
        let time_ms = if consumer.oldest_ms > 0 { consumer.oldest_ms } else { now_ms() };
        let earlier = self.position.lock().replace(Position { room, history: current.history, sequence, time_ms });
        if known.is_none() && earlier.is_none() && current.history != 0 && consumer.acked_to > current.floor + 1 {
            self.warn(WarningCode::HistoryCut, format!(
                "it has no consumer in this restored cluster, so it begins at {subject}/{sequence}; to post earlier \
                 messages, run: unibusctl consumer reset {subject} {name} --to SEQUENCE"
            ));
        }
        Ok(room)
    }

    /// Recreates a consumer that was removed, or lost in a restore or a rollback, at the position that the forward had
    /// reached.
    async fn recreate_consumer(&self, name: &ConsumerName, settings: ConsumerSettings) -> Result<()> {
        let Some(position) = *self.position.lock() else { return Ok(()) };
        let bus = &self.gate.bus;
        let room = match bus.client().room(&self.forward.room).await {
            Err(error) if !error.is_transient() => return Ok(()),
            room => room?,
        };
        let id = RoomId::from_bytes(&room.room_id).map_err(|error| Failure::local(error.to_string()))?;
        let start = match room.history == position.history {
            true if id != position.room => Start::Earliest,
            true if position.sequence.0 <= room.head + 1 && !self.has_newer_message_before(position).await? => {
                Start::Sequence(position.sequence.max(Sequence(room.floor)))
            }
            _ => Start::TimeMs(position.time_ms),
        };
        let (consumer, _) = bus.change_consumer(id, name.as_str(), settings, Some(start), false).await?;
        self.log(format!("its consumer was gone, and is created again at {}/{}", room.subject, consumer.acked_to));
        Ok(())
    }

    /// Returns whether the message before a position was stored after it, because a rollback of all disks has reused
    /// the sequences.
    async fn has_newer_message_before(&self, position: Position) -> Result<bool> {
        let start = PageStart::Before(position.sequence.0.into());
        let before = self.gate.bus.client().nearest_message(position.room, start).await?;
        Ok(before.is_some_and(|message| message.time_ms > position.time_ms))
    }

    /// Records that all messages before `sequence` have been posted.
    fn record_position(&self, sequence: Sequence, time_ms: u64) {
        if let Some(position) = &mut *self.position.lock() {
            *position = Position { sequence, time_ms, ..*position };
        }
    }

    fn log_worker_event(&self, event: &WorkerEvent) {
        let mut progress = self.progress.lock();
        match event {
            // Each such message is deferred again and again.
            WorkerEvent::Deferred { message, refusal, .. } if message.sequence > progress.last_logged_undecryptable => {
                progress.last_logged_undecryptable = message.sequence;
                let place = format!("{}/{}", message.subject, message.sequence);
                self.warn(
                    WarningCode::MessageUnreadable,
                    format!("{place} cannot be decrypted ({refusal}); it and later messages are posted when the gate can read it"),
                );
            }
            WorkerEvent::Notice(notice) if notice.to_string() != progress.last_logged_notice => {
                progress.last_logged_notice = notice.to_string();
                self.warn(notice.warning().code, notice);
            }
            _ => {}
        }
    }

    /// Posts the message of `job` to the webhook's URL. If the receiver stays unavailable, the job is handed back to
    /// the consumer, which delivers it again before any later message.
    async fn post(self: Arc<Self>, receiver: Arc<Receiver>, job: Job) -> JobResult {
        let room = &self.forward.room;
        let message = job.message;
        let sequence = message.sequence;
        // Sequences repeat in a room that is created again, and after a restore. Standard Webhooks forbids dots.
        let id = format!("{}_{sequence}_{}", message.room_id, message.time_ms);
        let begun = Instant::now();
        let mut part = self.begin_or_resume_message(&id);
        self.record_position(sequence, message.time_ms);
        if let Some(hook) = &self.forward.origin
            && let Err(why) = forge::require_verified_delivery(hook, &message, self.gate.bus.identity().handle.as_str())
        {
            self.warn(WarningCode::JobUnverified, format!("{room}/{sequence} is a dead letter, because {why}"));
            return Err(JobError::dead_letter(why));
        }

        let Rendered { posts, is_complete } = loop {
            match self.render(&message).await {
                Ok(rendered) => break rendered,
                Err(error) => self.handle_unreadable_file(sequence, error, begun).await?,
            }
        };
        while let Some(post) = posts.get(part) {
            let part_id = if part == 0 { id.clone() } else { format!("{id}_{part}") };
            match self.send(&receiver, &part_id, &message, post).await {
                Ok(Ok(())) => {
                    part += 1;
                    self.progress.lock().rejections.record_acceptance();
                    self.record_receiver_answer("accepted", part);
                    if part < posts.len() && *self.is_stopping.borrow() {
                        return Err(JobError::shutdown());
                    }
                }
                Ok(Err(refusal)) => self.handle_refusal(&message, part, refusal, begun).await?,
                Err(error) => self.handle_unreadable_file(sequence, error, begun).await?,
            }
        }

        // A consumer that is reset delivers the same message again.
        self.progress.lock().accepted_posts = 0;
        self.record_position(Sequence(sequence.0 + 1), message.time_ms + 1);
        if !is_complete {
            let why = "the forward's format cannot carry its whole content";
            let remedy = "the format \"body\" carries any content";
            self.warn(
                WarningCode::HandlerFailed,
                format!("{room}/{sequence} is a dead letter, because {why}; {remedy}"),
            );
            return Err(JobError::dead_letter(why));
        }
        Ok(())
    }

    /// Renders `message` in the forward's format. Fails if that takes the content of a file that cannot be read.
    async fn render(&self, message: &Received) -> std::result::Result<Rendered, Error> {
        let format = self.forward.format;
        let fits = message.blob().is_some_and(|file| file.size <= CONTENT_BYTES_DEFAULT);
        let content = match format {
            Format::Message if fits => Some(Box::pin(self.gate.bus.content(message, CONTENT_BYTES_DEFAULT)).await?),
            _ => None,
        };
        Ok(format.render(message, content.as_deref()))
    }

    /// Signs and sends one post, and returns the receiver's answer. Fails if the message's file cannot be read.
    async fn send(
        &self,
        receiver: &Receiver,
        id: &str,
        message: &Received,
        post: &Post,
    ) -> std::result::Result<PostResult, Error> {
        let mut signer = self.forward.signer(id);
        if let PostBody::Bytes(body) = &post.body {
            signer.update(body);
            return Ok(receiver.post(self.forward.headers(message, post, signer), body.clone()).await);
        }

        // A signature precedes the body, so a signed file is read twice.
        if signer.has_signatures() {
            let mut file = self.open_file(message)?;
            while let Some(part) = file.next().await? {
                signer.update(&part);
            }
        }
        receiver.post_file(self.forward.headers(message, post, signer), self.open_file(message)?).await
    }

    fn open_file(&self, message: &Received) -> std::result::Result<FileReader, Error> {
        Ok(self.gate.bus.file_of(message)?.expect("the message names a file"))
    }

    /// Acts on a post that the receiver has not accepted. Returns `Ok` when it is time to repeat the post. `accepted` is
    /// the number of the message's earlier posts, and `begun` the time at which this delivery began.
    async fn handle_refusal(&self, message: &Received, accepted: usize, refusal: Refusal, begun: Instant) -> JobResult {
        let Forward { name, room, .. } = &self.forward;
        let sequence = message.sequence;
        let (status, why) = match refusal {
            Refusal::Rejected { status, why } => (status, why),
            Refusal::Unavailable { why, pause } => return self.back_off(sequence, &why, pause, begun).await,
            Refusal::Gone { why } => {
                self.record_failed_post();
                self.progress.lock().is_gone = true;
                self.warn(
                    WarningCode::HandlerFailed,
                    format!(
                        "the receiver answers {why}, so the forward has stopped at {room}/{sequence}; change its \
                         `url`, or restart the gate"
                    ),
                );
                return Err(JobError::shutdown());
            }
        };

        let verdict = self.progress.lock().rejections.judge((message.time_ms, sequence), status, Instant::now());
        let why = match verdict {
            Verdict::Repeat => {
                format!("the receiver rejects it with {why}, so it is repeated for {}", format_duration(REPEAT_TIME))
            }
            Verdict::Pause => format!(
                "the receiver rejects every message, this one with {why}; to give it up, run: unibusctl consumer skip \
                 {room} gate-{name} --before {}",
                sequence.0 + 1
            ),
            Verdict::DeadLetter => {
                self.record_receiver_answer("rejected", accepted);
                self.warn(
                    WarningCode::HandlerFailed,
                    format!(
                        "the receiver rejects {room}/{sequence} with {why}, so it is a dead letter; to post it again, \
                         run: unibusctl consumer dead retry {room} gate-{name}"
                    ),
                );
                return Err(JobError::dead_letter(format!("the receiver answered {why}")));
            }
        };
        self.back_off(sequence, &why, Duration::ZERO, begun).await
    }

    /// Acts on a file that cannot be read. Returns `Ok` when it is time to try again.
    async fn handle_unreadable_file(&self, sequence: Sequence, error: Error, begun: Instant) -> JobResult {
        if error.is_transient() {
            return self.back_off(sequence, &error.message, CLUSTER_RETRY_PAUSE, begun).await;
        }
        let room = &self.forward.room;
        self.warn(WarningCode::HandlerFailed, format!("{room}/{sequence} is a dead letter: {}", error.message));
        Err(JobError::dead_letter(format!("its file cannot be read [{}]: {}", error.code, error.message)))
    }

    /// Logs a failed post, and waits for at least `pause`. Hands the job back if the forward stops, or if it is time to
    /// [fetch it again](REFETCH_AFTER).
    async fn back_off(&self, sequence: Sequence, why: &str, pause: Duration, begun: Instant) -> JobResult {
        let room = &self.forward.room;
        let pause = pause.max(backoff_delay(self.record_failed_post()));
        let text = format!("{room}/{sequence} was not delivered, next attempt in {}: {why}", format_duration(pause));
        self.warn(WarningCode::HandlerFailed, text);
        let is_stopping = tokio::time::timeout(pause, self.wait_for_stop()).await.is_ok();
        if is_stopping || begun.elapsed() >= REFETCH_AFTER { Err(JobError::shutdown()) } else { Ok(()) }
    }

    /// Starts or resumes posting the message `id`. A long message is split into several posts, and the result is the
    /// number of them that the receiver has already accepted.
    fn begin_or_resume_message(&self, id: &str) -> usize {
        let mut progress = self.progress.lock();
        if progress.id != id {
            if progress.consecutive_failures > 0 {
                let room = &self.forward.room;
                self.log(format!(
                    "the message that kept failing is gone: it was skipped, deleted, or posted by another gate; \
                     `unibusctl consumer list {room}` counts deleted ones as missed"
                ));
            }
            id.clone_into(&mut progress.id);
            progress.accepted_posts = 0;
        }
        progress.accepted_posts
    }

    /// Records that the receiver has accepted or rejected a post, and so is reachable again. `outcome` is the label for
    /// the metrics. `accepted` is the number of the current message's posts that have been accepted so far.
    fn record_receiver_answer(&self, outcome: &'static str, accepted: usize) {
        self.gate.metrics.count_post(&self.forward.name, outcome);
        let mut progress = self.progress.lock();
        progress.accepted_posts = accepted;
        if std::mem::take(&mut progress.consecutive_failures) > 0 {
            self.set_paused_metric(false);
        }
    }

    /// Records a failed post, and returns the number of failures in a row.
    fn record_failed_post(&self) -> u32 {
        self.gate.metrics.count_post(&self.forward.name, "failed");
        self.set_paused_metric(true);
        let mut progress = self.progress.lock();
        progress.consecutive_failures += 1;
        progress.consecutive_failures
    }
}

fn backoff_delay(failures: u32) -> Duration {
    BACKOFF_FIRST.saturating_mul(2_u32.saturating_pow(failures - 1)).min(BACKOFF_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(more: &str) -> std::result::Result<Forward, String> {
        toml::from_str(&format!("name = 'a'\nroom = 'b'\n{more}")).map_err(|error| error.message().to_owned())
    }

    #[test]
    fn secrets_in_the_url_and_in_headers_are_never_shown() {
        let forward = parse("url = 'https://bot:hunter2@chat/hunter2'\nheaders = { X-Key = 'hunter2' }").unwrap();
        assert!(!format!("{forward:?}").contains("hunter2"));
        for wrong in ["url = 'ftp://hunter2'", "url = 'http://a'\nheaders = { X-Key = \"hunter2\\n\" }"] {
            assert!(!parse(wrong).unwrap_err().contains("hunter2"), "{wrong}");
        }
        assert!(parse("url = 'http://a'\nheaders = { Webhook-Id = '1' }").unwrap_err().contains("sets this header"));
    }

    #[test]
    fn the_pause_doubles_up_to_its_limit() {
        assert_eq!(
            [1, 2, 3, 12, 9_999].map(|failures| backoff_delay(failures).as_millis()),
            [20, 40, 80, 30_000, 30_000]
        );
    }
}
