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
use unibus_client::proto::limits::CONTENT_BYTES_DEFAULT;
use unibus_client::proto::v1::{Room, RoomMember, RoomPolicy, RoomRole};
use unibus_client::state::StateError;
use unibus_client::testing::{self, TestCluster};
use unibus_client::{
    Comparison, Credentials, Error, ErrorCode, Item, Job, JobError, Message, Outbox, Publication, Received,
    RoomPublisher, Stats, Unibus, Worker, WorkerEvent, in_trace,
};

use crate::consumers::{self, describe_job};
use crate::protocol::{Call, Connect, Headers, Id, Output, PublishMany, Role, Subscribe, Work, encode, invalid};
use crate::state::States;

/// The connection, and the rooms that requests have named.
#[derive(Default)]
pub struct Driver {
    bus: Mutex<Option<Unibus>>,
    rooms: Mutex<BTreeMap<String, KnownRoom>>,
    states: States,
    /// The kinds of the connection's events.
    events: Arc<Mutex<Vec<&'static str>>>,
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

fn message(headers: Headers, body: Vec<u8>) -> Message {
    let headers = headers.into_iter().flatten();
    headers.fold(Message::from(body), |message, (name, value)| message.header(name, value))
}

/// Gives a message a time to live, unless `ttl_ms` is 0.
fn with_ttl(message: Message, ttl_ms: u64) -> Publication {
    if ttl_ms == 0 { message.into() } else { message.with_ttl(Duration::from_millis(ttl_ms)) }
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
            Call::Serve { room, parallel, in_parts: true, .. } => {
                Some(Box::pin(self.serve_in_parts(&room, parallel, output, cancelled)).await)
            }
            Call::Serve { room, parallel, details, .. } => {
                Some(Box::pin(self.serve(&room, parallel, details, output, cancelled)).await)
            }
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
            Call::Sandbox => {
                let sandbox = TestCluster::shared()?.sandbox();
                let credentials = sandbox.credentials("app").await?;
                json!({ "prefix": sandbox.prefix(), "user": sandbox.user("app"), "credentials": credentials.as_str() })
            }
            Call::TestJob { body } => describe_job(&testing::job(body.0)),

            Call::Connect(fields) => self.connect(fields).await?,
            Call::WaitConnected => bus?.wait_connected().await.map(|()| json!({}))?,
            Call::Health { timeout_ms } => {
                json!({ "healthy": bus?.health(Duration::from_millis(timeout_ms)).await.is_ok() })
            }
            Call::Stats => describe_stats(bus?.stats()),
            Call::Events => json!({ "kinds": *self.events.lock() }),
            Call::Close { timeout_ms } => {
                self.bus.lock().take();
                self.states.clear();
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

            Call::Publish { room, body, headers, id, ttl_ms, after_ms, at_ms, traceparent } => {
                let id = id.parse()?;
                let message = message(headers, body.0);
                let publisher = self.publisher(&room).await?;
                let send = async {
                    let message =
                        if id.is_none() || is_encrypted(publisher.room()) { message.traced() } else { message };
                    match (id, ttl_ms) {
                        (Some(id), None) if after_ms.or(at_ms).is_none() => {
                            publisher.send_checked(id, vec![message]).await.map(|sent| (sent.acks[0], sent.content))
                        }
                        (id, ttl_ms) => {
                            let message =
                                id.into_iter().fold(with_ttl(message, ttl_ms.unwrap_or(0)), Publication::with_id);
                            let message =
                                after_ms.map(Duration::from_millis).into_iter().fold(message, Publication::with_delay);
                            let message = at_ms.into_iter().fold(message, Publication::with_due_time);
                            publisher.send(message).await.map(|ack| (ack, None))
                        }
                    }
                };
                let sent = in_trace(&traceparent.unwrap_or_default(), Box::pin(send)).await;
                let (ack, content) = sent.inspect_err(|error| self.discard_publisher(&room, error))?;
                let content = content.map(Comparison::as_str);
                json!({
                    "sequence": ack.sequence.0,
                    "duplicate": ack.duplicate,
                    "content": content,
                    "schedule": ack.delayed.map(|delayed| delayed.name()),
                    "due_ms": ack.delayed.map(|delayed| delayed.due_ms),
                })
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
                // This refuses a plaintext room that has replaced an encrypted one, which a new outbox cannot know.
                self.publisher(&many.room).await?;
                publish_many(&bus?.outbox(&many.room)?, &many).await?
            }
            Call::Subscribe(fields) => subscribe(&bus?, fields, output).await?,
            Call::Consumer(call) => Box::pin(consumers::run(bus?, call)).await?,
            Call::Request { room, body, headers, timeout_ms, traceparent, details, in_parts, fail_fast } => {
                let bus = bus?;
                // A plaintext room has no secrets to keep from a successor, so its requests need no lookup.
                let is_plaintext = self.rooms.lock().get(&room).is_some_and(|known| !known.encrypted);
                if !is_plaintext {
                    self.check_encrypted(&bus.room(&room).await?)?;
                }
                let question = message(headers, body.0);
                let options = unibus_client::RequestOptions::from(timeout_ms.map(Duration::from_millis));
                let show = |part: &[u8]| {
                    if in_parts {
                        output.item(json!({ "part": { "body": encode(part) } }));
                    }
                };
                let ask =
                    async { bus.request_in_parts(&room, question.traced(), options.fail_fast(fail_fast), show).await };
                let reply = in_trace(&traceparent.unwrap_or_default(), Box::pin(ask)).await;
                if let Some(failure) = reply.as_ref().err().and_then(Error::service_error) {
                    return Ok(json!({ "service_error": true, "reason": failure.reason }));
                }

                let reply = reply?;
                let mut described = json!({ "body": encode(&reply.message.body) });
                if details {
                    described["headers"] = describe_headers(&reply.message);
                }
                described
            }
            Call::PutFile { room, name, path, headers: None, id: Id { message_id: None, keep_first: false } } => {
                let bus = bus?;
                self.check_encrypted(&bus.room(&room).await?)?;
                let file = bus.put_file(&room, &name, tokio::fs::File::open(path).await.map_err(invalid)?).await?;
                json!({ "sequence": file.sequence.0, "size": file.size })
            }
            Call::PutFile { room, name, path, headers, id } => {
                let publisher = self.publisher(&room).await?;
                let mut writer = match id.parse()? {
                    Some(id) => bus?.begin_file_with_id(&publisher, &name, id).await?,
                    None => bus?.begin_file(&publisher, &name).await?,
                };
                for header in message(headers, Vec::new()).headers {
                    writer = writer.header(header.name, header.value);
                }
                writer.write(&tokio::fs::read(path).await.map_err(invalid)?).await?;
                let file = writer.finish().await.inspect_err(|error| self.discard_publisher(&room, error))?;
                json!({
                    "sequence": file.sequence.0,
                    "size": file.size,
                    "duplicate": file.duplicate.is_some(),
                    "content": file.content.map(Comparison::as_str),
                })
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

    async fn connect(&self, Connect { profile, credentials, timeout_ms, lazy }: Connect) -> Result<Value, Error> {
        let credentials = match (profile, credentials) {
            (None, None) => Credentials::from_env()?,
            (Some(name), None) => Credentials::from_profile(&name)?,
            (None, Some(text)) => Credentials::from_bundle(&text)?,
            (Some(_), Some(_)) => return Err(invalid("found both a profile and credentials")),
        };
        let client = credentials.client(|config| match timeout_ms {
            Some(timeout_ms) => config.patience(Duration::from_millis(timeout_ms)),
            None => config,
        });
        let bus = if lazy { credentials.bus(client) } else { credentials.sign_in(client).await? };

        let mut events = bus.connection_events();
        let kinds = self.events.clone();
        kinds.lock().clear();
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                eprintln!("{event}");
                kinds.lock().push(event.kind.as_str());
            }
        });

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
        let bus = work.consumer.bus(self.bus()?)?;
        bus.wait_connected().await?;
        if work.consumer.has_settings() {
            work.consumer.ensure(&bus).await?;
        }

        // The worker keeps its observer until it has ended, also after its future is dropped.
        let (running, ended) = oneshot::channel::<()>();
        let observer = move |event| {
            let _running = &running;
            log_warning(event);
        };
        let work = Arc::new(work);
        let mut worker = bus.worker(&work.consumer.filter, &work.consumer.name).on_event(observer);
        worker = work.content_max.into_iter().fold(worker, Worker::content_max);
        if work.until_empty {
            worker = worker.until_empty();
        }
        if work.in_order {
            worker = worker.in_order();
        }
        let run = worker.parallel(work.parallel).job_timeout(Duration::from_millis(work.timeout_ms)).run(|job| {
            if job.message.body.starts_with(b"ask") {
                self.questions.lock().insert(job.message.body.to_vec(), job.clone());
            }
            handle(job, work.clone(), output)
        });
        tokio::select! {
            end = run => {
                end?;
            }
            () = stop => {}
        }
        ended.await.ok();
        Ok(json!({}))
    }

