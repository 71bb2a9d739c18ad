//! Arguments and help pages of `audit`.

use clap::Subcommand;
use unibus_proto::limits::AUDIT_ENTRIES_MAX;

/// Subcommands of `unibusctl audit`.
#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// Shows the newest entries of the audit log: user, action, target, result and node
    ///
    /// The audit log also lists actions that were refused. It lists the removal of a room, but no other change
    /// that a room's members make, because each room records those in its own signed log.
    #[command(
        before_help = "Examples:\n  unibusctl audit tail\n  unibusctl audit tail --count 100 --json",
        after_help = "Next: unibusctl audit verify"
    )]
    Tail {
        /// Number of entries to show. The log keeps the newest 100,000
        #[arg(long, short = 'n', default_value_t = 20, value_name = "ENTRIES", value_parser = clap::value_parser!(u32).range(1..=AUDIT_ENTRIES_MAX as i64))]
        count: u32,
        /// Keep printing new entries until Ctrl-C. With --json, each batch of entries is one line
        #[arg(long, short = 'f')]
        follow: bool,
    },
    /// Checks that the audit log has not been tampered with
    ///
    /// Reads the whole log and verifies its hash chain. The exit code is 1 if an entry was changed, removed or
    /// inserted; the output names that entry.
    #[command(before_help = "Examples:\n  unibusctl audit verify", after_help = "Next: unibusctl verify")]
    Verify,
}
