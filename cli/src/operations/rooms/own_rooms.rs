//! The scratch rooms that `check` and `bench` create for themselves. They have a short retention, and `room list` omits
//! them. A single check removes its room, whereas `check --loop` keeps its own for reuse.

use unibus_client::{Client, Error};
use unibus_proto::id::DeviceId;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{RoomPolicy, RoomRetention};

const MINUTE_MS: u64 = 60_000;
/// The retention limits of the temporary room of `unibusctl check`. A check sends one message at a time, but the limits
/// leave space for parallel checks from the same device.
const CHECK_RETENTION: RoomRetention = RoomRetention { max_age_ms: MINUTE_MS, max_bytes: 0, max_messages: 32 };
/// The retention limits of the room of `unibusctl check --loop`. Messages are kept for an hour, so that the loop can
/// continue reading after an outage.
const LOOP_RETENTION: RoomRetention = RoomRetention { max_age_ms: 60 * MINUTE_MS, max_bytes: 0, max_messages: 0 };
/// The retention of the rooms of `bench`. It lets `bench replay --room` read a room again for a while.
const BENCH_RETENTION: RoomRetention = LOOP_RETENTION;

/// The kind of scratch room that `unibusctl check` uses: encrypted or plaintext, and for one check or a loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckRoom {
    /// True if the checks use an encrypted room.
    pub is_encrypted: bool,
    /// True if the room is for `check --loop`.
    pub is_loop: bool,
}

impl CheckRoom {
    /// Returns the subject of the room in which `device` runs this kind of check.
    pub fn subject(self, device: DeviceId) -> Subject {
        let sealed = if self.is_encrypted { "sealed." } else { "" };
        let repeated = if self.is_loop { "loop." } else { "" };
        format!("check.{sealed}{repeated}{device}").parse().expect("words, dots and hexadecimal digits are a subject")
    }

    /// Returns the policy with which a scratch room of this kind is created, including its retention limits.
    pub fn policy(self) -> RoomPolicy {
        let retention = Some(if self.is_loop { LOOP_RETENTION } else { CHECK_RETENTION });
        RoomPolicy { encrypt: self.is_encrypted, persist: true, retention, ..RoomPolicy::default() }
    }

    fn of(subject: &str) -> Option<Self> {
        let (rest, is_encrypted) = strip_optional_prefix(subject.strip_prefix("check.")?, "sealed.");
        let (device, is_loop) = strip_optional_prefix(rest, "loop.");
        device.parse::<DeviceId>().is_ok().then_some(Self { is_encrypted, is_loop })
    }
}

fn strip_optional_prefix<'a>(text: &'a str, word: &str) -> (&'a str, bool) {
    text.strip_prefix(word).map_or((text, false), |rest| (rest, true))
}

/// The policy of the plaintext rooms that `bench` creates.
pub fn bench_policy() -> RoomPolicy {
    RoomPolicy { persist: true, retention: Some(BENCH_RETENTION), ..RoomPolicy::default() }
}

/// Returns whether the cluster's policy forbids a plaintext room under any of `subjects`.
pub async fn must_encrypt(client: &Client, subjects: &[Subject]) -> Result<bool, Error> {
    let policy = client.policy().await?;
    Ok(subjects.iter().any(|subject| !policy.allows_plaintext(subject)))
}

/// Returns whether `subject` has the form of a room that `check` or `bench` creates for itself.
pub fn is_scratch_room(subject: &str) -> bool {
    CheckRoom::of(subject).is_some() || is_bench_room(subject)
}

/// Returns whether a subject is `bench.<time>` or `bench.<time>.<number>`; the time is in hexadecimal milliseconds.
fn is_bench_room(subject: &str) -> bool {
    let Some(rest) = subject.strip_prefix("bench.") else { return false };
    let (time, number) = rest.split_once('.').unwrap_or((rest, "0"));
    let is_time = time.len() == 11 && time.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'));
    is_time && !number.is_empty() && number.bytes().all(|c| c.is_ascii_digit())
}

/// Removes the room of a check that has ended. Errors are ignored, because the next check reuses a room that stays.
pub async fn remove(client: &Client, subject: &Subject) {
    client.remove_room(subject).await.ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn their_subjects_are_told_from_those_of_people() {
        let device = DeviceId([0xab; 16]);
        for (is_encrypted, is_loop) in [(false, false), (false, true), (true, false), (true, true)] {
            let room = CheckRoom { is_encrypted, is_loop };
            assert_eq!(CheckRoom::of(room.subject(device).as_str()), Some(room));
        }
        let device = device.to_string();
        for own in [format!("check.{device}"), "bench.19b4c0a1f2e".into(), "bench.19b4c0a1f2e.17".into()] {
            assert!(is_scratch_room(&own), "{own}");
        }
        for other in ["check.disk", "check.sealed", "bench.sealed", "bench.1", "bench.19b4c0a1f2e.in", "ops.dpkg"] {
            assert!(!is_scratch_room(other), "{other}");
        }
        assert!(!is_scratch_room(&format!("check.{device}.in")));
    }
}
