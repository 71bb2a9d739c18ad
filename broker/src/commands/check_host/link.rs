//! Measures the link to another host with UDP datagrams: round trip, loss, and the difference between the clocks.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use unibus_proto::limits::CLOCK_SKEW_MAX;

use super::{Found, Verdict, ms, of_time};
use crate::env::listen;

/// Datagrams to each peer: enough to tell 1 % loss from 3 %.
const PINGS: u32 = 1_000;
/// QUIC needs datagrams of this size to pass (RFC 9000, section 14).
const PING_BYTES: usize = 1_200;
/// Keeps the measurement below 2 Mbit/s, so that it causes no loss itself.
const PING_PAUSE: Duration = Duration::from_millis(5);
/// Time limit for the first and the last answer; long enough that a slow link is not reported as a lossy one.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a receiver without answers checks whether the sender is done.
const POLL: Duration = Duration::from_millis(100);

/// The supported 300 ms, and 5 % for the hosts' own delays.
const TRIP_GOOD: Duration = Duration::from_millis(315);
/// 10 % above the supported round trip, which noise does not explain.
const TRIP_BAD: Duration = Duration::from_millis(330);
/// The supported 1 % in each direction loses 20 of [`PINGS`], with a standard deviation of 4.4; this is three above.
const LOST_GOOD: u32 = 33;
/// A supported link exceeds this in fewer than 1 of 10,000 checks, and a link with 3 % loss in 99 of 100.
const LOST_BAD: u32 = 40;

/// Beginnings of a datagram and of its answer, which is never longer: a forged sender gains nothing.
const QUESTION: &[u8; 16] = b"unibus-check-q/1";
const ANSWER: &[u8; 16] = b"unibus-check-a/1";
/// Place of the answering host's clock, in milliseconds since the Unix epoch.
const CLOCK: Range<usize> = 17..25;
/// Place of the time of sending, in microseconds since the measurement began. The answer repeats it.
const SENT: Range<usize> = 25..33;

/// The answer to one datagram.
#[derive(Clone, Copy)]
struct Sample {
    trip: Duration,
    /// The peer's clock minus this host's, in milliseconds.
    ahead_ms: i64,
}

/// Measures and judges the link to a host that runs [`answer`].
pub(super) fn check(name: &str, peer: SocketAddr) -> Vec<Found> {
    let udp = |verdict, found: String| {
        Found::new("udp", verdict, format!("{name}: {found}"), format!("answers to datagrams of {PING_BYTES} bytes"))
    };
    let mut samples = match measure(peer) {
        Ok(samples) => samples,
        Err(error) => return vec![udp(Verdict::Bad, error.to_string())],
    };
    samples.sort_by_key(|sample| sample.trip);
    let Some(quickest) = samples.first() else {
        let remedy = "run `unibus-node check-host --listen` on that host, and open the port in the firewalls";
        return vec![udp(Verdict::Bad, format!("no answer on UDP {}; {remedy}", peer.port()))];
    };
    vec![
        udp(Verdict::Good, format!("{} of {PINGS} answered", samples.len())),
        latency(name, samples[samples.len() / 2].trip),
        loss(name, PINGS - samples.len() as u32),
        clocks(name, quickest.ahead_ms),
    ]
}

fn latency(name: &str, median: Duration) -> Found {
    let verdict = of_time(median, TRIP_GOOD, TRIP_BAD);
    let advice = match verdict {
        Verdict::Good => "",
        Verdict::Warning => ", which is at the limit",
        Verdict::Bad => ", which is too far: choose hosts that are closer to each other",
    };
    Found::new("latency", verdict, format!("{name}: round trip of {} ms{advice}", ms(median)), "up to about 300 ms")
}

fn loss(name: &str, lost: u32) -> Found {
    let (verdict, advice) = match lost {
        lost if lost > LOST_BAD => {
            (Verdict::Bad, ", which is too many: ask the network provider, or choose another host")
        }
        lost if lost > LOST_GOOD => (Verdict::Warning, ", which is at the limit: measure again"),
        _ => (Verdict::Good, ""),
    };
    // An answer has crossed the link twice.
    let percent = 100.0 * (1.0 - (1.0 - f64::from(lost) / f64::from(PINGS)).sqrt());
    let found = format!("{name}: {percent:.1} % of packets lost per direction{advice}");
    Found::new("loss", verdict, found, "up to about 1 %")
}

fn clocks(name: &str, ahead_ms: i64) -> Found {
    let apart = Duration::from_millis(ahead_ms.unsigned_abs());
    let word = if ahead_ms < 0 { "behind" } else { "ahead" };
    Found::new(
        "clocks",
        of_time(apart, CLOCK_SKEW_MAX / 2, CLOCK_SKEW_MAX),
        format!("{name} is {} ms {word}", apart.as_millis()),
        format!("at most {} ms apart", CLOCK_SKEW_MAX.as_millis() / 2),
    )
}

