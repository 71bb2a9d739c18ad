//! The scenarios. Each one starts its own drivers and uses its own rooms.
//!
//! A scenario in which the SDKs read each other's output first checks each SDK's output with `unibusctl`. An SDK that
//! fails this check is left out of the rest, so that its fault is not blamed on the others.

mod access;
mod canary;
mod consumers;
mod creators;
mod errors;
mod faults;
mod files;
mod following;
mod headers;
mod jobs;
mod keys;
mod lines;
mod locks;
mod messages;
mod programs;
mod requests;
mod rooms;
mod schedules;
mod unfinished;
mod verdicts;
mod workers;

use futures::future::LocalBoxFuture;

use crate::check::Checked;
use crate::suite::Trial;

/// The runs that include a scenario.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Tier {
    /// Every run, and so the gate. These scenarios cover ordinary use, without faults of nodes.
    Quick,
    /// A run with `--full`.
    Full,
    /// Only a run that names it.
    Named,
}

/// A promise of the SDKs, with its test.
pub struct Scenario {
    pub name: &'static str,
    pub tier: Tier,
    pub promise: &'static str,
    /// Records the failures of languages in the trial. Its own error is a failure of the cluster.
    pub run: for<'a> fn(&'a Trial<'a>) -> LocalBoxFuture<'a, Checked>,
}

/// Declares a scenario that runs for `each` language by itself, or for `all` languages together.
macro_rules! scenario {
    ($name:literal, $tier:ident, each $run:path, $promise:literal) => {
        Scenario {
            name: $name,
            tier: Tier::$tier,
            promise: $promise,
            run: |trial| {
                Box::pin(async move {
                    trial.each(async |sdk| $run(sdk).await).await;
                    Ok(())
                })
            },
        }
    };
    ($name:literal, $tier:ident, all $run:path, $promise:literal) => {
        Scenario { name: $name, tier: Tier::$tier, promise: $promise, run: |trial| Box::pin($run(trial)) }
    };
}

