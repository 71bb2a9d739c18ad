//! Arguments and help pages of `bench rooms`.

use super::BenchCompareArgs;

/// Measures the rate at which rooms are created
///
/// The benchmark first adds users (--users), then creates rooms (--rooms), and reports the rate of each step.
/// --parallel sets the number of concurrent requests. A room counts as created once it is fsynced on a majority of the
/// nodes and can be read.
///
/// The users and rooms are not removed afterwards, so use a test cluster.
#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl bench rooms --rooms 10000 --parallel 256
  unibusctl bench rooms --rooms 100000 --users 10000 --json
  unibusctl bench rooms --json > new.json --compare old.json",
    after_help = "Next: unibusctl status"
)]
pub struct BenchRoomsArgs {
    /// Number of rooms to create, named `bench.<time>.<number>`
    #[arg(long, value_name = "ROOMS", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub rooms: u64,

    /// Number of users to add first
    #[arg(long, value_name = "USERS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=1_000_000))]
    pub users: u64,

    /// Number of concurrent requests
    #[arg(long, value_name = "REQUESTS", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub parallel: u32,

    #[command(flatten)]
    #[allow(missing_docs)]
    pub earlier: BenchCompareArgs,
}
