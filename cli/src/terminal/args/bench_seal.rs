//! Arguments and help pages of `bench seal`.

use super::BenchCompareArgs;
use crate::base::parse;

/// Maximum size of a message body in this benchmark, in bytes.
const BODY_BYTES_MAX: usize = 500_000;

/// Measures encrypted rooms: encryption, decryption, and sending a new key to many devices
///
/// The benchmark creates an encrypted room and adds test users, who together have the number of devices given by
/// --devices. It then measures four things: the time to publish the first message, which includes sending the
/// encryption key to every device; the latency of 500 messages sent one at a time; the time to publish the first
/// message after a key rotation; and the throughput of publishing and reading the number of messages given by
/// --messages.
///
/// The reported CPU times are those of unibusctl, not of the nodes. The test users and the test room are not removed
/// afterwards, so use a test cluster.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench seal
  unibusctl bench seal --devices 1000 --messages 100000
  unibusctl bench seal --json > new.json --compare old.json",
    after_help = "Next: unibusctl bench publish"
)]
pub struct BenchSealArgs {
    /// Number of devices to which the room's encryption key is sent. The benchmark adds one test user to the room for
    /// every 100 devices
    #[arg(long, value_name = "DEVICES", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub devices: u64,

    /// Number of messages to encrypt and decrypt
    #[arg(long, value_name = "MESSAGES", default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub messages: u64,

    /// Size of each message body in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 1_024, value_parser = parse_sealed_body_size)]
    pub size: u64,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub earlier: BenchCompareArgs,
}

fn parse_sealed_body_size(text: &str) -> Result<u64, String> {
    // Released versions accept a plus sign here.
    match parse::size(text.strip_prefix('+').unwrap_or(text))? {
        size @ 1..=BODY_BYTES_MAX => Ok(size as u64),
        size => Err(format!("found {size} bytes, expected 1 to {BODY_BYTES_MAX}")),
    }
}
