//! Measures the link to another host with UDP datagrams: round trip, loss, and the difference between the clocks.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use unibus_proto::limits::CLOCK_SKEW_MAX;

use super::{CheckResult, Verdict, format_ms, verdict_for_duration};
use crate::env::listen;

/// Number of test datagrams sent to each peer: enough to tell 1 % loss from 3 %.
const PING_COUNT: u32 = 1_000;
/// Size of a test datagram. QUIC needs datagrams of this size to pass (RFC 9000, section 14).
const PING_BYTES: usize = 1_200;
/// Pause between test datagrams. It keeps the test below 2 Mbit/s, so that the test itself causes no loss.
const PING_PAUSE: Duration = Duration::from_millis(5);
/// Time to wait for the first reply, and for further replies after the last datagram. It is long enough that a slow
/// link is not reported as a lossy one.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Read timeout of the socket, after which the receiver checks whether the sender has finished.
const READ_TIMEOUT: Duration = Duration::from_millis(100);

/// A median round trip above this causes a warning: the supported 300 ms, plus 5 % for delays in the hosts.
const ROUND_TRIP_WARN_ABOVE: Duration = Duration::from_millis(315);
/// A median round trip above this fails the check. It is 10 % above the supported 300 ms, which is more than noise
/// explains.
const ROUND_TRIP_FAIL_ABOVE: Duration = Duration::from_millis(330);
/// The check warns if more test datagrams than this are lost. A link with the supported loss of 1 % in each direction
/// loses 20 of [`PING_COUNT`] on average, and this limit is three standard deviations (4.4 each) above that.
const LOST_PINGS_WARN_ABOVE: u32 = 33;
/// The check fails if more test datagrams than this are lost. A supported link exceeds the limit in fewer than 1 of
/// 10,000 checks, and a link with 3 % loss exceeds it in 99 of 100.
const LOST_PINGS_FAIL_ABOVE: u32 = 40;

/// Prefix of a test datagram. The reply is never longer than the request, so a forged sender address gains no
/// amplification.
const PING_PREFIX: &[u8; 16] = b"unibus-check-q/1";
const REPLY_PREFIX: &[u8; 16] = b"unibus-check-a/1";
/// Position in a reply of the replying host's clock, in milliseconds since the Unix epoch.
const PEER_CLOCK_FIELD: Range<usize> = 17..25;
/// Position in a datagram of its send time, in microseconds since the measurement began. The reply repeats that time.
const SEND_TIME_FIELD: Range<usize> = 25..33;

/// The measurements from the reply to one test datagram.
#[derive(Clone, Copy)]
struct PingSample {
    round_trip: Duration,
    /// The peer's clock minus this host's, in milliseconds.
    peer_clock_ahead_ms: i64,
}

/// Checks the link to a host that runs `check-host --listen`, and returns the results for UDP, latency, loss and
/// clocks.
pub(super) fn check_link(name: &str, peer: SocketAddr) -> Vec<CheckResult> {
    let udp = |verdict, found: String| {
        CheckResult::new(
            "udp",
            verdict,
            format!("{name}: {found}"),
            format!("answers to datagrams of {PING_BYTES} bytes"),
        )
    };
    let mut samples = match measure_link(peer) {
        Ok(samples) => samples,
        Err(error) => return vec![udp(Verdict::Bad, error.to_string())],
    };
    samples.sort_by_key(|sample| sample.round_trip);
    let Some(quickest) = samples.first() else {
        let remedy = "run `unibus-node check-host --listen` on that host, and open the port in the firewalls";
        return vec![udp(Verdict::Bad, format!("no answer on UDP {}; {remedy}", peer.port()))];
    };
    vec![
        udp(Verdict::Good, format!("{} of {PING_COUNT} answered", samples.len())),
        check_latency(name, samples[samples.len() / 2].round_trip),
        check_loss(name, PING_COUNT - samples.len() as u32),
        check_clock_skew(name, quickest.peer_clock_ahead_ms),
    ]
}

fn check_latency(name: &str, median: Duration) -> CheckResult {
    let verdict = verdict_for_duration(median, ROUND_TRIP_WARN_ABOVE, ROUND_TRIP_FAIL_ABOVE);
    let advice = match verdict {
        Verdict::Good => "",
        Verdict::Warning => ", which is at the limit",
        Verdict::Bad => ", which is too far: choose hosts that are closer to each other",
    };
    CheckResult::new(
        "latency",
        verdict,
        format!("{name}: round trip of {} ms{advice}", format_ms(median)),
        "up to about 300 ms",
    )
}

fn check_loss(name: &str, lost: u32) -> CheckResult {
    let (verdict, advice) = match lost {
        lost if lost > LOST_PINGS_FAIL_ABOVE => {
            (Verdict::Bad, ", which is too many: ask the network provider, or choose another host")
        }
        lost if lost > LOST_PINGS_WARN_ABOVE => (Verdict::Warning, ", which is at the limit: measure again"),
        _ => (Verdict::Good, ""),
    };
    // An answer has crossed the link twice.
    let percent = 100.0 * (1.0 - (1.0 - f64::from(lost) / f64::from(PING_COUNT)).sqrt());
    let found = format!("{name}: {percent:.1} % of packets lost per direction{advice}");
    CheckResult::new("loss", verdict, found, "up to about 1 %")
}

