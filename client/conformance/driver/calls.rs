//! Carries out the operations with the SDK.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::sync::{OnceCell, oneshot};
use tokio::time::sleep;
use unibus_client::proto::position::Sequence;
use unibus_client::proto::subject::SubjectFilter;
use unibus_client::proto::v1::{ConsumerSettings, Rate, Room, RoomMember, RoomPolicy, RoomRole};
use unibus_client::state::StateError;
use unibus_client::{
    ConsumerUpdate, Credentials, Error, ErrorCode, Item, Job, JobError, Message, Received, RoomPublisher, Start,
    Unibus, WorkerEvent,
};

use crate::protocol::{Call, Output, Position, PublishMany, Role, Subscribe, Work, encode};
use crate::state::States;

/// The connection, and the rooms that requests have named.
#[derive(Default)]
pub struct Driver {
    bus: Mutex<Option<Unibus>>,
    rooms: Mutex<BTreeMap<String, KnownRoom>>,
    states: States,
    /// The jobs for `reply`, by their bodies.
    questions: Arc<Mutex<BTreeMap<Vec<u8>, Job>>>,
}

/// Stands for the room object of the other SDKs. The Rust SDK names rooms by subject, and leaves it to its caller to
/// keep a publisher, to replace it after an error, and to notice that a subject has passed to a plaintext room.
#[derive(Default)]
struct KnownRoom {
    encrypted: bool,
    publisher: Arc<OnceCell<Arc<RoomPublisher>>>,
}

fn invalid(why: impl ToString) -> Error {
    Error::new(ErrorCode::Invalid, why.to_string())
}

fn is_encrypted(room: &Room) -> bool {
    room.policy.is_some_and(|policy| policy.encrypt)
}

impl Driver {
    /// Returns the result of a call, or `None` if it was cancelled.
    pub async fn run(
        &self,
        call: Call,
        output: Output,
        cancel: oneshot::Receiver<()>,
    ) -> Option<Result<Value, StateError>> {
        let cancelled = cancel.map(drop);
        let result = match call {
            Call::State(call) => return Box::pin(self.states.run(self.bus(), call, output, cancelled)).await,
            Call::Work(work) => Some(Box::pin(self.work(work, output, cancelled)).await),
            Call::Serve { room, parallel } => Some(Box::pin(self.serve(&room, parallel, output, cancelled)).await),
            call => tokio::select! {
                result = Box::pin(self.call(call, output)) => Some(result),
                () = cancelled => None,
            },
        };
        Some(result?.map_err(StateError::from))
    }

