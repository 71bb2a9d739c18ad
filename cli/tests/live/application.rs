//! The parts of the Rust SDK with which an application is tested and watched.

use std::future::pending;
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use unibus_client::testing::{self, Sandbox, TestCluster};
use unibus_client::{
    Comparison, ConnectionChange, ConnectionState, ConsumerSetup, Credentials, ErrorCode, Job, JobError, Message,
    Notice, Reason, RoomSettings, ServiceError, Start, Unibus, WorkerEvent, in_trace, internal,
};
use unibus_proto::v1::{ConsumerSettings, RoomPolicy};

const TIMEOUT: Duration = Duration::from_secs(120);
const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn cluster() -> TestCluster {
    TestCluster::start_program(crate::dev::node()).unwrap()
}

fn sandbox() -> Sandbox {
    static SHARED: OnceLock<TestCluster> = OnceLock::new();
    SHARED.get_or_init(cluster).sandbox()
}

/// A new user, and the subject of an encrypted room of that user.
async fn bus_with_room(sandbox: &Sandbox) -> (Unibus, String) {
    let bus = sandbox.connect("app").await.unwrap();
    let room = sandbox.subject("orders");
    bus.create_room(&room).await.unwrap();
    (bus, room)
}

async fn refuse(job: Job) -> Result<(), JobError> {
    Err(JobError::dead_letter(format!("delivery {}", job.deliveries)))
}

#[tokio::test]
async fn a_handler_runs_without_a_cluster() {
    assert_eq!(refuse(testing::job("order")).await.unwrap_err().to_string(), "delivery 1");
}

#[test]
fn a_missing_node_program_names_its_variable() {
    let error = TestCluster::start_program("/nonexistent/unibus-node").err().unwrap();
    assert!(error.message.contains("UNIBUS_TEST_NODE"), "{error}");
}

#[tokio::test]
async fn a_sandbox_sees_only_its_own_rooms() {
    let first = sandbox();
    bus_with_room(&first).await;

    let same = first.connect("app").await.unwrap();
    let other = sandbox().connect("app").await.unwrap();

    assert_eq!(same.client().list_rooms(None).await.unwrap().len(), 1);
    assert_eq!(other.client().list_rooms(None).await.unwrap().len(), 0);
}

