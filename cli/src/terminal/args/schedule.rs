//! Arguments and help pages of `schedule`.

use std::time::Duration;

use clap::{ArgGroup, Subcommand};
use unibus_proto::subject::Subject;
use unibus_proto::v1::StateKind;

use super::InputArgs;
use crate::base::parse;
use crate::base::time::Moment;
use crate::operations::state::times::parse_moment;

/// Subcommands of `unibusctl schedule`.
#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Creates a schedule: a message that the cluster publishes repeatedly, or once at a later time
    ///
    /// Each occurrence is stored exactly once, even if nodes fail. If the cluster misses several occurrences, it
    /// publishes one message for all of them, and counts the missed ones in the header `unibus-missed`. The messages
    /// are published under your name. The schedule is suspended if you lose the right to publish, or if this device is
    /// revoked. It keeps running if the device only expires or is retired.
    ///
    /// If a schedule with the same name exists, the command replaces it, and resumes it if it was suspended. Replacing
    /// a repeating schedule without changing its times neither repeats nor skips an occurrence, unless the rules of its
    /// time zone have changed. The command prints the next three times at which the schedule fires, and warns if
    /// Debian's cron would choose different times for the same expression.
    #[command(
        before_help = "Examples:
  unibusctl schedule put jobs.clean hourly --every 1h
  unibusctl schedule put jobs.report daily - --trim --every 1d < job.json
  unibusctl schedule put jobs.backup nightly full --cron '30 2 * * *' --zone Europe/Berlin
  unibusctl schedule put ops.alerts backup-overdue 'no backup for 26 hours' --in 26h",
        after_help = "Next: unibusctl schedule list SUBJECT"
    )]
    Put(SchedulePutArgs),
    /// Lists the schedules of a room, with the time at which each fires next or the reason why it is suspended
    #[command(
        before_help = "Examples:\n  unibusctl schedule list jobs.backup",
        after_help = "Next: unibusctl sub SUBJECT"
    )]
    List {
        /// Name of the room
        subject: Subject,
        /// List only the schedules whose names begin with this text
        prefix: Option<String>,
        /// Also print the bodies of the messages. The exit code is 3 if this device cannot read some of them
        #[arg(long)]
        bodies: bool,
    },
    /// Resumes suspended schedules and delayed messages
    ///
    /// Your device signs the schedules again with the same content and times, so their messages are published under
    /// your name. A delayed message that is overdue is published at once, and a repeating schedule continues with its
    /// next occurrence. If a device was stolen, first check `schedule list --bodies` for schedules that the thief may
    /// have added. The exit code is 3 if some schedules still cannot fire.
    #[command(
        before_help = "Examples:\n  unibusctl schedule resume\n  unibusctl schedule resume jobs.backup nightly",
        after_help = "Next: unibusctl schedule list SUBJECT"
    )]
    Resume {
        /// Name of the room [default: all rooms]
        subject: Option<Subject>,
        /// Names of the schedules to sign again. They may also be active, or belong to other users [default: all of
        /// your own suspended schedules]
        #[arg(value_name = "NAME", value_parser = parse::state_name(StateKind::Schedule))]
        names: Vec<String>,
    },
    /// Removes a schedule, or cancels a message that was delayed with `pub --in` or `pub --at`
    ///
    /// If the schedule does not exist, for example because its only message was already published, the command fails with
    /// SCHEDULE_NOT_FOUND.
    #[command(
        visible_alias = "rm",
        before_help = "Examples:\n  unibusctl schedule remove jobs.backup nightly",
        after_help = "Next: unibusctl schedule list SUBJECT"
    )]
    Remove {
        /// Name of the room
        subject: Subject,
        /// The name of the schedule
        #[arg(value_parser = parse::state_name(StateKind::Schedule))]
        name: String,
        /// Remove the schedule only if it has this revision, which `schedule list --json` prints
        #[arg(long, value_name = "REVISION", value_parser = parse::number)]
        if_revision: Option<u64>,
    },
}

/// Arguments of `schedule put`.
#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("times").required(true).args(["every", "cron", "delay", "at"]))]
pub struct SchedulePutArgs {
    /// Name of the room
    pub subject: Subject,
    /// A name of your choice for the schedule
    #[arg(value_parser = parse::state_name(StateKind::Schedule))]
    pub name: String,
    /// The body of the messages, of at most 64 KiB; `-` reads it from standard input. By default it is empty
    #[arg(allow_negative_numbers = true)]
    pub body: Option<String>,
    /// Options that trim the body or keep its final newline.
    #[command(flatten)]
    pub reading: InputArgs,
    /// Publish repeatedly at this interval, of at least 1s. The times are multiples of the interval: 1h fires on the
    /// hour, and 1d at midnight UTC
    #[arg(long, value_name = "DURATION", value_parser = parse::positive_duration)]
    pub every: Option<Duration>,
    /// Publish at the times given by this cron expression, whose fields are minute, hour, day, month and weekday
    ///
    /// If a clock change, such as the start of daylight saving time, skips a scheduled local time, the schedule fires
    /// at the end of the skipped period. If a clock change repeats a scheduled local time, the schedule fires only
    /// once.
    #[arg(long, value_name = "EXPRESSION")]
    pub cron: Option<String>,
    /// Time zone of the cron expression, such as Europe/Berlin; by default UTC
    #[arg(long, value_name = "ZONE", conflicts_with_all = ["every", "delay", "at"])]
    pub zone: Option<String>,
    /// Options that publish the message only once, at a later time.
    #[command(flatten)]
    pub once: DelayArgs,
    /// Add this header to every message; may be repeated
    #[arg(long, short = 'H', value_name = "NAME:VALUE", value_parser = parse::header)]
    pub header: Vec<(String, String)>,
}

/// The options `--in` and `--at`, which publish a message once at a later time.
#[derive(Debug, clap::Args)]
#[group(multiple = false)]
pub struct DelayArgs {
    /// Publish once, after this delay, such as 10m
    #[arg(long = "in", value_name = "DURATION", value_parser = parse::duration)]
    pub delay: Option<Duration>,
    /// Publish once, at this time: 14:00 (today, in local time), '2027-01-04 09:00' or 2027-01-04T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub at: Option<Moment>,
}