/// Sends datagrams without waiting for their answers, so that a far host takes no longer than a near one.
fn measure(peer: SocketAddr) -> io::Result<Vec<Sample>> {
    let any: SocketAddr = if peer.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(any)?;
    socket.connect(peer)?;
    socket.set_read_timeout(Some(POLL))?;
    let begun = Instant::now();
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let sender = scope.spawn(|| send(&socket, begun, &is_over));
        let samples = receive(&socket, begun, || !sender.is_finished());
        is_over.store(true, Ordering::Relaxed);
        sender.join().expect("sending does not panic").and(samples)
    })
}

fn send(socket: &UdpSocket, begun: Instant, is_over: &AtomicBool) -> io::Result<()> {
    let mut question = [0; PING_BYTES];
    question[..QUESTION.len()].copy_from_slice(QUESTION);
    for _ in (0..PINGS).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        question[SENT].copy_from_slice(&(begun.elapsed().as_micros() as u64).to_be_bytes());
        match socket.send(&question) {
            Err(error) if !is_silence(&error) => return Err(error),
            _ => thread::sleep(PING_PAUSE),
        }
    }
    Ok(())
}

fn receive(socket: &UdpSocket, begun: Instant, is_sending: impl Fn() -> bool) -> io::Result<Vec<Sample>> {
    // By the time of sending, so that a duplicate counts once.
    let mut samples = BTreeMap::new();
    let mut buffer = [0; PING_BYTES];
    let mut deadline = begun + PING_TIMEOUT;
    while samples.len() < PINGS as usize && Instant::now() < deadline {
        match socket.recv(&mut buffer) {
            Ok(PING_BYTES) if buffer.starts_with(ANSWER) => {
                let sent = Duration::from_micros(u64::from_be_bytes(buffer[SENT].try_into().expect("eight bytes")));
                let peer_ms = i64::from_be_bytes(buffer[CLOCK].try_into().expect("eight bytes"));
                let trip = begun.elapsed().saturating_sub(sent);
                let ahead_ms = peer_ms.saturating_sub(now_ms() - trip.as_millis() as i64 / 2);
                samples.entry(sent).or_insert(Sample { trip, ahead_ms });
            }
            Err(error) if !is_silence(&error) => return Err(error),
            _ => {}
        }
        if is_sending() && !samples.is_empty() {
            deadline = Instant::now() + PING_TIMEOUT;
        }
    }
    Ok(samples.into_values().collect())
}

/// True if an error only says that no answer came, or that nothing listens there.
fn is_silence(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// Answers datagrams until the process is ended.
pub(super) fn answer(address: SocketAddr) -> Result<(), String> {
    let failed = |error: io::Error| format!("--listen {address}: {error}; {}", listen::remedy(&error));
    let socket = listen::udp(address).map_err(failed)?;
    socket.set_nonblocking(false).map_err(failed)?;
    let local = socket.local_addr().map_err(failed)?;
    println!(
        "listening on {local} until Ctrl-C; on the other host, run: unibus-node check-host --peer HOST:{}",
        local.port()
    );
    let mut buffer = [0; PING_BYTES + 1];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut buffer) else { continue };
        if length == PING_BYTES && buffer.starts_with(QUESTION) {
            buffer[..16].copy_from_slice(ANSWER);
            buffer[CLOCK].copy_from_slice(&now_ms().to_be_bytes());
            // An answer that cannot be sent is one that the other host counts as lost.
            socket.send_to(&buffer[..PING_BYTES], from).ok();
        }
    }
}

fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The probability that a link with this loss per direction is called bad, by the binomial distribution.
    fn refusal_rate(per_direction: f64) -> f64 {
        let answered = (1.0 - per_direction).powi(2);
        let mut exactly = answered.powf(PINGS.into());
        let mut passes = 0.0;
        for lost in (0..PINGS).take_while(|lost| loss("n2", *lost).verdict != Verdict::Bad) {
            passes += exactly;
            exactly *= f64::from(PINGS - lost) / f64::from(lost + 1) * (1.0 - answered) / answered;
        }
        1.0 - passes
    }

    #[test]
    fn supported_links_pass_despite_noise_and_worse_ones_fail() {
        assert!(refusal_rate(0.01) < 1e-4);
        assert!(refusal_rate(0.03) > 0.99);
        let verdicts = [305, 320, 350].map(|ms| latency("n2", Duration::from_millis(ms)).verdict);
        assert_eq!(verdicts, [Verdict::Good, Verdict::Warning, Verdict::Bad]);
    }
}