    async fn call(&self, call: Call, output: Output) -> Result<Value, Error> {
        let bus = self.bus();
        Ok(match call {
            Call::Connect { profile, timeout_ms } => self.connect(profile, timeout_ms).await?,
            Call::Close { timeout_ms } => {
                self.bus.lock().take();
                self.states.close().await;
                bus?.close(Duration::from_millis(timeout_ms)).await.map(|()| json!({}))?
            }

            Call::Room { room } => self.remember(&bus?.room(&room).await?),
            Call::EnsureRoom { room, encrypted, stored, signed, share_history } => {
                let policy =
                    RoomPolicy { encrypt: encrypted, persist: stored, sign: signed, share_history, retention: None };
                self.remember(&bus?.ensure_room(&room, policy).await?.room)
            }
            Call::ListRooms { filter } => {
                let rooms = bus?.client().list_rooms(Some(&filter.parse().map_err(invalid)?)).await?;
                json!({ "subjects": rooms.iter().map(|room| &room.subject).collect::<Vec<_>>() })
            }
            Call::RemoveRoom { room } => bus?.remove_room(&room).await.map(|()| json!({}))?,
            Call::Members { room } => {
                json!({ "members": bus?.members(&room).await?.iter().map(describe_member).collect::<Vec<_>>() })
            }
            Call::AddMember { room, user, role } => {
                let role = match role {
                    Role::Reader => RoomRole::Reader,
                    Role::Member => RoomRole::Member,
                    Role::Admin => RoomRole::Admin,
                };
                bus?.ensure_member(&room, &user, role).await?.history.map(|_| json!({}))?
            }
            Call::RemoveMember { room, user } => bus?.remove_member(&room, &user).await.map(|_| json!({}))?,

            Call::Publish { room, body, headers, message_id } => {
                let headers = headers.into_iter().flatten();
                let message = headers.fold(Message::from(body.0), |message, (name, value)| message.header(name, value));
                let publisher = self.publisher(&room).await?;
                let sent = match message_id {
                    Some(id) => publisher.send_with_id(id, message).await,
                    None => publisher.send(message).await,
                };
                let ack = sent.inspect_err(|error| self.discard_publisher(&room, error))?;
                json!({ "sequence": ack.sequence.0, "duplicate": ack.duplicate })
            }
            Call::Reply { to, body } => {
                let bus = bus?;
                let job = self.questions.lock().get(to.as_bytes()).cloned().ok_or_else(|| invalid("no such job"))?;
                let id = format!("answer-{}", job.message.sequence);
                let publisher = Box::pin(bus.publisher(&job.message.subject)).await?;
                let ack =
                    publisher.send_with_id(id, Message::from(body.0).replying_at(&job.message, job.position)).await?;
                json!({ "sequence": ack.sequence.0, "duplicate": ack.duplicate })
            }
            Call::PublishMany(many) => {
                let publisher = self.publisher(&many.room).await?;
                publish_many(&publisher, &many).await.inspect_err(|error| self.discard_publisher(&many.room, error))?
            }
            Call::Subscribe(fields) => subscribe(&bus?, fields, output).await?,
            Call::Request { room, body, timeout_ms } => {
                let bus = bus?;
                self.check_encrypted(&bus.room(&room).await?)?;
                let reply = bus.request(&room, body.0, Duration::from_millis(timeout_ms)).await?;
                json!({ "body": encode(&reply.message.body), "failed": reply.failed })
            }
            Call::PutFile { room, name, path } => {
                let bus = bus?;
                self.check_encrypted(&bus.room(&room).await?)?;
                let file = bus.put_file(&room, &name, tokio::fs::File::open(path).await.map_err(invalid)?).await?;
                json!({ "sequence": file.sequence.0, "size": file.size })
            }
            Call::GetFile { room, sequence, path } => get_file(&bus?, &room, sequence, Path::new(&path)).await?,
            Call::Cancel { .. } | Call::Work(_) | Call::Serve { .. } | Call::State(_) => {
                unreachable!("the callers handle these")
            }
        })
    }

    fn bus(&self) -> Result<Unibus, Error> {
        self.bus.lock().clone().ok_or_else(|| invalid("the connection is closed; connect again"))
    }

    async fn connect(&self, profile: Option<String>, timeout_ms: Option<u64>) -> Result<Value, Error> {
        let credentials = profile.map_or_else(Credentials::from_env, |name| Credentials::from_profile(&name))?;
        let client = credentials.client(|config| match timeout_ms {
            Some(timeout_ms) => config.patience(Duration::from_millis(timeout_ms)),
            None => config,
        });
        let bus = credentials.sign_in(client).await?;
        let user = bus.identity().handle.to_string();
        *self.bus.lock() = Some(bus);
        Ok(json!({ "user": user }))
    }

    fn remember(&self, room: &Room) -> Value {
        let encrypted = is_encrypted(room);
        self.rooms.lock().insert(room.subject.clone(), KnownRoom { encrypted, ..KnownRoom::default() });
        json!({ "subject": room.subject, "encrypted": encrypted })
    }

    fn check_encrypted(&self, room: &Room) -> Result<(), Error> {
        let mut rooms = self.rooms.lock();
        let known = rooms.entry(room.subject.clone()).or_default();
        if known.encrypted && !is_encrypted(room) {
            let message = format!("room {}: a plaintext room has replaced the encrypted one", room.subject);
            return Err(Error::new(ErrorCode::RoomClosed, message));
        }
        known.encrypted = is_encrypted(room);
        Ok(())
    }

