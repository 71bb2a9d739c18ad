//! The worker of the SDK against a real node.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Barrier, SetOnce};
use tokio::time::{sleep, timeout};
use unibus_client::proto::files::{Identity, Profile};
use unibus_client::proto::id::{ConsumerName, Handle};
use unibus_client::proto::subject::{Subject, SubjectFilter};
use unibus_client::proto::v1::Consumer;
use unibus_client::proto::v1::delivery::Entry;
use unibus_client::{
    ConsumerUpdate, ErrorCode, Job, JobError, JobOutcome, Message, Notice, Unibus, WorkerEnd, WorkerEvent,
};

use crate::node::{Node, PATIENCE};

/// Signs in with the profile and the keys that `unibusctl` uses.
async fn connect(node: &Node) -> Unibus {
    let profile = Profile::load(&node.path().join("config/unibus/profiles/dev.json")).unwrap();
    let identity = Identity::load(&profile.identity).unwrap();
    let bus = Unibus::from_identity(identity, &profile.ca, profile.nodes).await.unwrap();
    bus.keys_in(node.path().join("data/unibus/keys"))
}

/// Starts a node with these jobs in the encrypted room `ops.jobs`, and with the consumer `w`.
fn node_with_jobs(jobs: &[&str], settings: &str) -> Node {
    let node = Node::start();
    node.ok("room create ops.jobs");
    node.ok(&format!("consumer put ops.jobs w --from earliest {settings}"));
    for job in jobs {
        node.ok(&format!("pub ops.jobs {job}"));
    }
    node
}

fn block_on(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async { timeout(PATIENCE, Box::pin(test)).await.expect("the test ends in time") });
}

async fn state(bus: &Unibus) -> Consumer {
    bus.client().consumers("ops.jobs".parse::<Subject>().unwrap()).await.unwrap().remove(0)
}

fn text(job: &Job) -> String {
    String::from_utf8(job.message.body.to_vec()).unwrap()
}

#[test]
fn handlers_run_in_parallel_and_keep_their_jobs_beyond_the_ack_wait() {
    let node = node_with_jobs(&["a", "b", "c"], "--ack-wait 2s");
    block_on(async {
        let bus = connect(&node).await;
        let all_three = Arc::new(Barrier::new(3));
        let handled = Arc::new(Mutex::new(Vec::new()));
        let finished = Arc::new(SetOnce::new());
        let shutdown = finished.clone();

        // The fourth handler is free, and would get a job whose lease has expired.
        let worker = bus.worker("ops.jobs", "w").parallel(4).shutdown_on(async move { *shutdown.wait().await });
        let end = worker.run(|job| {
            handled.lock().push((text(&job), job.deliveries));
            let all_three = all_three.clone();
            let finished = finished.clone();
            async move {
                all_three.wait().await;
                sleep(Duration::from_secs(5)).await;
                finished.set(()).ok();
                Ok(())
            }
        });

        assert_eq!(end.await.unwrap(), WorkerEnd::Shutdown);
        assert_eq!(*handled.lock(), [("a".into(), 1), ("b".into(), 1), ("c".into(), 1)]);
        assert_eq!(state(&bus).await.unacked, 0);
    });
}

#[test]
fn failed_and_hung_handlers_make_dead_letters_whose_reasons_nodes_cannot_read() {
    let node = node_with_jobs(&["secret", "hang", "panic", "fine"], "--deliveries-max 1");
    block_on(async {
        let bus = connect(&node).await;
        let worker = bus.worker("ops.>", "w").job_timeout(Duration::from_secs(1)).until_empty();
        let end = worker.run(|job| async move {
            match &*text(&job) {
                "fine" => Ok(()),
                "hang" => pending().await,
                "panic" => panic!("this panic is part of the test"),
                body => Err(std::io::Error::other(body).into()),
            }
        });
        assert_eq!(end.await.unwrap(), WorkerEnd::Empty);

        let mut letters = bus.dead_letters("ops.jobs", "w").unwrap();
        let dead = letters.list().await.unwrap();
        let reasons: Vec<_> = dead.iter().map(|dead| &*dead.reason).collect();
        assert_eq!(reasons, ["secret", "the handler timed out", "the handler panicked"]);
        assert_eq!(letters.read(dead[0].sequence).await.unwrap().unwrap().message.body, "secret");
    });
    node.ok("backup create saved && grep -rqa ops.jobs saved && ! grep -rqa -e secret -e 'the handler' saved");
}