fn check_clock_skew(name: &str, peer_clock_ahead_ms: i64) -> CheckResult {
    let apart = Duration::from_millis(peer_clock_ahead_ms.unsigned_abs());
    let word = if peer_clock_ahead_ms < 0 { "behind" } else { "ahead" };
    CheckResult::new(
        "clocks",
        verdict_for_duration(apart, CLOCK_SKEW_MAX / 2, CLOCK_SKEW_MAX),
        format!("{name} is {} ms {word}", apart.as_millis()),
        format!("at most {} ms apart", CLOCK_SKEW_MAX.as_millis() / 2),
    )
}

/// Sends the test datagrams to `peer`, and returns one sample per reply. It sends without waiting for replies, so a
/// distant host takes no longer than a near one.
fn measure_link(peer: SocketAddr) -> io::Result<Vec<PingSample>> {
    let any: SocketAddr = if peer.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(any)?;
    socket.connect(peer)?;
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    let begun = Instant::now();
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let sender = scope.spawn(|| send_pings(&socket, begun, &is_over));
        let samples = receive_replies(&socket, begun, || !sender.is_finished());
        is_over.store(true, Ordering::Relaxed);
        sender.join().expect("sending does not panic").and(samples)
    })
}

fn send_pings(socket: &UdpSocket, begun: Instant, is_over: &AtomicBool) -> io::Result<()> {
    let mut question = [0; PING_BYTES];
    question[..PING_PREFIX.len()].copy_from_slice(PING_PREFIX);
    for _ in (0..PING_COUNT).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        question[SEND_TIME_FIELD].copy_from_slice(&(begun.elapsed().as_micros() as u64).to_be_bytes());
        match socket.send(&question) {
            Err(error) if !is_unanswered(&error) => return Err(error),
            _ => thread::sleep(PING_PAUSE),
        }
    }
    Ok(())
}

fn receive_replies(socket: &UdpSocket, begun: Instant, is_sending: impl Fn() -> bool) -> io::Result<Vec<PingSample>> {
    // By the time of sending, so that a duplicate counts once.
    let mut samples = BTreeMap::new();
    let mut buffer = [0; PING_BYTES];
    let mut deadline = begun + PING_TIMEOUT;
    while samples.len() < PING_COUNT as usize && Instant::now() < deadline {
        match socket.recv(&mut buffer) {
            Ok(PING_BYTES) if buffer.starts_with(REPLY_PREFIX) => {
                let sent =
                    Duration::from_micros(u64::from_be_bytes(buffer[SEND_TIME_FIELD].try_into().expect("eight bytes")));
                let peer_ms = i64::from_be_bytes(buffer[PEER_CLOCK_FIELD].try_into().expect("eight bytes"));
                let round_trip = begun.elapsed().saturating_sub(sent);
                let peer_clock_ahead_ms = peer_ms.saturating_sub(now_ms() - round_trip.as_millis() as i64 / 2);
                samples.entry(sent).or_insert(PingSample { round_trip, peer_clock_ahead_ms });
            }
            Err(error) if !is_unanswered(&error) => return Err(error),
            _ => {}
        }
        if is_sending() && !samples.is_empty() {
            deadline = Instant::now() + PING_TIMEOUT;
        }
    }
    Ok(samples.into_values().collect())
}

/// Returns true if an error means only that no reply came, or that nothing listens on the peer's port.
fn is_unanswered(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// Replies to the test datagrams of other hosts on `address`, until the process is killed.
pub(super) fn answer_pings(address: SocketAddr) -> Result<(), String> {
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
        if length == PING_BYTES && buffer.starts_with(PING_PREFIX) {
            buffer[..16].copy_from_slice(REPLY_PREFIX);
            buffer[PEER_CLOCK_FIELD].copy_from_slice(&now_ms().to_be_bytes());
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
        let mut exactly = answered.powf(PING_COUNT.into());
        let mut passes = 0.0;
        for lost in (0..PING_COUNT).take_while(|lost| check_loss("n2", *lost).verdict != Verdict::Bad) {
            passes += exactly;
            exactly *= f64::from(PING_COUNT - lost) / f64::from(lost + 1) * (1.0 - answered) / answered;
        }
        1.0 - passes
    }

    #[test]
    fn supported_links_pass_despite_noise_and_worse_ones_fail() {
        assert!(refusal_rate(0.01) < 1e-4);
        assert!(refusal_rate(0.03) > 0.99);
        let verdicts = [305, 320, 350].map(|ms| check_latency("n2", Duration::from_millis(ms)).verdict);
        assert_eq!(verdicts, [Verdict::Good, Verdict::Warning, Verdict::Bad]);
    }
}