#[tokio::test]
async fn a_lazy_bus_starts_in_an_outage_and_reports_its_end() {
    let mut cluster = cluster();
    let credentials = Credentials::from_bundle(&cluster.sandbox().credentials("app").await.unwrap()).unwrap();
    cluster.stop_node().unwrap();

    let bus = Unibus::lazy(&credentials);
    let mut events = bus.connection_events();
    let mut next = async || tokio::time::timeout(TIMEOUT, events.recv()).await.unwrap().unwrap().kind;
    assert_eq!(bus.stats().state, ConnectionState::Connecting);
    assert_eq!(next().await, ConnectionChange::Disconnected);
    assert_eq!(bus.health(Duration::ZERO).await.unwrap_err().code, ErrorCode::Unreachable);

    cluster.start_node().unwrap();
    while next().await != ConnectionChange::Reconnected {}
    bus.wait_connected().await.unwrap();
    assert_eq!((bus.stats().state, bus.stats().outages), (ConnectionState::Connected, 1));
    bus.health(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn only_dead_letters_are_retried_and_dropped() {
    let sandbox = sandbox();
    let (bus, room) = bus_with_room(&sandbox).await;
    let all = sandbox.subject(">");
    let publisher = bus.publisher(&room).await.unwrap();
    let mut sequences = Vec::new();
    for body in ["dropped", "retried", "new"] {
        sequences.push(publisher.send(body).await.unwrap().sequence.0);
    }
    assert_eq!(bus.backlog(&room, "w").await.unwrap_err().code, ErrorCode::ConsumerNotFound);
    bus.ensure_consumer(&room, "w", ConsumerSetup::default()).await.unwrap();
    bus.worker(&room, "w").count(2).run(refuse).await.unwrap();

    assert_eq!(bus.drop_dead(&all, "w", Some(&sequences)).await.unwrap_err().code, ErrorCode::Invalid);
    assert_eq!(bus.drop_dead(&room, "w", Some(&[sequences[0], sequences[2]])).await, Ok(1));
    assert_eq!(bus.retry_dead(&all, "w", None).await, Ok(1));

    let backlog = bus.backlog(&all, "w").await.unwrap();
    assert_eq!([backlog.undelivered, backlog.running, backlog.waiting, backlog.dead], [1, 0, 1, 0]);
    bus.worker(&room, "w").until_done().run(|_| async { Ok(()) }).await.unwrap();
    let stats = bus.stats();
    assert_eq!([stats.published, stats.jobs_failed, stats.jobs_done], [3, 2, 2]);
}

#[tokio::test]
async fn a_service_may_answer_with_the_headers_of_its_request_and_continues_its_trace() {
    let (bus, room) = bus_with_room(&sandbox()).await;
    let service = bus.serve(&room).await.unwrap().run(|request| async move {
        let trace = Message::default().traced().headers.pop().ok_or(ServiceError::new("no trace"))?;
        Ok::<_, ServiceError>(Message { headers: request.message.headers, body: trace.value.into() })
    });
    tokio::spawn(service);

    let question = in_trace(TRACE, async { Message::new("?").header("tenant", "7").traced() }).await;
    let answer = bus.request(&room, question, TIMEOUT).await.unwrap().into_answer().unwrap();
    assert_eq!((&answer.body[..], answer.header("tenant")), (TRACE.as_bytes(), Some("7")));

    let failure = bus.request(&room, "?", TIMEOUT).await.unwrap_err();
    assert_eq!(failure.service_error(), Some(ServiceError::new("no trace")));
    assert_eq!((bus.stats().requests, bus.stats().published), (2, 0));
}

#[tokio::test]
async fn a_failed_service_is_an_error_with_the_text_of_its_handler() {
    let (bus, room) = bus_with_room(&sandbox()).await;
    let service = bus.serve(&room).await.unwrap().handler_timeout(Duration::from_millis(200));
    tokio::spawn(service.run(|request| async move {
        match &request.message.body[..] {
            b"hang" => pending().await,
            b"copy" => Ok(Message::new("fine").header("unibus-failed", "true")),
            _ => Err(std::io::Error::other("no such customer")),
        }
    }));
    let reason =
        async |question| bus.request(&room, question, TIMEOUT).await.unwrap_err().service_error().unwrap().reason;

    assert_eq!(reason("fail").await, "no such customer");
    assert_eq!(reason("hang").await, "the handler did not finish within 200ms");
    assert_eq!(bus.request(&room, "copy", None).await.unwrap().message.body, "fine");
}

#[tokio::test]
async fn a_subscription_yields_the_content_of_a_file_or_an_error_and_goes_on() {
    let (bus, room) = bus_with_room(&sandbox()).await;
    for content in ["too large", "small"] {
        bus.put_file(&room, "scan", content.as_bytes()).await.unwrap();
    }
    let mut messages = bus.subscribe(&room).from_earliest().content_max(5).await.unwrap();

    assert_eq!(messages.next().await.unwrap().unwrap_err().code, ErrorCode::Invalid);
    let file = futures::StreamExt::next(&mut messages).await.unwrap().unwrap();
    assert_eq!(file.body, "small");
    assert_eq!(messages.last_position().unwrap().sequence, file.sequence);
}

#[tokio::test]
async fn a_repeat_in_another_trace_has_the_same_content() {
    let (bus, room) = bus_with_room(&sandbox()).await;
    let publisher = bus.publisher(&room).await.unwrap();
    let ack = publisher.send_with_id("7", Message::new("order").with_trace(TRACE, Some("a=1"))).await.unwrap();

    let compared = publisher.compare(&[("7".into(), vec!["order".into()], ack)]).await;

    assert_eq!(compared, Ok(vec![Comparison::Same]));
}

#[tokio::test]
async fn the_content_of_a_file_is_loaded_up_to_a_limit() {
    let (bus, room) = bus_with_room(&sandbox()).await;
    bus.put_file(&room, "hook", &b"payload"[..]).await.unwrap();
    let file = bus.subscribe(&room).from_earliest().await.unwrap().next().await.unwrap().unwrap();

    assert_eq!(bus.content(&file, 7).await.unwrap(), "payload");
    assert_eq!(bus.content(&file, 6).await.unwrap_err().code, ErrorCode::QuotaExceeded);
    assert_eq!(bus.content(&testing::message("small"), 0).await.unwrap(), "small");
    assert_eq!(bus.stats().received, 1);
}

#[tokio::test]
async fn one_replica_too_many_learns_the_setting() {
    let sandbox = sandbox();
    let mut replicas = Vec::new();
    for _ in 0..64 {
        replicas.push(sandbox.connect("app").await.unwrap());
    }
    let last = Unibus::lazy(&Credentials::from_bundle(&sandbox.credentials("app").await.unwrap()).unwrap());

    // On a busy machine, an attempt may time out before the node refuses it.
    let refused = async {
        loop {
            let error = last.health(Duration::from_secs(1)).await.unwrap_err();
            if error.has(Reason::TooManyConnections) {
                return error;
            }
        }
    };
    let error = tokio::time::timeout(TIMEOUT, refused).await.unwrap();
    assert!(error.message.contains("has 64 connections"), "{error}");
    assert!(error.remedy().unwrap().contains("limits.user_connections"));
}

/// Returns an observer for a worker, and the receiver of its warnings.
fn notices() -> (impl FnMut(WorkerEvent) + Send, mpsc::Receiver<Notice>) {
    let (sender, receiver) = mpsc::channel();
    let observer = move |event| {
        if let WorkerEvent::Notice(notice) = event {
            sender.send(notice).unwrap();
        }
    };
    (observer, receiver)
}

#[tokio::test]
async fn the_handler_of_a_lost_job_is_cancelled() {
    let (bus, room) = bus_with_room(&sandbox()).await;
    let settings = ConsumerSettings { ack_wait_ms: 3_000, ..Default::default() };
    bus.ensure_consumer(&room, "w", ConsumerSetup::default().settings(settings)).await.unwrap();
    let job = bus.publisher(&room).await.unwrap().send("job").await.unwrap().sequence;
    let (observer, notices) = notices();

    let handler = |job: Job| {
        let bus = bus.clone();
        async move {
            bus.client().reset_consumer(job.message.room_id, &"w".parse().unwrap(), Start::Latest).await.unwrap();
            pending().await
        }
    };
    let worker = bus.worker(&room, "w").count(1).on_event(observer).run(handler);
    tokio::time::timeout(TIMEOUT, worker).await.unwrap().unwrap();

    let notices: Vec<_> = notices.try_iter().collect();
    assert!(matches!(notices[..], [Notice::Lost { sequence, .. }] if sequence == job), "{notices:?}");
    assert_eq!([bus.stats().jobs_done, bus.stats().jobs_failed], [0, 0]);
}

#[tokio::test]
async fn no_job_runs_beside_an_abandoned_handler_of_its_key() {
    let (bus, room) = bus_with_room(&sandbox()).await;
    let settings = ConsumerSettings { deliveries_max: 1, ..Default::default() };
    bus.ensure_consumer(&room, "w", ConsumerSetup::default().key("host").settings(settings)).await.unwrap();
    let publisher = bus.publisher(&room).await.unwrap();
    for body in ["hangs", "next"] {
        publisher.send(Message::new(body).header("Host", "a")).await.unwrap();
    }

    // The first handler "ends" only when the worker has reported that it holds up a job.
    let (wake, mut woken) = tokio::sync::mpsc::unbounded_channel();
    let blocked = wake.clone();
    let worker = bus.worker(&room, "w").job_timeout(Duration::from_millis(100)).until_done().on_event(move |event| {
        if let WorkerEvent::Notice(Notice::Blocked { .. }) = event {
            blocked.send(None).unwrap();
        }
    });
    let (jobs, run) = internal::run_in_host(worker, move |event| wake.send(Some(event)).unwrap()).unwrap();
    let run = tokio::spawn(run);
    let mut seen = Vec::new();
    let mut hanging = None;
    while seen.len() < 3 {
        if tokio::time::timeout(TIMEOUT, woken.recv()).await.unwrap().unwrap().is_none() {
            seen.push("blocked".into());
            jobs.finish(hanging.take().unwrap(), Ok(()));
        }
        while let Some((ticket, job)) = jobs.begin() {
            match job.message.body == "hangs" {
                true => hanging = Some(ticket),
                false => jobs.finish(ticket, Ok(())),
            }
            seen.push(job.message.body);
        }
    }
    tokio::time::timeout(TIMEOUT, run).await.unwrap().unwrap().unwrap();

    assert_eq!(seen, ["hangs", "blocked", "next"]);
}

#[tokio::test]
async fn a_drain_of_a_paused_consumer_fails() {
    let (bus, room) = bus_with_room(&sandbox()).await;
    bus.ensure_consumer(&room, "w", ConsumerSetup::default()).await.unwrap();
    let publisher = bus.publisher(&room).await.unwrap();
    publisher.send("job").await.unwrap();
    let subject: unibus_proto::subject::Subject = room.parse().unwrap();
    bus.client().pause_consumer(subject, &"w".parse().unwrap(), true).await.unwrap();

    let error = bus.worker(&room, "w").until_empty().run(refuse).await.unwrap_err();

    assert!(error.code == ErrorCode::Forbidden && error.message.contains("consumer resume"), "{error}");
}

#[tokio::test]
async fn a_work_queue_delivers_a_file_and_then_deletes_its_parts() {
    let sandbox = sandbox();
    let bus = sandbox.connect("app").await.unwrap();
    let room = sandbox.subject("files");
    let policy = RoomPolicy { encrypt: true, persist: true, ..RoomPolicy::default() };
    bus.ensure_room_with(&room, RoomSettings::new(policy).until_acked(true)).await.unwrap();
    bus.ensure_consumer(&room, "w", ConsumerSetup::default()).await.unwrap();
    let content = vec![7; 600_000];
    bus.put_file(&room, "job", &content[..]).await.unwrap();

    let job = bus.worker(&room, "w").jobs().unwrap().next().await.unwrap();
    assert_eq!(bus.content(&job.message, 1 << 20).await.unwrap(), content);
    job.ack().await.unwrap();

    let emptied = async {
        while bus.room(&room).await.unwrap().size_bytes > 0 {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, emptied).await.unwrap();
}
