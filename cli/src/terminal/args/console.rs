//! Arguments and help pages of `console`.

/// Serves a web console on this machine: see the cluster, read rooms and repair work in a browser
///
/// The console signs in with the identity of the current profile, and has exactly its rights. It decrypts messages
/// itself, so it can show and search encrypted rooms while the nodes still cannot read them.
///
/// The console listens on 127.0.0.1 only, and prints a link that signs one browser in. Each link works once; the
/// console then prints the next one. To use it from another machine, forward the same port with
/// `ssh -L PORT:127.0.0.1:PORT HOST`.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl console
  unibusctl --profile production console --read-only --no-bodies --port 7490",
    after_help = "Next: open the printed link in a browser"
)]
pub struct ConsoleArgs {
    /// Port to listen on at 127.0.0.1; by default any free port
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub port: u16,
    /// Refuse every action that changes something. The pages still show the unibusctl command for each action
    #[arg(long)]
    pub read_only: bool,
    /// Hide the bodies and headers of messages, the values of keys, and files, for example while you share your screen
    #[arg(long)]
    pub no_bodies: bool,
}
