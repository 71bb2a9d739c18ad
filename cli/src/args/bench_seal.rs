//! `bench seal`.

use super::BenchEarlier;

/// Measures encrypted rooms: encryption, decryption, and sending a new key to many devices
///
/// Creates a room whose other members have --devices devices in total. It then measures four things: the first message,
/// which sends the room key to every device; 500 messages sent one at a time; the first message after a key rotation;
/// and publishing and reading --messages messages.
///
/// CPU times cover this program only. The users and the room are not removed afterwards, so use a test cluster.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench seal
  unibusctl bench seal --devices 1000 --messages 100000
  unibusctl bench seal --json > new.json --compare old.json",
    after_help = "Next: unibusctl bench publish"
)]
pub struct BenchSealArgs {
    /// Total number of devices of the other members; each member gets up to 100
    #[arg(long, value_name = "DEVICES", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub devices: u64,

    /// Number of messages to encrypt and decrypt
    #[arg(long, value_name = "MESSAGES", default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub messages: u64,

    /// Size of each message body in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(1..=500_000))]
    pub size: u64,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub earlier: BenchEarlier,
}