#[test]
fn jobs_of_one_key_stay_in_order_across_a_retry() {
    let jobs = ["a1 -H host:a", "a2 -H host:a", "b1 -H host:b", "a3 -H host:a"];
    let node = node_with_jobs(&jobs, "--key host --retry 100ms");
    block_on(async {
        let bus = connect(&node).await;
        let mut begun = Vec::new();
        let end = bus.worker("ops.jobs", "w").parallel(4).count(5).run(|job| {
            begun.push(text(&job));
            let fails = text(&job) == "a1" && job.deliveries == 1;
            async move { if fails { Err(JobError::retry("not yet")) } else { Ok(()) } }
        });

        assert_eq!(end.await.unwrap(), WorkerEnd::Counted);
        begun.retain(|job| job.starts_with('a'));
        assert_eq!(begun, ["a1", "a1", "a2", "a3"]);
    });
}

#[test]
fn in_order_jobs_wait_for_a_retry_even_if_they_are_prefetched_or_go_to_another_worker() {
    let node = node_with_jobs(&["create", "update", "delete"], "--retry 300ms");
    block_on(async {
        let bus = connect(&node).await;
        let begun = Mutex::new(Vec::new());
        let apply = |job: Job| {
            begun.lock().push(text(&job));
            let fails = text(&job) == "create" && job.deliveries < 3;
            async move { if fails { Err(JobError::retry("not yet")) } else { Ok(()) } }
        };
        let worker = || bus.worker("ops.jobs", "w").in_order();

        worker().count(1).run(apply).await.unwrap();
        let (first, second) = tokio::join!(worker().until_empty().run(apply), worker().until_empty().run(apply));

        assert_eq!([first, second], [Ok(WorkerEnd::Empty), Ok(WorkerEnd::Empty)]);
        assert_eq!(*begun.lock(), ["create", "create", "create", "update", "delete"]);
    });
}

#[test]
fn a_retry_holds_up_only_its_own_room_of_an_in_order_worker() {
    let node = node_with_jobs(&["fails", "behind"], "--retry 1h");
    node.ok("room create ops.other");
    node.ok("consumer put ops.other w --from earliest");
    for job in ["one", "two", "three"] {
        node.ok(&format!("pub ops.other {job}"));
    }
    block_on(async {
        let mut begun = Vec::new();
        let end = connect(&node).await.worker("ops.>", "w").in_order().count(4).run(|job| {
            begun.push(text(&job));
            async move { if text(&job) == "fails" { Err(JobError::retry("not yet")) } else { Ok(()) } }
        });

        assert_eq!(end.await.unwrap(), WorkerEnd::Counted);
        begun.retain(|job| job != "fails");
        assert_eq!(begun, ["one", "two", "three"]);
    });
}

#[test]
fn a_worker_creates_its_consumer_and_waits_for_retries_before_it_is_empty() {
    let node = node_with_jobs(&["job"], "");
    block_on(async {
        let bus = connect(&node).await;
        assert_eq!(bus.backlog("ops.>", "misspelt").await.unwrap_err().code, ErrorCode::ConsumerNotFound);
        for (rooms, name) in [("ops.jobs", "of-room"), ("ops.>", "of-filter")] {
            let mut deliveries = Vec::new();
            let end = bus.worker(rooms, name).until_empty().run(|job| {
                deliveries.push(job.deliveries);
                async move { if job.deliveries == 1 { Err(JobError::retry("not yet")) } else { Ok(()) } }
            });

            assert_eq!(end.await.unwrap(), WorkerEnd::Empty);
            assert_eq!(deliveries, [1, 2], "{rooms}");
        }
    });
}