/// All scenarios, in the order in which they run.
pub const SCENARIOS: &[Scenario] = &[
    scenario!("rooms", Quick, each rooms::rooms, "Rooms are found, created with their policy, listed and removed"),
    scenario!("members", Quick, each rooms::members, "Members are added, listed and removed, and their roles hold"),
    scenario!("adopted-root", Full, each creators::adopted_root, "Credentials without a root adopt the cluster's"),
    scenario!("taken-subject", Full, each creators::taken_subject, "Only an entitled creator's room is ensured"),
    // It searches all that the nodes have stored, so it comes early.
    scenario!("canary", Quick, all canary::canary, "No text of an encrypted room is on a node or in a backup"),
    scenario!("messages", Quick, all messages::messages, "Everybody reads everybody's messages of every kind"),
    scenario!("times-to-live", Full, each messages::times_to_live, "Each message has its own, and keeps its place"),
    scenario!("subscriptions", Quick, each messages::subscriptions, "Starts, filters and ephemeral rooms work"),
    scenario!("readmission", Full, each following::readmission, "A subscription follows a member out and in again"),
    scenario!("member-with-grant", Full, each following::member_with_grant, "A grant outlasts a membership"),
    scenario!("files", Quick, all files::files, "Everybody reads everybody's files"),
    scenario!("broken-files", Full, each files::broken_files, "A failed download leaves nothing behind"),
    scenario!("files-at-limit", Full, each files::files_at_limit, "A file that retention cannot keep is refused"),
    scenario!("file-options", Full, each files::file_options, "A file has an id and headers, and is streamed"),
    scenario!("file-jobs", Full, each files::file_jobs, "A file reaches its handler with its content"),
    scenario!("file-bodies", Full, each files::file_bodies, "The body of a file is its content, or an error"),
    scenario!("ids", Quick, each messages::ids, "A message with an id is stored once, and readers get the id"),
    scenario!("reused-ids", Full, each verdicts::reused_ids, "Other content under a known id is an error"),
    scenario!("verdicts", Full, each verdicts::verdicts, "A skipped message is the same, different, or not checked"),
    scenario!("workers", Quick, each workers::workers, "Workers share the jobs of a filter, and do each once"),
    scenario!("failing-jobs", Quick, each workers::failing_jobs, "Failed jobs are retried, and keep the error's text"),
    scenario!("slow-job", Full, each workers::slow_job, "A job may take longer than its ack wait"),
    scenario!("fetch-ahead", Full, each workers::fetch_ahead, "Jobs that were fetched ahead do not wait for a slow one"),
    scenario!("stopped-worker", Full, each workers::stopped_worker, "A graceful stop finishes the running jobs"),
    scenario!("closed-worker", Full, each workers::closed_worker, "Closing a bus finishes the running jobs"),
    scenario!("in-order", Full, each workers::in_order, "No job overtakes one that waits for its retry"),
    scenario!("killed-worker", Full, each workers::killed_worker, "A killed worker's jobs go to the next one"),
    scenario!("late-worker", Full, each jobs::late_worker, "Messages from before a membership are set aside"),
    scenario!("late-queue-worker", Full, each jobs::late_queue_worker, "A work queue gives a new member its jobs"),
    scenario!("missing-key", Full, each jobs::missing_key, "A job waits for its key, and uses up no delivery"),
    scenario!("forged-job", Full, each jobs::forged_job, "An unverifiable job is a dead letter, and frees its key"),
    scenario!("refused-room", Full, each jobs::refused_room, "A refused room is parked while the others go on"),
    scenario!("retry-in", Full, each jobs::retry_in, "A handler chooses the delay of its job's retry"),
    scenario!("rate", Full, each jobs::rate, "A rate holds for all workers together, and ends none early"),
    scenario!("missed-jobs", Full, each jobs::missed_jobs, "A worker reports the jobs that retention has deleted"),
    scenario!("bounded-queue", Full, each jobs::bounded_queue, "A publisher waits for a full room, and loses nothing"),
    scenario!("consumer-setup", Full, each consumers::consumer_setup, "A consumer has a start and an ordering key"),
    scenario!("shared-consumer", Full, each consumers::shared_consumer, "A worker serves another user's consumer"),
    scenario!("dead-letters", Quick, each consumers::dead_letters, "Dead letters are listed, retried and dropped"),
    scenario!("batches", Quick, each consumers::batches, "Each job of a batch gets its own result"),
    scenario!("left-batch", Full, each consumers::left_batch, "A batch that is left early keeps its other jobs"),
    scenario!("requests", Quick, all requests::requests, "Everybody calls everybody's service"),
    scenario!("default-timeout", Full, each requests::default_timeout, "A request waits for 10 s"),
    scenario!("no-replier", Full, each requests::no_replier, "A request can fail at once if nobody serves its room"),
    scenario!("streamed-replies", Full, all requests::streamed_replies, "Everybody reads everybody's answer in parts"),
    scenario!("direct-requests", Full, all requests::direct_requests, "Consecutive requests take two messages"),
    scenario!("forwarded-headers", Full, all headers::forwarded_headers, "Forwarded headers do no harm"),
    scenario!("repeated-headers", Full, each headers::repeated_headers, "The last value of a header counts"),
    scenario!("tracing", Full, each headers::tracing, "A trace goes through messages, jobs and requests"),
    scenario!("counters", Full, each programs::counters, "Messages, jobs and requests are counted"),
    scenario!("test-support", Full, each programs::test_support, "Tests are isolated, and their node ends with them"),
    scenario!("credentials-in-code", Full, each programs::credentials_in_code, "A program passes its own bundle"),
    scenario!("credentials", Quick, each errors::credentials, "Missing or wrong credentials are a clear error"),
    scenario!("bad-input", Full, each errors::bad_input, "Bad input is refused, and harms no other message"),
    scenario!("endings", Full, each errors::endings, "Cancelling, closing and exiting tell the truth"),
    scenario!("late-joiner", Quick, each access::late_joiner, "Earlier messages are unreadable unless shared"),
    scenario!("late-history", Full, each access::late_history, "A new member waits for the history, but not for long"),
    scenario!("removed-member", Quick, each access::removed_member, "A removed member reads nothing later"),
    scenario!("recreated-room", Full, each rooms::recreated_room, "A room that is created again works at once"),
    scenario!("replaced-room", Quick, each rooms::replaced_room, "A plaintext successor gets no secret"),
    scenario!("values", Quick, all keys::values, "Everybody reads everybody's keys in rooms of every kind"),
    scenario!("conditions", Full, each keys::conditions, "A failed condition names the revision, and keys expire"),
    scenario!("kept-expiry", Full, each keys::kept_expiry, "A put can keep a key's expiry, and then creates no key"),
    scenario!("watches", Quick, each keys::watches, "A watch has a snapshot and every change, and can be resumed"),
    scenario!("large-snapshot", Full, each keys::large_snapshot, "A snapshot of several pages is complete"),
    scenario!("later-member", Full, each keys::later_member, "A new member reads earlier values"),
    scenario!("pending-key", Full, all keys::pending_key, "An unreadable value is never reported as missing"),
    scenario!("bad-state", Full, each keys::bad_state, "Bad keys, locks and schedules are refused with their cause"),
    // These precede the restore, after which no lock is granted for five minutes.
    scenario!("locks", Quick, all locks::locks, "A lock has one holder, tokens rise, and a stale fence is refused"),
    scenario!("election", Full, each locks::election, "Closing hands a lock on, and a cancelled wait never gets it"),
    scenario!("forgotten-lock", Full, each locks::forgotten_lock, "A lock is held until it is released"),
    scenario!("broken-lock", Full, each locks::broken_lock, "The holder of a broken lock is told"),
    scenario!("dead-holder", Full, each locks::dead_holder, "A lock is renewed while its holder lives, and no longer"),
    scenario!("schedules", Quick, all schedules::schedules, "Everybody reads everybody's scheduled messages"),
    scenario!("delays", Full, each schedules::delays, "A delayed message with an id is published once"),
    scenario!("delay-ids", Full, all schedules::delay_ids, "Everybody recognises everybody's delayed messages"),
    scenario!("periods", Full, each schedules::periods, "A schedule repeats until it is removed"),
    scenario!("calendars", Full, each schedules::calendars, "Cron expressions and zones mean the same everywhere"),
    scenario!("state-upkeep", Full, each schedules::state_upkeep, "A leaver's schedules and values are taken over"),
    scenario!("watching", Full, all programs::watching, "An outage is reported, and a program can start during it"),
    scenario!("timeouts", Full, all errors::timeouts, "A request's timeout and a lock's wait hold in an outage"),
    scenario!("added-while-away", Full, all following::added_while_away, "A reconnect replays no history"),
    scenario!("killed-nodes", Full, all faults::killed_nodes, "Killed nodes lose, repeat and reorder nothing"),
    scenario!("stopped-nodes", Full, all faults::stopped_nodes, "Frozen nodes lose, repeat and reorder nothing"),
    scenario!("revocation", Full, each access::revocation, "A revoked user's calls end with an error"),
    scenario!("replicas", Full, each access::replicas, "Replicas with empty disks share one identity"),
    scenario!("forward-secret", Full, each access::forward_secret, "A program with a disk uses a forward-secret room"),
    scenario!("letters", Full, each access::room_with_letters, "A filter outlasts a room that needs a disk"),
    scenario!("restore", Full, all faults::restore, "Running programs are told of a restore, and go on"),
    scenario!("distance", Full, all lines::distance, "Everything works 150 ms from the nodes, without waiting in turn"),
    scenario!("slow-line", Full, all lines::slow_line, "Large messages cross a line of 1 Mbit/s once"),
    scenario!("token-renewal", Named, each access::token_renewal, "A connection outlives its token (16 minutes)"),
];
