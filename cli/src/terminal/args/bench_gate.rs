//! Arguments and help pages of `bench gate`.

use std::path::PathBuf;

use super::TimedBenchArgs;
use super::bench::parse_body_size;

/// Measures the throughput of publishing over HTTP through `unibusctl gate`
///
/// Each HTTP connection is kept alive and posts one message at a time, waiting for the response before it posts the
/// next. To compare with publishing directly, without the HTTP gateway, run `bench publish`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl gate token bench --publish 'bench.>' > bench.token
  unibusctl bench gate --token-file bench.token
  unibusctl bench gate --token-file bench.token --connections 16 --json",
    after_help = "Next: unibusctl bench publish"
)]
pub struct BenchGateArgs {
    /// The URL that the gate prints when it starts; https is not supported
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7480")]
    pub url: String,

    /// File that contains an access token from `unibusctl gate token`; the token must allow publishing to `bench.>`
    #[arg(long, value_name = "FILE")]
    pub token_file: PathBuf,

    /// Number of concurrent HTTP connections; each posts one message at a time
    #[arg(long, value_name = "CONNECTIONS", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub connections: u32,

    /// Size of each message body in bytes
    #[arg(long, value_name = "BYTES", default_value = "1024", value_parser = parse_body_size)]
    pub size: usize,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub run: TimedBenchArgs,
}