#[test]
fn a_dropped_worker_finishes_its_job_and_closing_waits_for_that() {
    let node = node_with_jobs(&["a", "b"], "--ack-wait 1h");
    block_on(async {
        let bus = connect(&node).await;
        let begun = SetOnce::new();
        let finish = Arc::new(SetOnce::<()>::new());
        let run = bus.worker("ops.jobs", "w").run(|_| {
            begun.set(()).expect("only one job begins");
            let finish = finish.clone();
            async move {
                finish.wait().await;
                Ok(())
            }
        });
        tokio::select! {
            end = run => panic!("{end:?}"),
            _ = begun.wait() => {}
        }

        let early = bus.clone().close(Duration::from_millis(100)).await;
        assert_eq!(early.unwrap_err().code, ErrorCode::OutcomeUnknown);
        finish.set(()).unwrap();
        bus.clone().close(PATIENCE).await.unwrap();

        let backlog = bus.backlog("ops.jobs", "w").await.unwrap();
        assert_eq!([backlog.running, backlog.waiting + backlog.undelivered], [0, 1]);
    });
}

#[test]
fn a_file_is_the_body_of_its_job_or_the_job_fails() {
    let node = node_with_jobs(&[], "--deliveries-max 1");
    node.ok("consumer put ops.jobs batches --deliveries-max 1");
    block_on(async {
        let bus = connect(&node).await;
        for content in ["too large", "small"] {
            bus.put_file("ops.jobs", "scan", content.as_bytes()).await.unwrap();
        }

        let mut handled = Vec::new();
        let run = bus.worker("ops.jobs", "w").content_max(5).until_empty().run(|job| {
            handled.push(text(&job));
            async { Ok(()) }
        });
        run.await.unwrap();
        let jobs = bus.worker("ops.jobs", "batches").content_max(5).jobs().unwrap();
        let fetched = jobs.next().await.unwrap();

        assert_eq!((handled, text(&fetched)), (vec!["small".into()], "small".into()));
        assert_eq!(bus.file_of(&fetched.message).unwrap().unwrap().name(), "scan");
        for consumer in ["w", "batches"] {
            assert_eq!(bus.backlog("ops.jobs", consumer).await.unwrap().dead, 1, "{consumer}");
        }
    });
}

#[test]
fn shutdown_finishes_the_running_job_and_returns_the_others_uncounted() {
    let node = node_with_jobs(&["a", "b", "c"], "--ack-wait 1h");
    block_on(async {
        let bus = connect(&node).await;
        let begun = Arc::new(SetOnce::new());
        let shutdown = begun.clone();
        let worker = bus.worker("ops.jobs", "w").shutdown_on(async move { *shutdown.wait().await });
        let end = worker.run(|_| {
            begun.set(()).expect("only one job begins");
            async {
                sleep(Duration::from_millis(300)).await;
                Ok(())
            }
        });
        assert_eq!(end.await.unwrap(), WorkerEnd::Shutdown);

        let jobs = bus.worker("ops.jobs", "w").jobs().unwrap();
        for expected in ["b", "c"] {
            let job = jobs.next().await.unwrap();
            assert_eq!((&*text(&job), job.deliveries), (expected, 1));
            job.ack().await.unwrap();
        }
        assert_eq!(state(&bus).await.unacked, 0);
    });
}

#[test]
fn a_consumer_is_not_shared_with_a_name_that_no_user_has() {
    let node = node_with_jobs(&[], "");
    node.ok("consumer put 'ops.>' w");
    block_on(async {
        let bus = connect(&node).await;
        let subject: Subject = "ops.jobs".parse().unwrap();
        let filter: SubjectFilter = "ops.>".parse().unwrap();
        let name: ConsumerName = "w".parse().unwrap();
        let users: [Handle; 1] = ["nobody".parse().unwrap()];
        let update = ConsumerUpdate::default().share_with(&users);

        let of_room = bus.client().share_consumer(&subject, &name, &users).await.unwrap_err();
        let of_filter = bus.client().update_filter_consumer(&filter, &name, update).await.unwrap_err();

        assert_eq!([of_room.code, of_filter.code], [ErrorCode::UserNotFound; 2]);
        assert!(state(&bus).await.shared_with.is_empty());
    });
}

#[test]
fn a_job_without_its_key_is_neither_handled_nor_dead() {
    let node = Node::start();
    node.ok("room create ops.jobs --forward-secret");
    node.ok("consumer put ops.jobs w --from earliest --deliveries-max 1");
    node.ok("pub ops.jobs secret");
    block_on(async {
        let bus = connect(&node).await.keys_in(node.path().join("empty"));
        let events = Arc::new(Mutex::new(Vec::new()));
        let observed = events.clone();
        let worker = bus.worker("ops.jobs", "w").until_empty().on_event(move |event| observed.lock().push(event));

        let error = worker.run(|_| async { Ok(()) }).await.unwrap_err();

        assert!(error.refusal().is_some(), "{error}");
        let events = events.lock().clone();
        assert!(
            matches!(&events[..], [WorkerEvent::Deferred { message, .. }] if message.body.is_empty()),
            "{events:?}"
        );
        let state = state(&bus).await;
        assert_eq!((state.waiting, state.dead), (1, 0));
    });
}

