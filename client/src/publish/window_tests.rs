//! Tests of answers in every order that two requests in flight can have.

use std::sync::Arc;

use tokio::sync::{Semaphore, oneshot};
use unibus_proto::v1::{Failure, PublishOutcome, Stored};

use super::*;

const NOW: Duration = Duration::from_secs(7);

fn window(messages: usize) -> Window {
    let mut window = Window::new(1);
    push(&mut window, messages);
    window
}

fn push(window: &mut Window, messages: usize) {
    for _ in 0..messages {
        drop(push_one(window, None));
    }
}

/// Pushes a message, and returns the channel of its answer.
fn push_one(window: &mut Window, known_losses: Option<u64>) -> oneshot::Receiver<Result<Ack, Error>> {
    push_message(window, OutgoingMessage::default(), known_losses)
}

fn push_message(
    window: &mut Window,
    message: OutgoingMessage,
    known_losses: Option<u64>,
) -> oneshot::Receiver<Result<Ack, Error>> {
    let permit = || Arc::new(Semaphore::new(1)).try_acquire_owned().expect("enough");
    let permits = Some((permit(), permit()));
    let (done, answer) = oneshot::channel();
    window.push(QueuedMessage {
        message,
        size: 1,
        ttl_ms: 0,
        traceparent: None,
        known_losses,
        defers_ack: false,
        done,
        permits,
    });
    answer
}

/// Sends the waiting messages as requests of `each` messages.
fn send_all(window: &mut Window, tags: std::ops::RangeInclusive<u64>) {
    for tag in tags {
        let Ok(batch) = window.take_next_batch(NOW) else { panic!("nothing to send") };
        window.note_sent(tag, batch.first, batch.messages.len(), NOW);
    }
}

fn stored(first: u64, count: u32) -> PublishResponse {
    let outcome = Some(MessageOutcome::Stored(Stored { first_sequence: first }));
    let outcomes = vec![PublishOutcome { first_number: first, count, outcome }];
    PublishResponse { outcomes, ..PublishResponse::default() }
}

fn refused(first: u64, count: u32, code: ErrorCode, expected: u64) -> PublishResponse {
    let reject = Reject { expected, ..Reject::new(code, "") };
    let outcomes = vec![PublishOutcome { first_number: first, count, outcome: Some(MessageOutcome::Reject(reject)) }];
    PublishResponse { outcomes, ..PublishResponse::default() }
}

/// A window of which one message was sent and answered.
fn answered_after(time: Duration) -> Window {
    let mut window = window(1);
    send_all(&mut window, 0..=0);
    assert_eq!(window.apply_response(0, &stored(1, 1), NOW + time), NextAction::Continue);
    window
}

/// The least content of a request gives low latency when idle, few requests at a steady rate, and full ones under
/// load.
#[test]
fn the_more_requests_are_on_their_way_the_more_another_one_carries() {
    let mut window = answered_after(SLOW_ROUND_TRIP / 2);
    let mut carried = |tag: u64, pushed: usize| {
        push(&mut window, pushed);
        let batch = window.take_next_batch(NOW).ok()?;
        window.note_sent(tag, batch.first, batch.messages.len(), NOW);
        Some(batch.messages.len())
    };
    assert_eq!(carried(1, 1), Some(1));
    assert_eq!(carried(2, SECOND_REQUEST_MIN.messages - 1), None);
    assert_eq!(carried(2, 1), Some(SECOND_REQUEST_MIN.messages));
    assert_eq!(carried(3, BATCH_MESSAGES_MAX - 1), None);
    for tag in 3..=REQUESTS_MAX as u64 {
        assert_eq!(carried(tag, BATCH_MESSAGES_MAX), Some(BATCH_MESSAGES_MAX));
    }
    assert_eq!(carried(9, BATCH_MESSAGES_MAX), None);
    assert_eq!(window.apply_response(1, &stored(2, 1), NOW), NextAction::Continue);
    assert_eq!(window.take_next_batch(NOW).ok().map(|batch| batch.messages.len()), Some(BATCH_MESSAGES_MAX));
}

#[test]
fn a_new_producer_sends_no_message_that_was_sealed_for_the_lost_one() {
    let mut window = answered_after(Duration::ZERO);
    let mut sealed = push_one(&mut window, Some(0));
    let mut part = push_one(&mut window, None);
    send_all(&mut window, 1..=1);
    assert_eq!(window.apply_response(1, &refused(2, 2, ErrorCode::UnknownProducer, 0), NOW), NextAction::Reopen);

    let error = Error::new(ErrorCode::EpochStale, "seal it again");
    window.renumber_for_new_producer();
    window.refuse_sealed(&error);
    assert_eq!(sealed.try_recv().expect("an answer").err(), Some(error));
    assert_eq!((window.first_number(), window.end_number()), (1, 2));

    send_all(&mut window, 2..=2);
    assert_eq!(window.apply_response(2, &stored(1, 1), NOW), NextAction::Continue);
    assert_eq!(part.try_recv().expect("an answer").map(|ack| ack.sequence), Ok(Sequence(1)));
}

