//! The warnings of `unibusctl` and the SDKs, and the one table of their codes.
//!
//! A released code keeps its name and its meaning. Each code needs a case in `cli/tests/warnings/cases.sh` or, if only
//! the SDKs raise it, a test of an SDK.

use std::fmt;

/// The topic of a warning, which decides who raises it and whether `--strict` refuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// The input is valid, but probably not what its author meant. Such a warning is raised before anything changes,
    /// so that `--strict` can refuse the input.
    Input,
    /// An operation has had a consequence, or has met a condition, that needs attention.
    Operation,
    /// A program uses its SDK in a way that can lose or repeat work. `unibusctl` never raises such a warning.
    Program,
}

macro_rules! warnings {
    ($($topic:ident { $($(#[doc = $doc:literal])* $name:ident = $text:literal;)* })*) => {
        /// The stable code of a [`Warning`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum WarningCode { $($($(#[doc = $doc])* $name,)*)* }

        impl WarningCode {
            /// All codes.
            pub const ALL: &'static [Self] = &[$($(Self::$name,)*)*];

            /// The name in UPPER_SNAKE, which all front ends and SDKs use.
            pub fn as_str(self) -> &'static str {
                match self { $($(Self::$name => $text,)*)* }
            }

            /// The meaning of the code, in a sentence or two.
            pub fn meaning(self) -> &'static str {
                match self { $($(Self::$name => concat!($($doc),*).trim_ascii(),)*)* }
            }

            /// The topic of the warnings with this code.
            pub fn topic(self) -> Topic {
                match self { $($(Self::$name => Topic::$topic,)*)* }
            }
        }
    };
}

warnings! {
    Input {
        /// Standard input is redirected, and the command ignores it or a part of it.
        StdinIgnored = "STDIN_IGNORED";
        /// A value or message of one line ends with a newline, or it begins with a byte-order mark.
        UntrimmedValue = "UNTRIMMED_VALUE";
        /// A value or message is UTF-16, and is not converted.
        Utf16Value = "UTF16_VALUE";
        /// The name of a key looks like `NAME=VALUE`. Names are never encrypted.
        AssignmentAsKey = "ASSIGNMENT_AS_KEY";
        /// A field of a user in the file of `apply` does not matter, as in the export of another cluster.
        SettingIgnored = "SETTING_IGNORED";
        /// When the clocks change, a cron expression fires at other times than in Debian's cron.
        CronAmbiguous = "CRON_AMBIGUOUS";
        /// A local time occurs twice or never, because the clocks change.
        TimeAmbiguous = "TIME_AMBIGUOUS";
        /// The time of a schedule has passed, so the gate publishes its message at once.
        TimePassed = "TIME_PASSED";
    }

    Operation {
        /// A message was dropped as a repetition, and its content could not be compared with the first one.
        DuplicateUnchecked = "DUPLICATE_UNCHECKED";
        /// An object exists already, and keeps a setting other than the requested one.
        KeptExisting = "KEPT_EXISTING";
        /// A put without a time to live has replaced a key that had one, so the key no longer expires.
        ExpiryRemoved = "EXPIRY_REMOVED";
        /// A copy, an export or a bundle lacks a part of the original.
        LeftOut = "LEFT_OUT";
        /// A shell, python-dotenv or `kv import` would not read the output of `kv export` as it is meant.
        ExportMisread = "EXPORT_MISREAD";
        /// A value that `kv run` passes to its command ends with a newline.
        StoredNewline = "STORED_NEWLINE";
        /// A step beside the main work, such as a clean-up or a lookup, has failed. The main work goes on or is done.
        StepFailed = "STEP_FAILED";
        /// A file on this machine, such as the key store, cannot be written or used. The program goes on without it.
        NotSaved = "NOT_SAVED";
        /// Other users of this machine can access a file with a secret.
        SecretExposed = "SECRET_EXPOSED";
        /// The program runs as root, and keeps its keys in the home of another user.
        ForeignHome = "FOREIGN_HOME";
        /// The limit of open files allows fewer connections than the gate or the console should accept.
        FileLimitLow = "FILE_LIMIT_LOW";
        /// A running program waits for the cluster. The end of the outage has this code too.
        Outage = "OUTAGE";
        /// The cluster lacks entries that this reader, device or trust file had seen, as after a restore.
        HistoryCut = "HISTORY_CUT";
        /// A file in the folder of backups is damaged.
        BackupDamaged = "BACKUP_DAMAGED";
        /// This machine's rules for a time zone differ from those that a schedule has stored.
        ZoneRulesDiffer = "ZONE_RULES_DIFFER";
        /// Processes of a supervised command did not end in time, and were killed.
        CommandKilled = "COMMAND_KILLED";

        /// The filter of a consumer matches no room yet.
        NoMatchingRoom = "NO_MATCHING_ROOM";
        /// The removal of a consumer has reached more or fewer rooms than expected, because its filters overlap.
        FiltersOverlap = "FILTERS_OVERLAP";
        /// Plaintext rooms exist that the cluster's policy forbids.
        PolicyViolated = "POLICY_VIOLATED";
        /// A removed member's consumer has unfinished jobs.
        JobsLeft = "JOBS_LEFT";
        /// A former member may know, or can still decrypt, values or schedules of the room.
        SecretsKnown = "SECRETS_KNOWN";
        /// Schedules do not fire, because their author has lost the right to publish.
        SchedulesSuspended = "SCHEDULES_SUSPENDED";

        /// A member was not given some keys of a room, and cannot read what they encrypt.
        KeysNotShared = "KEYS_NOT_SHARED";
        /// This device's key store was lost, set back or used elsewhere, so the device has created new keys.
        KeyStoreReset = "KEY_STORE_RESET";
        /// A room is forward-secret, so credentials alone are not enough to read it.
        ForwardSecretRoom = "FORWARD_SECRET_ROOM";
        /// A user has a new key, which this device has not verified, or which a room or a key backup does not have yet.
        UserKeyChanged = "USER_KEY_CHANGED";
        /// The cluster reports another root than this device has.
        RootMismatch = "ROOT_MISMATCH";
        /// A replaced root has or gets access.
        FormerRoot = "FORMER_ROOT";
        /// The root that is being replaced is the only working admin of some rooms.
        LastAdmin = "LAST_ADMIN";
        /// This device or a service refuses a whole room, which contradicts its trust file or is not certified.
        RoomRefused = "ROOM_REFUSED";
        /// A message, job, request or file cannot be read. It is left out or, if it is a job, tried again later.
        MessageUnreadable = "MESSAGE_UNREADABLE";

        /// A handler, a command or a forward of the gate has failed or timed out on a job or request.
        HandlerFailed = "HANDLER_FAILED";
        /// A job was taken from its worker, or its result was not recorded, so this run of it may not count.
        JobLost = "JOB_LOST";
        /// A job has failed verification, and is a dead letter.
        JobUnverified = "JOB_UNVERIFIED";
        /// Jobs that were encrypted while the worker's user was not a member are skipped without an acknowledgement.
        JobsSetAside = "JOBS_SET_ASIDE";
        /// Retention has deleted unfinished jobs.
        JobsMissed = "JOBS_MISSED";
        /// The worker has more handlers than its consumer delivers jobs at a time.
        WorkerCapped = "WORKER_CAPPED";
    }

    Program {
        /// A job waits, because a cancelled handler of the same job or key still runs.
        JobBlocked = "JOB_BLOCKED";
    }
}

impl WarningCode {
    /// Returns a warning with this code.
    pub fn with(self, message: impl Into<String>) -> Warning {
        Warning { code: self, message: message.into() }
    }
}

/// A problem that does not make an operation fail, and that no output mode may drop.
///
/// `Display` gives the form for people: `warning: [CODE] MESSAGE`. The code comes first, because many messages end with
/// a command that people copy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
#[must_use = "a warning must reach the caller"]
pub struct Warning {
    /// The code, on which programs may rely.
    pub code: WarningCode,
    /// The problem and its remedy, for people. It never contains a secret.
    pub message: String,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "warning: [{}] {}", self.code.as_str(), self.message)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use unibus_proto::code::ErrorCode;

    #[test]
    fn a_refusal_can_use_the_code_of_its_warning() {
        let warnings = WarningCode::ALL.iter().map(|code| code.as_str());
        let names: BTreeSet<_> = warnings.chain(ErrorCode::ALL.iter().map(|code| code.as_str())).collect();
        assert_eq!(names.len(), WarningCode::ALL.len() + ErrorCode::ALL.len());
    }
}