#[test]
fn a_shutdown_releases_the_jobs_that_are_on_their_way_to_the_worker() {
    let node = node_with_jobs(&[], "--ack-wait 1h");
    block_on(async {
        let bus = connect(&node).await;
        let publisher = bus.publisher("ops.jobs").await.unwrap();
        for rooms in ["ops.jobs", "ops.>"].repeat(10) {
            // A job wakes the waiting fetch at the moment when its publisher gets the answer.
            let stop = Arc::new(SetOnce::new());
            let stopped = stop.clone();
            let worker = bus.worker(rooms, "w").shutdown_on(async move { *stopped.wait().await });
            let publish = async {
                sleep(Duration::from_millis(100)).await;
                publisher.send("job").await.unwrap();
                stop.set(()).unwrap();
            };
            let (end, ()) = tokio::join!(worker.run(|_| async { Ok(()) }), publish);

            assert_eq!(end.unwrap(), WorkerEnd::Shutdown);
            bus.worker("ops.jobs", "w").until_empty().run(|_| async { Ok(()) }).await.unwrap();
            assert_eq!(state(&bus).await.unacked, 0, "no job stays with the stopped worker of {rooms}");
        }
    });
}

#[test]
fn a_cancelled_fetch_costs_no_delivery() {
    let node = node_with_jobs(&[], "--ack-wait 1h");
    block_on(async {
        let jobs = connect(&node).await.worker("ops.jobs", "w").jobs().unwrap();
        assert!(timeout(Duration::from_secs(1), jobs.next()).await.is_err());
        node.ok("pub ops.jobs late");

        let job = jobs.next().await.unwrap();
        assert_eq!((&*text(&job), job.deliveries), ("late", 1));
        job.dead_letter("not wanted").await.unwrap();
        assert!(node.ok("consumer dead list ops.jobs w").contains("not wanted"));
    });
}

#[test]
fn a_cancelled_fetch_takes_no_later_job() {
    let node = node_with_jobs(&[], "--ack-wait 1h");
    block_on(async {
        let bus = connect(&node).await;
        let publisher = bus.publisher("ops.jobs").await.unwrap();
        let jobs = bus.worker("ops.jobs", "w").jobs().unwrap();
        assert!(timeout(Duration::from_secs(1), jobs.next()).await.is_err());

        // The pauses let the node notice the cancellation, and let a fetch that still waits take the job.
        sleep(Duration::from_millis(500)).await;
        let late = publisher.send("late").await.unwrap();
        sleep(Duration::from_secs(1)).await;

        let state = state(&bus).await;
        assert!(state.next_sequence <= late.sequence.0 && state.unacked == 0, "{state:?}");
    });
}

#[test]
fn jobs_of_two_consumers_are_each_settled_at_their_own_consumer() {
    let node = node_with_jobs(&["a", "b"], "--ack-wait 1h");
    node.ok("consumer put ops.jobs x --from earliest --ack-wait 1h");
    block_on(async {
        let bus = connect(&node).await;
        let of_w = bus.worker("ops.jobs", "w").jobs().unwrap();
        let of_x = bus.worker("ops.jobs", "x").jobs().unwrap();
        let a_of_w = of_w.next().await.unwrap();
        let _a_of_x = of_x.next().await.unwrap();
        let b_of_x = of_x.next().await.unwrap();

        of_w.settle(vec![a_of_w, b_of_x], JobOutcome::Done).await.unwrap();

        let consumers = bus.client().consumers("ops.jobs".parse::<Subject>().unwrap()).await.unwrap();
        let unacked: Vec<_> = consumers.iter().map(|consumer| (&*consumer.name, consumer.unacked)).collect();
        assert_eq!(unacked, [("w", 0), ("x", 1)]);
    });
}

