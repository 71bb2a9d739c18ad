//! Arguments and help pages of `identity` and `device`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use unibus_proto::id::{DeviceId, Handle};
use unibus_proto::v1::DeviceKind;

use crate::base::parse;

/// Subcommands of `unibusctl identity`.
#[derive(Debug, Subcommand)]
pub enum IdentityCommand {
    #[allow(missing_docs)]
    New(IdentityNewArgs),
    /// Encrypts an identity file with a passphrase
    ///
    /// The passphrase is read from the terminal or, if there is no terminal, from the first line of standard input.
    /// Afterwards, every command that signs in with this identity file needs the passphrase. You can type it at a
    /// prompt, put it in a file named by the environment variable UNIBUS_PASSPHRASE_FILE, or provide it as the systemd
    /// credential `unibus-passphrase`.
    #[command(
        before_help = "Examples:\n  unibusctl identity seal alice.identity",
        after_help = "Next: unibusctl whoami"
    )]
    Seal {
        /// The identity file
        file: PathBuf,
    },
    /// Removes the passphrase from an identity file, so that a service can start unattended
    #[command(
        before_help = "Examples:\n  unibusctl identity unseal alice.identity",
        after_help = "Next: unibusctl identity seal FILE"
    )]
    Unseal {
        /// The identity file
        file: PathBuf,
    },
}

/// Creates an identity: a secret key file, and a public key file to give to an admin
///
/// The command writes two files. HANDLE.identity (mode 0600) holds the secret keys: keep it safe, because it cannot be
/// recovered. HANDLE.pub holds the public key, which an admin needs for `user add --key`. Existing files are never
/// overwritten, and nothing is sent over the network.
#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:
  unibusctl identity new bob
  unibusctl identity new scout --kind agent --owner bob --out /etc/scout
  unibusctl identity new carol --from old-identity.json",
    after_help = "Next: ask an admin to run `unibusctl user add HANDLE --key HANDLE.pub`"
)]
pub struct IdentityNewArgs {
    /// The user's name: 1 to 64 characters from a-z 0-9 . _ -, starting with a letter or digit
    pub handle: Handle,
    /// Directory in which to write HANDLE.identity and HANDLE.pub
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub out: PathBuf,
    /// Import the Ed25519 signing key from this file instead of generating a new one. The file must be a JSON identity
    /// file of unibus 0.9, or another one in which the keys are written in base64 or hexadecimal
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    #[allow(missing_docs)]
    #[command(flatten)]
    pub about: DeviceDetailsArgs,
}

/// Options that describe a new device: its kind, its owner and its expiry.
#[derive(Debug, clap::Args)]
pub struct DeviceDetailsArgs {
    /// Whether a person, a service or an agent uses the device
    #[arg(long, value_enum, default_value_t = IdentityKind::Person)]
    pub kind: IdentityKind,
    /// The user who is responsible for the agent; required with `--kind agent`
    #[arg(long, value_name = "USER", required_if_eq("kind", "agent"))]
    pub owner: Option<Handle>,
    /// Time after which the new identity file can no longer be used to sign in, such as 90d; by default it never
    /// expires
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub expires: Option<Duration>,
}

/// Whether an identity is used by a person, a service or an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum IdentityKind {
    /// A person
    Person,
    /// An unattended service
    Service,
    /// An LLM agent
    Agent,
}

impl From<IdentityKind> for DeviceKind {
    fn from(kind: IdentityKind) -> Self {
        match kind {
            IdentityKind::Person => Self::Person,
            IdentityKind::Service => Self::Service,
            IdentityKind::Agent => Self::Agent,
        }
    }
}

/// Subcommands of `unibusctl device`.
#[derive(Debug, Subcommand)]
pub enum DeviceCommand {
    /// Lists the devices of a user, including retired and revoked ones
    #[command(
        before_help = "Examples:\n  unibusctl device list\n  unibusctl device list bob --json",
        after_help = "Next: unibusctl device add --out FILE"
    )]
    List {
        /// The user whose devices to list; by default your own devices are listed
        user: Option<Handle>,
    },
    /// Creates an additional device, so that another machine can sign in as you
    ///
    /// The command writes an identity file (mode 0600) with which another machine can sign in as you. Unlike your
    /// original identity file, the new file does not contain the key that is needed to add or revoke devices. If the
    /// new file is lost, you only need to revoke that one device.
    ///
    /// The new device can read the earlier messages of your rooms that use keyrings, which is the default. To read the
    /// earlier messages of forward-secret rooms, it needs your key backup (`key backup restore`). The command also
    /// writes a trust file (NAME.trust beside NAME.identity), which pins your encrypted rooms and their members; keep
    /// the two files together.
    #[command(
        before_help = "Examples:
  unibusctl device add --out laptop.identity
  unibusctl device add --out ci.identity --kind service --expires 90d",
        after_help = "Next: move the files to the other machine, and run there: unibusctl profile add NAME \
                      --identity FILE ..."
    )]
    Add {
        /// Output file for the identity; an existing file is never overwritten
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        #[allow(missing_docs)]
        #[command(flatten)]
        about: DeviceDetailsArgs,
    },
    /// Marks a user's key as verified, using a device id that the user gave you
    ///
    /// Ask the user directly for their device id, which `unibusctl whoami` prints on their machine. After you verify
    /// the id, your device adds the user to rooms only with the verified key. Your device encrypts messages for a
    /// different key of that user only if the key was replaced by a signed change and a room admin has added the new
    /// key; it then prints a warning. Without verification, your device checks the user's key against the cluster's
    /// signed access log.
    #[command(
        before_help = "Examples:
  unibusctl device verify 5ba1c07f3e9d42a68b10c4d2e7f95a31
  unibusctl device verify 5ba1c07f3e9d42a68b10c4d2e7f95a31 bob",
        after_help = "Next: unibusctl device list USER"
    )]
    Verify {
        /// The full id of the device (32 hexadecimal digits), as printed by `unibusctl whoami` on that device
        #[arg(value_name = "ID")]
        device: DeviceId,
        /// The user who owns the device; if omitted, the command searches your own devices and those of the users who
        /// share an encrypted room with you
        user: Option<Handle>,
    },
    /// Permanently disables a device that you no longer use
    #[command(before_help = "Examples:\n  unibusctl device retire 5ba1", after_help = "Next: unibusctl device list")]
    Retire(DeviceArgs),
    /// Permanently disables a lost or stolen device, and closes its open streams
    #[command(
        before_help = "Examples:\n  unibusctl device revoke 5ba1 --yes",
        after_help = "Next: unibusctl device list"
    )]
    Revoke(DeviceArgs),
}

/// The argument of the commands that act on one device.
#[derive(Debug, clap::Args)]
pub struct DeviceArgs {
    /// The device's id, or a unique prefix of it
    #[arg(value_name = "ID")]
    pub device: String,
}
