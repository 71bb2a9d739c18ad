//! `trust`.

use std::path::PathBuf;

use clap::Subcommand;
use unibus_proto::id::Handle;
use unibus_proto::subject::SubjectFilter;

/// Commands of `trust`.
#[derive(Debug, Subcommand)]
pub enum TrustCommand {
    #[allow(missing_docs)]
    Export(TrustExportArgs),
}

/// Prints a trust file that pins your encrypted rooms and the keys of their members
///
/// A device remembers its encrypted rooms in its key store, and refuses a node that later shows another room, another
/// member key or a plaintext room under the same name. A program that starts with an empty disk remembers nothing, so
/// it needs a trust file for the same protection.
///
/// The file is used if it lies beside the identity file (NAME.trust beside NAME.identity), or if UNIBUS_TRUST_FILE
/// names it. It holds no secrets, but it lists room names and members. Protect it against changes.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl trust export --out laptop.trust
  unibusctl trust export --encrypted 'jobs.>' --creator alice --out worker.trust",
    after_help = "Next: put the file beside the identity file, or name it in UNIBUS_TRUST_FILE"
)]
pub struct TrustExportArgs {
    /// Require encryption in all rooms that match this filter, including rooms that are created later. Repeat the
    /// option for more filters
    #[arg(long, value_name = "FILTER")]
    pub encrypted: Vec<SubjectFilter>,
    /// Accept rooms of --encrypted that the file does not pin only if this user created them. Repeat the option for more
    /// users; by default any user may create them
    #[arg(long, value_name = "USER", requires = "encrypted")]
    pub creator: Vec<Handle>,
    /// Ignore the pins of the trust file or bundle in use, and believe the nodes instead. Its rules are kept. Use this
    /// only after an admin has confirmed the change that contradicts the pins, such as a restore
    #[arg(long)]
    pub forget_pins: bool,
    /// Write to this file instead of standard output. An existing file is replaced only if it is a trust file
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}