    async fn serve(
        &self,
        room: &str,
        parallel: usize,
        details: bool,
        output: Output,
        stop: impl Future<Output = ()>,
    ) -> Result<Value, Error> {
        let service = self.bus()?.serve(room).await?.parallel(parallel);
        output.item(json!({ "ready": true }));
        let answer = |request: unibus_client::Request| async move {
            let body = &request.message.body;
            let mut answer = Message::from(body.to_ascii_uppercase());
            if details {
                let headers = describe_headers(&request.message);
                output.item(json!({ "request": { "headers": headers, "trace_id": trace_id() } }));
                answer = answer.header("served-by", "driver");
            }
            if body.starts_with(b"raise") { Err(io::Error::other(String::from_utf8_lossy(body))) } else { Ok(answer) }
        };
        service.run_until(stop, answer).await?;
        Ok(json!({}))
    }

    async fn serve_in_parts(
        &self,
        room: &str,
        parallel: usize,
        output: Output,
        stop: impl Future<Output = ()>,
    ) -> Result<Value, Error> {
        let service = self.bus()?.serve(room).await?.parallel(parallel);
        output.item(json!({ "ready": true }));
        let answer = |request: unibus_client::Request| async move {
            let question = String::from_utf8_lossy(&request.message.body).into_owned();
            let mut answer = String::new();
            for word in question.split(' ') {
                if word == "raise" {
                    return Err(io::Error::other(word));
                }
                let part = word.to_ascii_uppercase();
                request.show(answer.len(), part.clone()).await.map_err(io::Error::other)?;
                answer += &part;
                sleep(Duration::from_millis(200)).await;
            }
            Ok(answer)
        };
        service.run_until(stop, answer).await?;
        Ok(json!({}))
    }
}