/// A refused seal uses up a number, and the message has its answer with the next one.
#[test]
fn a_message_that_is_sealed_anew_counts_once() {
    let mut window = window(1);
    send_all(&mut window, 0..=0);
    assert_eq!(window.apply_response(0, &refused(1, 1, ErrorCode::EpochStale, 0), NOW), NextAction::Continue);
    push(&mut window, 1);
    send_all(&mut window, 1..=1);
    assert_eq!(window.apply_response(1, &stored(2, 1), NOW), NextAction::Continue);
    assert_eq!((window.first_number(), window.answered_count()), (3, 1));
}

#[test]
fn a_second_request_to_a_far_node_leaves_at_once() {
    for (round_trip, leaves) in [(SLOW_ROUND_TRIP / 2, false), (SLOW_ROUND_TRIP, true)] {
        let mut window = answered_after(round_trip);
        push(&mut window, 1);
        send_all(&mut window, 1..=1);
        push(&mut window, 1);
        assert_eq!(window.take_next_batch(NOW).is_ok(), leaves, "{round_trip:?}");
    }
}

const STEP: Duration = Duration::from_micros(100);

/// A window into which a message arrives each `gap` steps, until it waits for more, if it does; answers take six
/// steps. Also returns the time at the end, and the number of messages in each of the last requests.
fn stream(gap: u32) -> (Window, Duration, Vec<usize>) {
    let (mut window, mut now, mut carried) = (answered_after(SLOW_ROUND_TRIP / 2), NOW, Vec::new());
    let mut on_its_way: Option<(u32, u64, u32)> = None;
    for step in 0..600 {
        now += STEP;
        if step % gap == 0 {
            push(&mut window, 1);
        }
        if let Some((_, first, count)) = on_its_way.take_if(|(left, ..)| *left == step) {
            assert_eq!(window.apply_response(1, &stored(first, count), now), NextAction::Continue);
        }
        if let Ok(batch) = window.take_next_batch(now) {
            window.note_sent(1, batch.first, batch.messages.len(), now);
            on_its_way = Some((step + 6, batch.first, batch.messages.len() as u32));
            carried.push(batch.messages.len());
        }
        if step > 500 && window.lingers_until().is_some() {
            break;
        }
    }
    (window, now, carried.split_off(carried.len() - 10))
}

/// The messages of a millisecond leave together, unless they are few or no more follow.
#[test]
fn requests_of_a_stream_are_a_millisecond_apart() {
    assert_eq!(stream(2).2, [5; 10]);
    let (few, _, carried) = stream(4);
    assert!(few.lingers_until().is_none(), "{carried:?}");
    assert!(carried.iter().all(|carried| *carried <= 2), "{carried:?}");
    let (mut window, now, _) = stream(2);
    let until = window.lingers_until().expect("it waits");
    assert!(now < until && until <= now + STEADY_INTERVAL);
    assert!(window.take_next_batch(now).is_err() && window.take_next_batch(until).is_ok());
    let (mut window, now, _) = stream(2);
    window.stop_lingering();
    assert!(window.take_next_batch(now).is_ok());
}

/// A caller with a fixed number of messages in flight, who sends one for each answer, never waits for the clock.
#[test]
fn a_fixed_number_on_the_way_is_no_stream() {
    for (fixed, first) in (1..=20).flat_map(|fixed| (1..=fixed).map(move |first| (fixed, first))) {
        let mut window = answered_after(SLOW_ROUND_TRIP / 2);
        push(&mut window, first);
        let (mut sent, mut next) = (VecDeque::new(), 2);
        for tag in 1..=30 {
            while let Ok(batch) = window.take_next_batch(NOW) {
                let (number, count) = (batch.first, batch.messages.len());
                window.note_sent(next, number, count, NOW);
                sent.push_back((next, number, count));
                next += 1;
            }
            if tag == 1 {
                push(&mut window, fixed - first);
                continue;
            }
            let (tag, number, count) =
                sent.pop_front().unwrap_or_else(|| panic!("{fixed}, {first} at first: nothing sent"));
            assert_eq!(window.apply_response(tag, &stored(number, count as u32), NOW), NextAction::Continue);
            push(&mut window, count);
        }
    }
}

const FULL: u32 = BATCH_MESSAGES_MAX as u32;