#[test]
fn a_worker_outlives_a_handler_that_panics_before_it_returns_its_future() {
    let node = node_with_jobs(&["panic", "fine"], "--deliveries-max 1");
    block_on(async {
        let bus = connect(&node).await;
        let end = bus.worker("ops.jobs", "w").count(2).run(|job| {
            assert!(text(&job) == "fine", "this panic is part of the test");
            async { Ok(()) }
        });
        assert_eq!(end.await.unwrap(), WorkerEnd::Counted);

        let dead = bus.dead_letters("ops.jobs", "w").unwrap().list().await.unwrap();
        assert_eq!(dead.iter().map(|dead| &*dead.reason).collect::<Vec<_>>(), ["the handler panicked"]);
    });
}

#[test]
fn a_room_that_contradicts_the_trust_file_does_not_end_the_worker_of_a_filter() {
    let node = node_with_jobs(&[], "");
    node.ok("room create ops.other");
    block_on(async {
        let bus = connect(&node).await;
        let trust = bus.keys().export_trust().await.unwrap();
        node.ok("room remove ops.other --yes");
        node.ok("room create ops.other --plaintext");
        node.ok("pub ops.other refused");
        node.ok("pub ops.jobs healthy");

        let events = Arc::new(Mutex::new(Vec::new()));
        let observed = events.clone();
        let worker =
            bus.keys_in_memory().trusting(trust).worker("ops.>", "w").until_empty().on_event(
                move |event| match event {
                    WorkerEvent::Deferred { message, .. } => {
                        observed.lock().push(format!("deferred {}", message.subject))
                    }
                    WorkerEvent::Notice(Notice::Parked { subject, .. }) => {
                        observed.lock().push(format!("parked {subject}"))
                    }
                    _ => {}
                },
            );
        let mut handled = Vec::new();
        let end = worker.run(|job| {
            handled.push(text(&job));
            async { Ok(()) }
        });

        let error = end.await.unwrap_err();
        assert!(error.message.contains("ops.other"), "the job of the parked room is left: {error}");
        assert_eq!(handled, ["healthy"]);
        assert_eq!(*events.lock(), ["parked ops.other"]);
        assert!(node.ok("explain ops.other 1 --consumer w").starts_with("waiting: "));
    });
}

#[test]
fn a_job_that_fails_verification_is_a_dead_letter_and_frees_its_key() {
    let node = node_with_jobs(&["first -H host:a"], "--key host");
    block_on(async {
        let bus = connect(&node).await;
        let subject: Subject = "ops.jobs".parse().unwrap();
        let stored = bus.client().fetch(&subject, 1, 1).await.unwrap().deliveries.remove(0).entry;
        let Some(Entry::Message(stored)) = stored else { panic!("{stored:?}") };
        let mut message = Message::new(stored.body);
        message.headers = stored.headers;
        bus.client().publisher(&subject).open().await.unwrap().send(message).await.unwrap();
    });
    node.ok("pub ops.jobs last -H host:a");

    let said = node.shell("u consume ops.jobs w --until-empty --lines");

    assert_eq!((said.code, &*said.out), (Some(3), "first\nlast\n"), "{}", said.err);
    assert!(
        said.err.contains("warning: ") && said.err.contains("done: 2 messages, 1 message now among the dead letters"),
        "{said:?}"
    );
    let dead = node.ok("consumer dead list ops.jobs w");
    assert!(dead.starts_with("2\t") && dead.contains("REPLAY: "), "{dead}");
}

#[test]
fn a_worker_warns_if_its_consumer_cannot_keep_all_handlers_busy() {
    let node = node_with_jobs(&["job"], "--unacked-max 2");
    block_on(async {
        let bus = connect(&node).await;
        let limit = Arc::new(SetOnce::new());
        let warned = limit.clone();
        let observed = limit.clone();
        let worker = bus.worker("ops.jobs", "w").parallel(3).on_event(move |event| {
            if let WorkerEvent::Notice(Notice::Capped { unacked_max, .. }) = event {
                observed.set(unacked_max.to_string()).ok();
            }
        });

        let worker = worker.shutdown_on(async move { _ = warned.wait().await });
        assert_eq!(worker.run(|_| async { Ok(()) }).await.unwrap(), WorkerEnd::Shutdown);
        assert_eq!(limit.get().unwrap(), "2");
    });
}
