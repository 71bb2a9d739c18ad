//! Arguments and help pages of `profile`, `completions` and `man`.

use std::path::PathBuf;

use clap::Subcommand;
use clap_complete::Shell;

use crate::base::parse;

/// Subcommands of `unibusctl profile`.
#[derive(Debug, Subcommand)]
pub enum ProfileCommand {
    #[allow(missing_docs)]
    Add(ProfileAddArgs),
    /// Lists the profiles; `*` marks the one in use
    #[command(before_help = "Examples:\n  unibusctl profile list", after_help = "Next: unibusctl profile use NAME")]
    List,
    /// Selects the profile for later commands
    #[command(before_help = "Examples:\n  unibusctl profile use bob", after_help = "Next: unibusctl whoami")]
    Use {
        /// Name of the profile
        #[arg(value_parser = parse::profile_name)]
        name: String,
    },
    /// Shows a profile, and how it was selected
    #[command(
        before_help = "Examples:\n  unibusctl profile show\n  unibusctl profile show bob",
        after_help = "Next: unibusctl whoami"
    )]
    Show {
        /// Name of the profile to show; by default the profile that is currently in use
        #[arg(value_parser = parse::profile_name)]
        name: Option<String>,
    },
    /// Removes a profile, but does not delete its identity file
    #[command(
        visible_alias = "remove",
        before_help = "Examples:\n  unibusctl profile rm bob",
        after_help = "Next: unibusctl profile list"
    )]
    Rm {
        /// Name of the profile
        #[arg(value_parser = parse::profile_name)]
        name: String,
    },
}

/// Adds a profile, or replaces an existing profile with the same name
///
/// A profile contains only paths and addresses, never secrets. When unibusctl connects, it verifies the nodes' TLS
/// certificates against the certificate authority given with --ca, and trusts no other authority.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl profile add bob --identity bob.identity --ca ca.pem --node 10.0.0.1:7400 --node 10.0.0.2:7400",
    after_help = "Next: unibusctl --profile NAME whoami"
)]
pub struct ProfileAddArgs {
    /// The profile's name
    #[arg(value_parser = parse::profile_name)]
    pub name: String,

    /// The identity file to sign in with
    #[arg(long, value_name = "FILE")]
    pub identity: PathBuf,

    /// PEM file with the certificate of the cluster's certificate authority (CA), used to verify the TLS certificates
    /// that the nodes present to clients
    #[arg(long, value_name = "FILE")]
    pub ca: PathBuf,

    /// Address at which a node accepts clients, as host:port; repeat the option for each further node
    #[arg(long, value_name = "ADDR", required = true)]
    pub node: Vec<String>,
}

/// Prints a completion script for a shell
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl completions bash > ~/.local/share/bash-completion/completions/unibusctl
  unibusctl completions zsh > ~/.zfunc/_unibusctl
  unibusctl completions fish > ~/.config/fish/completions/unibusctl.fish",
    after_help = "Next: open a new shell"
)]
pub struct CompletionsArgs {
    /// The shell to generate completions for
    #[arg(value_enum)]
    pub shell: Shell,
}

/// Writes the manual as man pages, one for each command
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl man ~/.local/share/man/man1",
    after_help = "Next: man unibusctl-room-create"
)]
pub struct ManArgs {
    /// Output folder, which must exist
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
}
