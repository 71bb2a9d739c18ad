//! Compares an existing room with the settings that the caller of `ensure_room` has named. All others are left to the
//! room's admins, so that changing them stops no program.

use unibus_proto::v1::{Room, RoomPolicy};

use crate::{Error, ErrorCode, RoomSettings};

/// The switches of a [`RoomPolicy`] that a caller has named. `None` matches any room.
#[derive(Clone, Copy, Debug, Default)]
pub struct NamedSwitches {
    /// Whether the room stores its messages.
    pub persist: Option<bool>,
    /// Whether the messages of a plaintext room are signed.
    pub sign: Option<bool>,
    /// Whether new members may read earlier messages.
    pub share_history: Option<bool>,
}

impl NamedSwitches {
    /// Returns the switches that a policy names: `persist`, and those that it turns on.
    pub(super) fn of(policy: RoomPolicy) -> Self {
        Self {
            persist: Some(policy.persist),
            sign: policy.sign.then_some(true),
            share_history: policy.share_history.then_some(true),
        }
    }
}

/// Fails with `ALREADY_EXISTS` if `room` differs in its encryption, or in a setting that the caller has named.
pub(super) fn require_named_settings(room: &Room, settings: &RoomSettings, named: NamedSwitches) -> Result<(), Error> {
    let subject = &room.subject;
    let policy = room.policy.unwrap_or_default();
    let refuse = |found: &str, expected: &str, option: Option<String>| {
        let remedy = match option {
            Some(option) => {
                format!("omit that setting, or have an admin of the room run: unibusctl room update {subject} {option}")
            }
            None => "that never changes, so ask for the room as it is, or use another subject".into(),
        };
        let message = format!(
            "ensure room {subject}: the room exists with a different policy: found {found}, expected {expected}; {remedy}"
        );
        Err(Error::new(ErrorCode::AlreadyExists, message))
    };

    // Each switch has the words for off and on, and the options of `room update` that set it so, if it can change.
    let switches = [
        (policy.encrypt, Some(settings.policy.encrypt), ["a plaintext room", "an encrypted room"], None),
        (policy.persist, named.persist, ["an ephemeral room", "a stored room"], None),
        (policy.sign, named.sign, ["an unsigned room", "a signed room"], None),
        (
            policy.share_history,
            named.share_history,
            ["a room that hides its history", "a room that shares its history"],
            Some(["--share-history false", "--share-history true"]),
        ),
        (
            room.until_acked,
            settings.until_acked,
            ["a room that is no work queue", "a room that is a work queue"],
            Some(["--retain all", "--retain work"]),
        ),
        (
            room.keyrings,
            settings.keyrings,
            ["a room without keyrings", "a room with keyrings"],
            Some(["--forward-secret", "--keyrings"]),
        ),
        (
            room.guests,
            settings.guests,
            ["a room without guests", "a room that takes guests"],
            Some(["--guests false", "--guests true"]),
        ),
    ];
    for (found, wanted, words, options) in switches {
        if wanted == Some(!found) {
            let wanted = usize::from(!found);
            return refuse(words[usize::from(found)], words[wanted], options.map(|options| options[wanted].into()));
        }
    }

    let found = policy.retention.unwrap_or_default();
    let wanted = settings.policy.retention.unwrap_or_default();
    let limits = [
        (found.max_age_ms, wanted.max_age_ms, "ms", format!("--retain-age {}ms", wanted.max_age_ms)),
        (found.max_bytes, wanted.max_bytes, "bytes", format!("--retain-bytes {}", wanted.max_bytes)),
        (found.max_messages, wanted.max_messages, "messages", format!("--retain-messages {}", wanted.max_messages)),
    ];
    for (found, wanted, unit, option) in limits {
        if wanted != 0 && wanted != found {
            let found = if found == 0 { "no such limit".into() } else { format!("a limit of {found} {unit}") };
            return refuse(&found, &format!("a limit of {wanted} {unit}"), Some(option));
        }
    }

    match settings.id_window_ms() {
        Some(wanted) if wanted != room.id_window_ms => {
            let words = |ms| format!("an id window of {ms} ms");
            refuse(&words(room.id_window_ms), &words(wanted), Some(format!("--id-window {wanted}ms")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::v1::RoomRetention;

    use super::*;

    const POLICY: RoomPolicy =
        RoomPolicy { encrypt: true, persist: true, sign: false, share_history: false, retention: None };

    fn keeping(max_age_ms: u64, max_messages: u64) -> RoomPolicy {
        RoomPolicy { retention: Some(RoomRetention { max_age_ms, max_bytes: 0, max_messages }), ..POLICY }
    }

    fn compare(wanted: RoomPolicy, named: NamedSwitches) -> Result<(), String> {
        let policy = Some(RoomPolicy { share_history: true, ..keeping(1_000, 50) });
        let room = Room { subject: "jobs".into(), policy, until_acked: true, ..Room::default() };
        require_named_settings(&room, &RoomSettings::new(wanted), named).map_err(|error| error.message)
    }

    #[test]
    fn settings_that_the_caller_has_not_named_match_any_room() {
        for policy in [POLICY, keeping(1_000, 0), keeping(0, 50), keeping(0, 0)] {
            assert_eq!(compare(policy, NamedSwitches::of(policy)), Ok(()));
        }
    }

    #[test]
    fn an_id_window_must_match_only_if_it_is_named() {
        let room = Room { subject: "jobs".into(), policy: Some(POLICY), id_window_ms: 600_000, ..Room::default() };
        let compare = |settings| require_named_settings(&room, &settings, NamedSwitches::default());
        let naming = |seconds| RoomSettings::new(POLICY).id_window(std::time::Duration::from_secs(seconds));
        assert_eq!([compare(RoomSettings::new(POLICY)), compare(naming(600))], [Ok(()), Ok(())]);
        let other = compare(naming(120)).unwrap_err().message;
        assert!(other.ends_with("room update jobs --id-window 120000ms"), "{other}");
    }

    #[test]
    fn encryption_and_named_settings_must_match() {
        let nothing = NamedSwitches::default();
        let plaintext = compare(RoomPolicy { encrypt: false, ..POLICY }, nothing).unwrap_err();
        assert!(plaintext.contains("found an encrypted room, expected a plaintext room"), "{plaintext}");
        let hidden = compare(POLICY, NamedSwitches { share_history: Some(false), ..nothing }).unwrap_err();
        assert!(hidden.ends_with("room update jobs --share-history false"), "{hidden}");
        let limited = compare(keeping(1_000, 60), nothing).unwrap_err();
        assert!(limited.contains("found a limit of 50 messages, expected a limit of 60 messages"), "{limited}");
    }
}
