//! The `identity` commands, which create identity files and manage their passphrases, and helpers shared with `device`.

use std::path::Path;

use serde_json::json;
use unibus_host::files::{FileError, Identity, predecessors_key};
use unibus_proto::v1::DeviceKind;

use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::random::fill;
use crate::base::time;
use crate::session::passphrase;
use crate::terminal::args::{DeviceDetailsArgs, IdentityCommand, IdentityNewArgs};

/// Runs an `identity` subcommand, which creates an identity file, or sets or removes its passphrase.
pub fn run(command: &IdentityCommand, out: Output) -> Result<()> {
    match command {
        IdentityCommand::New(args) => create_identity(args, out),
        IdentityCommand::Seal { file } => set_or_remove_passphrase(file, true, out),
        IdentityCommand::Unseal { file } => set_or_remove_passphrase(file, false, out),
    }
}

fn create_identity(args: &IdentityNewArgs, out: Output) -> Result<()> {
    validate_device_details(&args.about)?;
    let (handle, kind, now_ms) = (args.handle.clone(), args.about.kind.into(), time::now_ms());
    let mut identity = match &args.from {
        Some(old) => {
            let key = predecessors_key(old).map_err(|error| Failure::local(format!("--from: {error}")))?;
            Identity::with_user_key(handle, key, kind, now_ms, fill)
        }
        None => Identity::generate(handle, kind, now_ms, fill),
    };
    apply_device_details(&args.about, &mut identity);
    let card = identity.public_card();
    let (secret_path, card_path) =
        (args.out.join(format!("{}.identity", args.handle)), args.out.join(format!("{}.pub", args.handle)));
    if card_path.exists() {
        return Err(creation_failure(&FileError::Exists { path: card_path }));
    }
    identity.save(&secret_path).map_err(|error| creation_failure(&error))?;
    card.save(&card_path).map_err(|error| creation_failure(&error))?;
    let fingerprint = card.fingerprint();
    out.json_or_text(
        "identity",
        || {
            json!({
                "handle": args.handle.as_str(),
                "device": identity.device_id().to_string(),
                "fingerprint": fingerprint,
                "identity_file": secret_path.display().to_string(),
                "card_file": card_path.display().to_string(),
            })
        },
        || fingerprint.clone(),
    )?;
    out.hint(format!(
        "wrote {} (secret, mode 0600: keep it safe, it cannot be recovered) and {} (public)\nnext: ask an admin to \
         run: unibusctl user add {} --key {}",
        secret_path.display(),
        card_path.display(),
        args.handle,
        card_path.display(),
    ));
    Ok(())
}

/// If `seals` is set, encrypts an identity file with a new passphrase. Otherwise removes the file's passphrase.
fn set_or_remove_passphrase(file: &Path, seals: bool, out: Output) -> Result<()> {
    let step = if seals { "encrypt" } else { "decrypt" };
    let failed = |error: FileError| Failure::local(format!("{step}: {error}")).remedy(passphrase::remedy(&error));
    let identity = Identity::load_with(file, || passphrase::read_existing(file)).map_err(failed)?;
    let passphrase = if seals { Some(passphrase::read_new(file, out)?) } else { None };
    identity.replace(file, passphrase.as_deref().map(String::as_str), fill).map_err(failed)?;
    let name = file.display().to_string();
    // Standard output keeps the released words, which are the names of the commands.
    let text = || format!("{name} is {}", if seals { "sealed" } else { "unsealed" });
    out.json_or_text("identity", || json!({ "identity_file": name, "sealed": seals }), text)
}

/// Rejects `--owner` for a device that is not an agent, because no node would let such a device sign in.
pub fn validate_device_details(about: &DeviceDetailsArgs) -> Result<()> {
    if about.owner.is_some() && DeviceKind::from(about.kind) != DeviceKind::Agent {
        return Err(Failure::usage("--owner: only agents have an owner; add --kind agent, or omit --owner"));
    }
    Ok(())
}

/// Sets the kind, owner and expiry of `identity` from the command-line options.
pub fn apply_device_details(about: &DeviceDetailsArgs, identity: &mut Identity) {
    identity.kind = about.kind.into();
    identity.owner = about.owner.clone();
    identity.expires_ms = about.expires.map_or(0, |after| identity.created_ms + after.as_millis() as u64);
}

/// Converts the error of creating an identity file to a failure, with a remedy if the file already exists.
pub fn creation_failure(error: &FileError) -> Failure {
    let failure = Failure::local(format!("new identity: {error}"));
    match error {
        FileError::Exists { .. } => failure.remedy("unibusctl identity new HANDLE --out ANOTHER_DIR"),
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use clap::Parser;
    use unibus_host::files::PublicCard;

    use super::*;
    use crate::terminal::args::{Cli, Command};

    #[test]
    fn files_are_made_once_and_the_secret_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let line = ["unibusctl", "identity", "new", "bob", "--kind", "service", "--out", dir.path().to_str().unwrap()];
        let Command::Identity(IdentityCommand::New(args)) = Cli::parse_from(line).command else { panic!("another") };
        let out = Output { json: true, strict: false, out_tty: false, err_tty: false };
        create_identity(&args, out).unwrap();
        let secret = dir.path().join("bob.identity");
        assert_eq!(secret.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let identity = Identity::load(&secret).unwrap();
        assert_eq!(PublicCard::load(&dir.path().join("bob.pub")).unwrap(), identity.public_card());
        let failure = create_identity(&args, out).unwrap_err();
        assert!(failure.message.contains("not overwritten"), "{}", failure.message);
        std::fs::remove_file(&secret).unwrap();
        assert!(create_identity(&args, out).is_err(), "the card belongs to other keys");
        assert!(!secret.exists());
    }
}
