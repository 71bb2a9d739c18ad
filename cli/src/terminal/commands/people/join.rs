//! `join`: turns an invitation token into an identity, a user, a profile and a trust file.
//!
//! The identity is saved before the cluster hears of it, in a place that depends only on the token. A repeated run
//! therefore finds it, and repeats the remaining steps with the same key.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use unibus_client::e2e::Joined;
use unibus_client::{Client, ClientConfig, Credentials, Error, Situation, TokioPlatform, Unibus};
use unibus_host::files::{FileError, Identity, InvitationToken, Profile, trust_path, warn_if_exposed};
use unibus_proto::code::{ErrorCode, Outcome};
use unibus_proto::v1::DeviceKind;

use super::root;
use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::Output;
use crate::base::random::fill;
use crate::base::time::now_ms;
use crate::base::warning::WarningCode;
use crate::operations::people::root::{save_beside, save_head_beside};
use crate::operations::people::trust;
use crate::operations::rooms::role_name;
use crate::session::passphrase;
use crate::session::profile::{ProfileStore, absolute};
use crate::terminal::args::{Global, JoinArgs};

const STEP: &str = "join";
const RETRY_REMEDY: &str = "run the same command again on this machine; it continues with the same identity";

/// Runs `join`, and returns the exit code.
pub async fn run(args: &JoinArgs, global: &Global, out: Output) -> Result<u8> {
    let token = read_token(args.file.as_deref())?;
    let profiles = ProfileStore::of_user()?;
    let name = args.name.clone().unwrap_or_else(|| token.user.to_string());
    let folder = profiles.folder_of(token.cluster);
    let path = folder.join(format!("{}.identity", token.user));
    let has_profile = has_profile(&profiles, &name, &path)?;

    let (identity, is_new) = load_or_create_identity(&token, &folder, &path)?;
    let mut config = ClientConfig::new(&token.nodes).patience(global.timeout);
    config.cluster_id = Some(token.cluster);
    let client = Client::unconnected(TokioPlatform::new(&token.ca), config, identity);
    accept_invitation(&client, &token, is_new.then_some(&path)).await?;

    let bus = Unibus::from_client(client).keys_in_memory().trusting(Credentials::trust_beside(&path)?);
    let joined = bus.keys().join_rooms(&token).await.map_err(to_join_failure)?;
    trust::write(&trust_path(&path), &joined.trust.to_text())?;
    // A repeated run keeps a root that was replaced since.
    let root = bus.identity().root().or(joined.root);
    save_beside(&path, root)?;
    save_head_beside(&path, bus.keys().access_head().await.map_err(to_join_failure)?)?;
    if !has_profile {
        let ca = path.with_extension("ca.crt");
        trust::write(&ca, &token.ca)?;
        save_profile(&profiles, &name, &Profile::new(absolute(&path)?, absolute(&ca)?, token.nodes.clone()))?;
    }
    // Forward-secret rooms send their keys only to devices that have published one-time keys.
    let credentials = Credentials::from_profile(&name)?;
    if let Err(error) = credentials.bus(bus.client().clone()).keys().be_ready().await {
        out.warn(
            WarningCode::StepFailed
                .with(format!("before using a forward-secret room, run `unibusctl whoami`: {}", error.message)),
        );
    }

    if let Some(root) = root {
        root::warn_if_root_outdated(bus.client(), root, out).await;
    }

    let entered = joined.rooms.iter().filter(|(_, role)| role.is_ok());
    for (subject, _) in entered {
        if Box::pin(lacks_state_keyrings(&bus, subject)).await {
            out.warn(WarningCode::KeysNotShared.with(format!(
                "some values or schedules of {subject} report KEY_PENDING until a member has given you their \
                 encryption keys; ask {} to run: unibusctl kv share {subject}",
                joined.inviter
            )));
        }
    }

    let is_chosen = profiles.choose_name(None)?.is_some_and(|(chosen, _)| chosen == name);
    print_join_result(&joined, bus.identity(), &name, &path, is_chosen, out)
}

/// Returns whether this device lacks some of the encryption keys for a room's stored values, locks and schedules. Older
/// clients do not share those keys with invited users.
async fn lacks_state_keyrings(bus: &Unibus, room: &str) -> bool {
    let Ok(state) = bus.state(room).await else { return false };
    state.share().await.is_ok_and(|shared| shared.unreadable > 0)
}

fn read_token(file: Option<&Path>) -> Result<InvitationToken> {
    let is_token = |text: &str| InvitationToken::parse(text).is_ok();
    let text = match file.filter(|file| *file != Path::new("-")) {
        Some(file) if file.to_string_lossy().contains(InvitationToken::PREFIX) => {
            let message = "join: the token must not be an argument, which other users of this machine can see";
            return Err(Failure::usage(message).remedy("run `unibusctl join` without arguments, and paste the token"));
        }
        Some(file) => File::open(file)
            .inspect(|_| warn_if_exposed(file))
            .and_then(|opened| passphrase::read_secret(BufReader::new(opened), is_token))
            .map_err(|error| Failure::local(format!("{STEP}: {}: {error}", file.display())))?,
        None => passphrase::prompt_secret("invitation token (not shown): ", is_token)?,
    };
    InvitationToken::parse(&text).map_err(|why| {
        Failure::usage(format!("{STEP}: {why}; nothing was changed"))
            .remedy("give this command the whole line that `unibusctl user invite` has printed")
    })
}