fn describe_stats(stats: Stats) -> Value {
    json!({
        "state": stats.state.as_str(),
        "published": stats.published,
        "received": stats.received,
        "jobs_done": stats.jobs_done,
        "jobs_failed": stats.jobs_failed,
        "requests": stats.requests,
        "retries": stats.retries,
        "outages": stats.outages,
    })
}

fn describe_member(member: &RoomMember) -> Value {
    let role = match member.role() {
        RoomRole::Admin => "admin",
        RoomRole::Member => "member",
        _ => "reader",
    };
    json!({ "user": member.user, "role": role })
}

async fn publish_many(outbox: &Outbox, many: &PublishMany) -> Result<Value, Error> {
    let begun = Instant::now();
    let mut pending = VecDeque::new();
    let mut ttls_ms = many.ttls_ms.iter().copied().cycle();
    for number in 0..many.count {
        if pending.len() >= many.in_flight
            && let Some(oldest) = pending.pop_front()
        {
            oldest.await?;
        }
        let mut body = format!("{}-{number}", many.prefix).into_bytes();
        body.resize(many.size.max(body.len()), b'.');
        pending.push_back(outbox.enqueue(with_ttl(body.into(), ttls_ms.next().unwrap_or(0))).await);
    }
    for answer in pending {
        answer.await?;
    }
    Ok(json!({ "seconds": begun.elapsed().as_secs_f64() }))
}

async fn subscribe(bus: &Unibus, fields: Subscribe, output: Output) -> Result<Value, Error> {
    let mut subscribe = bus.subscribe(&fields.filter).start(fields.start.into());
    if let Some(position) = &fields.position {
        subscribe = subscribe.after(position.parse()?);
    }
    let mut messages = if fields.until_end { subscribe.until_end() } else { subscribe }.await?;
    output.item(json!({ "ready": true }));

    let mut count = 0;
    while let Some(item) = messages.next_item().await {
        match item {
            Ok((Item::Message(mut message), refusal)) => {
                count += 1;
                if !fields.quiet {
                    // These are the errors of `Messages::next`, which would not describe their message.
                    let unreadable = match refusal {
                        Some(refusal) => Some(Error::unreadable(&message, refusal)),
                        None => bus.load_file(&mut message, CONTENT_BYTES_DEFAULT).await.err(),
                    };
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
    let (field, value) = match unreadable {
        Some(error) => ("unreadable", error.code.as_str().to_owned()),
        None => ("body", encode(&message.body)),
    };
    let mut described = json!({
        "subject": &*message.subject,
        "sequence": message.sequence.0,
        "user": &*message.user,
        "id": message.id,
        "headers": describe_headers(message),
        field: value,
    });
    if let Some(file) = describe_file(message) {
        described["file"] = file;
    }
    described
}

fn describe_file(message: &Received) -> Option<Value> {
    message.blob().map(|file| json!({ "name": file.name, "size": file.size }))
}

fn log_warning(event: WorkerEvent) {
    match event {
        WorkerEvent::Deferred { message, refusal, .. } => eprintln!("{}", Error::unreadable(&message, refusal)),
        WorkerEvent::Notice(notice) => eprintln!("{notice}"),
        _ => {}
    }
}

fn describe_headers(message: &Received) -> Value {
    message.headers.iter().map(|header| (header.name.clone(), header.value.clone())).collect()
}

/// The id of the trace in which the caller runs.
fn trace_id() -> Option<String> {
    let header = Message::default().traced().headers.pop()?;
    header.value.split('-').nth(1).map(String::from)
}

async fn handle(job: Job, work: Arc<Work>, output: Output) -> Result<(), JobError> {
    let file = describe_file(&job.message);
    let body = if file.is_some() && work.content_max == Some(0) { Vec::new().into() } else { job.message.body.clone() };

    let mut described = describe_job(&job);
    described["body"] = encode(&body).into();
    if work.details {
        described["headers"] = describe_headers(&job.message);
        described["file"] = file.into();
        described["trace_id"] = trace_id().into();
    }
    output.item(json!({ "job": described }));
    sleep(Duration::from_millis(work.delay_ms)).await;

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