    async fn publisher(&self, room: &str) -> Result<Arc<RoomPublisher>, Error> {
        let bus = self.bus()?;
        let cell = self.rooms.lock().entry(room.into()).or_default().publisher.clone();
        let open = async || {
            let publisher = Box::pin(bus.publisher(room)).await?;
            self.check_encrypted(publisher.room())?;
            Ok(Arc::new(publisher))
        };
        cell.get_or_try_init(open).await.cloned()
    }

    /// Lets the next message open another publisher, unless the failed one was never sent.
    fn discard_publisher(&self, room: &str, error: &Error) {
        if error.code != ErrorCode::Invalid {
            self.rooms.lock().entry(room.into()).or_default().publisher = Arc::default();
        }
    }

    async fn work(
        &self,
        work: Work,
        output: Output,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Value, Error> {
        let bus = self.bus()?;
        let filter: SubjectFilter = work.filter.parse().map_err(invalid)?;
        let name = work.consumer.parse().map_err(invalid)?;
        let settings = ConsumerSettings {
            ack_wait_ms: work.ack_wait_ms,
            retry_ms: work.retry_ms,
            deliveries_max: work.deliveries_max,
            ..ConsumerSettings::default()
        };
        let rate = work.rate.as_deref().map(str::parse::<Rate>).transpose().map_err(invalid)?;
        if let Some(room) = filter.as_subject() {
            bus.client().change_consumer(&room, &name, settings, Some(Start::Earliest), false).await?;
            if let Some(rate) = rate {
                bus.client().set_consumer_rate(&room, &name, rate).await?;
            }
        } else {
            let mut update = ConsumerUpdate::default().settings(settings).earliest(true);
            if let Some(rate) = rate {
                update = update.rate(rate);
            }
            bus.client().put_filter_consumer(&filter, &name, update).await?;
        }

        let mut worker = bus.worker(&work.filter, &work.consumer).on_event(log_warning);
        if work.until_empty {
            worker = worker.until_done();
        }
        worker
            .parallel(work.parallel)
            .job_timeout(Duration::from_millis(work.timeout_ms))
            .shutdown_on(stop)
            .run(|job| {
                if job.message.body.starts_with(b"ask") {
                    self.questions.lock().insert(job.message.body.to_vec(), job.clone());
                }
                handle(job, Duration::from_millis(work.delay_ms), output)
            })
            .await?;
        Ok(json!({}))
    }

    async fn serve(
        &self,
        room: &str,
        parallel: usize,
        output: Output,
        stop: impl Future<Output = ()>,
    ) -> Result<Value, Error> {
        let service = self.bus()?.serve(room).await?.parallel(parallel);
        output.item(json!({ "ready": true }));
        // The SDK sends the text of a handler's error to the requester, so the handler keeps the question out of it.
        let answer = |request: unibus_client::Request| async move {
            let body = request.message.body;
            if body.starts_with(b"raise") { Err("the handler failed") } else { Ok(body.to_ascii_uppercase()) }
        };
        service.run_until(stop, answer).await?;
        Ok(json!({}))
    }
}

fn describe_member(member: &RoomMember) -> Value {
    let role = match member.role() {
        RoomRole::Admin => "admin",
        RoomRole::Member => "member",
        _ => "reader",
    };
    json!({ "user": member.user, "role": role })
}

async fn publish_many(publisher: &RoomPublisher, many: &PublishMany) -> Result<Value, Error> {
    let begun = Instant::now();
    let mut pending = VecDeque::new();
    for number in 0..many.count {
        if pending.len() >= many.in_flight
            && let Some(oldest) = pending.pop_front()
        {
            oldest.await?;
        }
        let mut body = format!("{}-{number}", many.prefix).into_bytes();
        body.resize(many.size.max(body.len()), b'.');
        pending.extend(publisher.submit(vec![body.into()]).await?);
    }
    for answer in pending {
        answer.await?;
    }
    Ok(json!({ "seconds": begun.elapsed().as_secs_f64() }))
}

async fn subscribe(bus: &Unibus, fields: Subscribe, output: Output) -> Result<Value, Error> {
    let start = match fields.start {
        Position::Earliest => Start::Earliest,
        Position::Latest => Start::Latest,
        Position::Sequence(sequence) => Start::Sequence(Sequence(sequence)),
    };
    let mut subscribe = bus.subscribe(&fields.filter).start(start);
    if let Some(position) = &fields.position {
        subscribe = subscribe.after(position.parse()?);
    }
    let mut messages = if fields.until_end { subscribe.until_end() } else { subscribe }.await?;
    output.item(json!({ "ready": true }));

    let mut count = 0;
    while let Some(item) = messages.next_item().await {
        match item {
            Ok((Item::Message(message), refusal)) => {
                count += 1;
                if !fields.quiet {
                    let unreadable = refusal.map(|refusal| Error::unreadable(&message, refusal));
                    let mut described = describe_message(&message, unreadable);
                    described["position"] = messages.last_position().map(|position| position.to_string()).into();
                    output.item(json!({ "message": described }));
                }
                if fields.delay_ms > 0 {
                    sleep(Duration::from_millis(fields.delay_ms)).await;
                }
            }
            Ok(_) => {}
            Err(error) => {
                let Some(cut) = error.cut() else { return Err(error) };
                output.item(json!({ "cut": { "subject": error.cut_room(), "sequence": cut.0 } }));
            }
        }
    }
    Ok(json!({ "count": count }))
}

fn describe_message(message: &Received, unreadable: Option<Error>) -> Value {
    let headers: BTreeMap<_, _> = message.headers.iter().map(|header| (&header.name, &header.value)).collect();
    let (field, value) = match unreadable {
        Some(error) => ("unreadable", error.code.as_str().to_owned()),
        None => ("body", encode(&message.body)),
    };
    json!({
        "subject": &*message.subject,
        "sequence": message.sequence.0,
        "user": &*message.user,
        "headers": headers,
        field: value,
    })
}

fn log_warning(event: WorkerEvent) {
    match event {
        WorkerEvent::Deferred { message, refusal, .. } => eprintln!("{}", Error::unreadable(&message, refusal)),
        WorkerEvent::Notice(notice) => eprintln!("{notice}"),
        _ => {}
    }
}

async fn handle(job: Job, delay: Duration, output: Output) -> Result<(), JobError> {
    let Received { subject, sequence, body, .. } = job.message;
    output.item(json!({
        "job": { "subject": &*subject, "sequence": sequence.0, "deliveries": job.deliveries, "body": encode(&body) }
    }));
    sleep(delay).await;

    if body.starts_with(b"raise") {
        return Err(io::Error::other(String::from_utf8_lossy(&body)).into());
    }
    if body.starts_with(b"dead") {
        return Err(JobError::dead_letter("the job asked for it"));
    }
    if let Some(delay_ms) = body.strip_prefix(b"retry ").filter(|_| job.deliveries == 1) {
        let delay_ms = String::from_utf8_lossy(delay_ms).parse::<u64>()?;
        return Err(JobError::retry_in(Duration::from_millis(delay_ms), "busy"));
    }
    if body.starts_with(b"hang") {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// Downloads into a temporary file, because the SDK verifies a file only after its last piece.
async fn get_file(bus: &Unibus, room: &str, sequence: u64, path: &Path) -> Result<Value, Error> {
    let mut reader = bus.get_file(room, sequence).await?;
    let folder = path.parent().ok_or_else(|| invalid("the path names no file"))?;
    let (file, temporary) = tempfile::NamedTempFile::new_in(folder).map_err(invalid)?.into_parts();
    let mut file = tokio::fs::File::from_std(file);
    while let Some(piece) = reader.next().await? {
        file.write_all(&piece).await.map_err(invalid)?;
    }
    file.flush().await.map_err(invalid)?;
    temporary.persist(path).map_err(invalid)?;
    Ok(json!({ "name": reader.name(), "size": reader.size() }))
}