/// Returns whether an earlier run has already saved the profile `name`. Fails if that profile belongs to another
/// identity.
fn has_profile(profiles: &ProfileStore, name: &str, identity: &Path) -> Result<bool> {
    if !profiles.path(name).exists() {
        return Ok(false);
    }
    let found = profiles.load(name)?.identity;
    if absolute(identity).is_ok_and(|own| own == found) {
        return Ok(true);
    }
    let message =
        format!("{STEP}: the profile {name} exists and signs in with {}; nothing was changed", found.display());
    Err(Failure::local(message).remedy("choose another name for the new profile with --name NAME"))
}

/// Loads the identity that an earlier run has saved, or creates and saves a new one. Also returns whether it is new.
fn load_or_create_identity(token: &InvitationToken, folder: &Path, path: &Path) -> Result<(Identity, bool)> {
    let failed = |error: FileError| Failure::local(format!("{STEP}: {error}"));
    let created: io::Result<()> = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    created.map_err(|error| Failure::local(format!("{STEP}: {}: {error}", folder.display())))?;
    let identity = Identity::generate(token.user.clone(), DeviceKind::Person, now_ms(), fill);
    match identity.save(path) {
        Ok(()) => Ok((identity, true)),
        Err(FileError::Exists { .. }) => Identity::load_with(path, || passphrase::read_existing(path))
            .map(|identity| (identity, false))
            .map_err(failed),
        Err(error) => Err(failed(error)),
    }
}

/// Accepts the invitation. If the cluster has definitely refused it, deletes `created`, the identity file that this run
/// has created.
async fn accept_invitation(client: &Client, token: &InvitationToken, created: Option<&PathBuf>) -> Result<()> {
    let Err(error) = client.accept_invitation(token).await else { return Ok(()) };
    if !matches!(error.code, ErrorCode::Forbidden | ErrorCode::AlreadyExists) {
        return Err(to_join_failure(error));
    }
    if let Some(path) = created.filter(|_| error.outcome == Outcome::None) {
        // A file that stays does no harm.
        fs::remove_file(path).ok();
    }
    Err(Failure::from(error).during(STEP).remedy("ask the admin who invited you for a new invitation"))
}

/// Converts an SDK error to a failure. If simply retrying can help, the remedy is to run the command again.
fn to_join_failure(error: Error) -> Failure {
    let has_wrong_clock = error.situation == Situation::WrongTime;
    let failure = Failure::from(error).during_once(STEP);
    let may_pass = matches!(failure.exit, Exit::Unavailable | Exit::Unknown) && !has_wrong_clock;
    if may_pass { failure.remedy(RETRY_REMEDY) } else { failure }
}

/// Saves a new profile, and keeps the default profile as it was. If the default was implied by being the only profile,
/// it is now selected explicitly.
fn save_profile(profiles: &ProfileStore, name: &str, profile: &Profile) -> Result<()> {
    let before = profiles.choose_name(None)?;
    profiles.save(name, profile)?;
    match before {
        Some((before, _)) if profiles.choose_name(None)?.is_none() => profiles.set_current(&before),
        _ => Ok(()),
    }
}

fn print_join_result(
    joined: &Joined,
    identity: &Identity,
    name: &str,
    path: &Path,
    is_chosen: bool,
    out: Output,
) -> Result<u8> {
    let handle = identity.handle.as_str();
    if out.json {
        let rooms = joined.rooms.iter().map(|(subject, role)| match role {
            Ok(role) => json!({ "subject": subject, "role": role_name(*role), "refusal": null }),
            Err(error) => json!({ "subject": subject, "role": null, "refusal": error.message }),
        });
        let value = json!({
            "handle": handle,
            "invited_by": joined.inviter,
            "key_fingerprint": identity.public_card().fingerprint(),
            "profile": name,
            "root": identity.root().or(joined.root).map(|root| root.to_string()),
            "identity_file": path.display().to_string(),
            "trust_file": trust_path(path).display().to_string(),
            "rooms": rooms.collect::<Vec<Value>>(),
        });
        out.object("join", value)?;
    } else {
        out.line(&format!("joined as {handle}, invited by {}", joined.inviter))?;
        for (subject, role) in &joined.rooms {
            match role {
                Ok(role) => out.line(&format!("{} of {subject}", role_name(*role)))?,
                Err(error) => out.notify(format!(
                    "not added to {subject}: {}; ask an admin of the room to run: unibusctl room member add {subject} \
                     {handle}",
                    error.message
                )),
            }
        }
    }
    let next = if is_chosen { "unibusctl room list".into() } else { format!("unibusctl profile use {name}") };
    out.hint(format!(
        "wrote the profile {name}, and {} (secret: keep it safe, it cannot be recovered)\nnext: {next}",
        path.display()
    ));
    let is_complete = joined.rooms.iter().all(|(_, role)| role.is_ok());
    Ok(if is_complete { Exit::Done } else { Exit::Failed }.number())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_is_named_in_the_remedy() {
        let remedy = |situation| {
            let mut error = Error::new(ErrorCode::Unreachable, "x");
            error.situation = situation;
            to_join_failure(error).remedy.unwrap()
        };
        assert!(remedy(Situation::WrongTime).starts_with("set the clock of this machine, which shows 2"));
        assert_eq!(remedy(Situation::Plain), RETRY_REMEDY);
    }
}
