//! Benchmark of sealing and opening through the SDK, beside vodozemac alone, on one core and on two; no node takes
//! part.
//!
//! `cargo test --release --workspace --locked --lib figures -- --ignored --nocapture`
#![allow(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use std::hint::black_box;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use bytes::Bytes;
use unibus_proto::v1::SealedBody;
use vodozemac::megolm::{GroupSession, InboundGroupSession, MegolmMessage, SessionConfig};

use super::{ROOM, Scene, opening, seal_single};
use crate::e2e::messages::inbound::{InboundSession, ReportedMessage};

const BATCHES: u32 = 300;
const BATCH: u32 = 64;
const ROUNDS: usize = 5;

/// Times per message, one for each batch.
#[derive(Default)]
struct Times(Vec<Duration>);

impl Times {
    fn measure<T>(&mut self, messages: u32, work: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let made = work();
        self.0.push(begun.elapsed() / messages);
        made
    }
}

/// The median, and the time below which the fastest tenth stays: the core when no neighbour of the machine slows it
/// down.
impl fmt::Display for Times {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        write!(to, "{:?} ({:?})", sorted[sorted.len() / 2], sorted[sorted.len() / 10])
    }
}

/// A sender and a reader that use vodozemac alone.
struct Alone {
    ours: GroupSession,
    theirs: InboundGroupSession,
    seals: Times,
    opens: Times,
}

impl Alone {
    fn new() -> Self {
        let ours = GroupSession::new(SessionConfig::version_1());
        let theirs = InboundGroupSession::new(&ours.session_key(), SessionConfig::version_1());
        Self { ours, theirs, seals: Times::default(), opens: Times::default() }
    }

    fn batch(&mut self, body: &[u8]) {
        let Self { ours, theirs, seals, opens } = self;
        let seal = || (0..BATCH).map(|_| ours.encrypt(body).to_bytes()).collect::<Vec<_>>();
        let sealed = seals.measure(BATCH, seal);
        opens.measure(BATCH, || {
            for sealed in &sealed {
                let message = MegolmMessage::from_bytes(sealed).expect("a message");
                black_box(theirs.decrypt(&message)).expect("readable");
            }
        });
    }
}

#[test]
#[ignore = "a benchmark: run it alone, on a quiet machine"]
fn figures() {
    let body = Bytes::from(vec![b'x'; 1_024]);
    let mut scene = Scene::new();
    let (author, roster) = (scene.author(), scene.roster());
    println!("1 KiB, time for each message, median (fastest tenth) of batches of {BATCH}; opened ahead, all at once:");
    println!("vodozemac seals | the SDK seals | vodozemac opens | the SDK opens | ahead on 1 core | on 2");
    for _ in 0..ROUNDS {
        let mut opening = opening(scene.alice(), &scene.sealing.key()).expect("her own");
        let (mut alone, mut seals, mut opens) = (Alone::new(), Times::default(), Times::default());
        let mut all = Vec::new();
        for batch in 0..BATCHES {
            alone.batch(&body);
            let seal = || (0..BATCH).map(|_| seal_single(&mut scene.sealing, &author, body.clone())).collect();
            let sealed: Vec<_> = seals.measure(BATCH, seal);
            opens.measure(BATCH, || {
                for (sequence, sealed) in (5 + u64::from(batch * BATCH)..).zip(&sealed) {
                    let (user, device) = (&*author.user, &author.device_id[..]);
                    let shown = ReportedMessage {
                        room: ROOM,
                        sequence,
                        ephemeral_now_ms: None,
                        user,
                        device,
                        headers: &[],
                        record: None,
                        read_from: 0,
                    };
                    black_box(opening.open(&shown, sealed, &roster)).expect("readable");
                }
            });
            all.extend(sealed);
        }
        let [one, two] = [1, 2].map(|cores| ahead(&opening, &all, cores));
        println!("{} | {seals} | {} | {opens} | {one:?} | {two:?}", alone.seals, alone.opens);
    }
}

/// Opens all messages at once, with `cores` helpers.
fn ahead(opening: &InboundSession, all: &[SealedBody], cores: usize) -> Duration {
    let begun = Instant::now();
    thread::scope(|scope| {
        for part in all.chunks(all.len().div_ceil(cores)) {
            let mut helper = opening.copy_for_thread();
            scope.spawn(move || part.iter().for_each(|one| drop(black_box(helper.open(&one.ciphertext)))));
        }
    });
    begun.elapsed() / (BATCHES * BATCH)
}