/// P3: the second request entered the log before the first, and the first was stored after that.
#[test]
fn an_overtaken_request_is_no_loss() {
    let mut window = window(2 * BATCH_MESSAGES_MAX + 300);
    send_all(&mut window, 1..=1);
    assert_eq!(window.apply_response(1, &stored(1, FULL), NOW), NextAction::Continue);
    send_all(&mut window, 2..=3);
    let second = u64::from(FULL) + 1;
    assert_eq!(window.apply_response(2, &stored(second, FULL), NOW), NextAction::Continue);
    let overtook = refused(second + u64::from(FULL), FULL, ErrorCode::OutOfOrder, second);
    assert!(matches!(window.apply_response(3, &overtook, NOW), NextAction::Resend(_)));
    assert_eq!(window.take_next_batch(NOW).ok().map(|batch| batch.first), Some(second + u64::from(FULL)));
}

/// P3: the same for the request that opens the producer.
#[test]
fn an_overtaken_opening_is_sent_again() {
    let mut window = window(2 * BATCH_MESSAGES_MAX);
    send_all(&mut window, 1..=2);
    let overtook = refused(u64::from(FULL) + 1, FULL, ErrorCode::UnknownProducer, 0);
    assert!(matches!(window.apply_response(2, &overtook, NOW), NextAction::Resend(_)));
    assert_eq!(window.take_next_batch(NOW).ok().map(|batch| batch.first), Some(1));
}

/// P1: messages that were answered before a request was sent must exist when the request is decided.
#[test]
fn a_loss_of_what_was_answered_is_said() {
    let mut window = window(2 * BATCH_MESSAGES_MAX);
    send_all(&mut window, 1..=1);
    assert_eq!(window.apply_response(1, &stored(1, FULL), NOW), NextAction::Continue);
    send_all(&mut window, 2..=2);
    let lost = refused(u64::from(FULL) + 1, FULL, ErrorCode::OutOfOrder, 7);
    assert!(matches!(window.apply_response(2, &lost, NOW), NextAction::Fatal(_)));
}

#[test]
fn on_a_long_path_a_message_waits_for_no_answer() {
    let round_trip = Duration::from_millis(230);
    let mut window = answered_after(round_trip);
    let mut now = NOW + round_trip;
    for tag in 1..=11 {
        now += Duration::from_millis(20);
        push(&mut window, 1);
        let Ok(batch) = window.take_next_batch(now) else { panic!("message {tag} waits") };
        window.note_sent(tag, batch.first, 1, now);
    }

    push(&mut window, 5);
    assert!(window.take_next_batch(now).is_err(), "a burst shares a request");
    let until = window.paced_until().expect("the path is long");
    assert!(until < now + round_trip / 10);
    assert_eq!(window.take_next_batch(until).ok().map(|batch| batch.messages.len()), Some(5));
}

#[test]
fn a_request_ends_where_the_time_to_live_changes_and_leaves_at_once() {
    let mut window = window(5);
    for (slot, ttl_ms) in window.slots.iter_mut().zip([0, 0, 7, 9, 0]) {
        slot.push.ttl_ms = ttl_ms;
    }

    let mut requests = Vec::new();
    while let Ok(batch) = window.take_next_batch(NOW) {
        window.note_sent(batch.first, batch.first, batch.messages.len(), NOW);
        requests.push((batch.messages.len(), batch.ttl_ms));
    }

    // Later messages can still join the last one.
    assert_eq!(requests, [(2, 0), (1, 7), (1, 9)]);
}

#[test]
fn a_request_behind_a_refused_one_is_in_doubt_only_if_that_one_is() {
    for (is_first_in_doubt, expected) in [(false, Outcome::None), (true, Outcome::Unknown)] {
        let mut window = Window::new(1);
        let mut answers = [push_one(&mut window, None), push_one(&mut window, None)];
        if is_first_in_doubt {
            window.note_sent(0, 1, 1, NOW);
            window.handle_connection_loss();
        }
        window.note_sent(1, 1, 1, NOW);
        window.note_sent(2, 2, 1, NOW);

        let failure = Failure { code: "ROOM_CLOSED".into(), outcome: "none".into(), ..Failure::default() };
        let response = PublishResponse { failure: Some(failure), ..PublishResponse::default() };
        let NextAction::Fatal(error) = window.apply_response(1, &response, NOW) else { panic!("not fatal") };
        window.fail_all(&error);

        for answer in &mut answers {
            assert_eq!(answer.try_recv().expect("an answer").unwrap_err().outcome, expected);
        }
    }
}

#[test]
fn a_request_has_each_record_once_and_ends_before_one_that_does_not_fit() {
    let mut window = Window::new(1);
    for _ in 0..5 {
        let record = bytes::Bytes::from(b"record".to_vec());
        for position in 0..60 {
            let message = OutgoingMessage { body: record.clone(), run_position: Some(position), ..Default::default() };
            drop(push_message(&mut window, message, None));
        }
    }

    let Ok(batch) = window.take_next_batch(NOW) else { panic!("nothing to send") };

    let with_body: Vec<_> = (0..batch.messages.len()).filter(|at| !batch.messages[*at].body.is_empty()).collect();
    assert_eq!((batch.messages.len(), with_body), (240, vec![0, 60, 120, 180]));
}
