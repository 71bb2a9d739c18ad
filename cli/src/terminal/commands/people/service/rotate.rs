//! The command `service rotate`, which replaces the secret of a service or an agent.

use std::path::{Path, PathBuf};

use serde_json::json;
use unibus_client::e2e::Trust;
use unibus_client::state::{Entry, RoomState, StateKind};
use unibus_client::{Client, Credentials, EndedDevices, Ending, ErrorCode, Handover, Unibus, is_keeper};
use unibus_host::files::{CredentialBundle, Identity, read_credential_text, trust_path};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Room, User, UserStatus};

use super::rekey;
use crate::base::exit::{Exit, Failure, Result};
use crate::base::output::Output;
use crate::base::random::fill;
use crate::base::time::{now_ms, rfc3339};
use crate::base::warning::WarningCode;
use crate::operations::people::bundle::{self, file_failure};
use crate::operations::people::ending::follow_up_as;
use crate::operations::people::user::KeyChanges;
use crate::operations::people::{root, trust, with_confirmation_status};
use crate::operations::state::times::describe_times;
use crate::operations::{Context, Summary};
use crate::session::profile::ProfileStore;
use crate::session::{During, bus};
use crate::terminal::args::ServiceRotateArgs;

/// Maximum number of characters of a schedule's body that the confirmation shows.
const BODY_PREVIEW_CHARACTERS: usize = 200;
/// Maximum number of a room's delayed messages that the confirmation shows, so that they hide no repeating schedule.
const DELAYED_PREVIEWS_MAX: usize = 20;

/// The place to which `service rotate` writes the service's new secret.
enum SecretDestination {
    Print,
    Bundle(PathBuf),
    /// The identity file of the user's profile, as `agent new` writes it.
    Identity(PathBuf),
}

/// The checked inputs of `service rotate`: its files, and the service's user.
pub struct Rotation<'a> {
    /// The caller's client and credentials, and the means to ask for confirmation.
    pub cx: &'a Context,
    /// The command's arguments.
    pub args: &'a ServiceRotateArgs,
    /// Prints the command's results and messages.
    pub out: Output,
    /// The service's user before the rotation, as nodes report it.
    pub user: User,
    /// Path of the keeper, the secret that admins hold in order to rotate the service's credentials. The file may not
    /// exist yet.
    pub keeper_file: PathBuf,
    /// The identity that is being replaced, with its trust file, if they are on this machine.
    pub old_identity: Option<(Identity, Trust)>,
    target: SecretDestination,
}

/// Runs `service rotate`, and returns the exit code.
pub async fn run(cx: &Context, args: &ServiceRotateArgs, out: Output) -> Result<u8> {
    let name = &args.name;
    let keeper_file = args.keeper.clone().unwrap_or_else(|| format!("{name}.keeper").into());
    let output = bundle::output_file(name, args.out.as_deref());
    let keeper = bundle::load_keeper(name, &keeper_file, output.as_deref())?;
    let user = cx.client.user(name).await.during(format!("user {name}"))?;
    let finished = keeper.as_ref().filter(|keeper| !bundle::is_unfinished(keeper));
    if let Some(keeper) = finished {
        require_usable_keeper(keeper, &keeper_file, &user)?;
    }
    let (target, earlier) = choose_secret_destination(args, output, &user, &KeyChanges::read(&cx.client).await?)?;
    if args.finish {
        let keeper = finished.ok_or_else(|| {
            Failure::local(format!("--finish: found no complete keeper in {}", keeper_file.display()))
                .remedy("name the keeper with --keeper FILE, or run the command without --finish first")
        })?;
        if let Some((saved, _)) = earlier.as_ref().filter(|_| !matches!(target, SecretDestination::Print)) {
            Box::pin(require_newest_secret_saved(&cx.client, keeper, saved)).await?;
        }
        return retire_earlier_secrets(cx, keeper, out).await;
    }

    confirm_other_authorities(cx, args, &target, &keeper_file)?;
    let rotation = Rotation { cx, args, out, user, keeper_file, old_identity: earlier, target };
    let keeper = match keeper {
        Some(keeper) => keeper,
        None => Box::pin(rekey::create_keeper(&rotation)).await?,
    };
    if args.leaked && !bundle::is_unfinished(&keeper) {
        cx.confirm(&format!("all deployed bundles of {name} will stop working at once"), name.as_str())?;
    }
    Box::pin(rotation.rotate_secret(keeper)).await.map_err(|failure| {
        let again = format!("keep {}, and run the same command again to finish", rotation.keeper_file.display());
        let remedy = failure.remedy.as_ref().map_or(again.clone(), |first| format!("{first}; {again}"));
        failure.partly().remedy(remedy)
    })
}

/// Asks before the rotation rewrites a file of a cluster with another certificate authority.
fn confirm_other_authorities(
    cx: &Context,
    args: &ServiceRotateArgs,
    target: &SecretDestination,
    keeper_file: &Path,
) -> Result<()> {
    let confirm_bundle = |path: &Path| match CredentialBundle::load(path) {
        Ok(earlier) => bundle::confirm_other_authority(cx, path, &earlier.ca),
        // The file is new.
        Err(_) => Ok(()),
    };
    match target {
        SecretDestination::Print => {}
        SecretDestination::Bundle(path) => confirm_bundle(path)?,
        SecretDestination::Identity(path) => {
            let profile = ProfileStore::of_user()?.load(args.name.as_str())?;
            bundle::confirm_other_authority(cx, path, &read_credential_text(&profile.ca).unwrap_or_default())?;
        }
    }
    confirm_bundle(keeper_file)
}

fn require_usable_keeper(keeper: &CredentialBundle, path: &Path, user: &User) -> Result<()> {
    let name = &keeper.identity.handle;
    let replace = format!("unibusctl service rotate {name} --keeper NEW_FILE");
    if user.user_key != keeper.identity.user_key.as_bytes()[..] {
        let message = format!("{} has a user key that was replaced, or belongs to another cluster", path.display());
        return Err(Failure::local(message).remedy(format!("use the current keeper, or make another: {replace}")));
    }
    if user.status() == UserStatus::Revoked {
        let message = format!("{name} is revoked, so its keeper cannot sign in");
        return Err(Failure::of_code(ErrorCode::Forbidden, message).remedy(format!(
            "run `unibusctl user reinstate {name}` first; or, so that the old bundle never works again: {replace} --leaked"
        )));
    }
    Ok(())
}

/// Fails unless the identity `saved` belongs to the service's newest device. This keeps `--finish` from retiring the
/// old secrets after a rotation that was interrupted before it saved the new one.
async fn require_newest_secret_saved(client: &Client, keeper: &CredentialBundle, saved: &Identity) -> Result<()> {
    let newest = bundle::keeper(client, keeper)?.current().await.during("look up the newest device")?.device_id();
    let found = saved.device_id();
    if found == newest {
        return Ok(());
    }
    let name = &saved.handle;
    Err(Failure::local(format!(
        "--finish: the saved secret of {name} is that of device {found}, expected the newest device {newest}; nothing was retired"
    ))
    .remedy(
        "run the command without --finish, and deploy the secret that it writes; if the new bundle is elsewhere, name it \
         with --out FILE, or with `--out -` if it was printed",
    ))
}

async fn retire_earlier_secrets(cx: &Context, keeper: &CredentialBundle, out: Output) -> Result<u8> {
    let name = keeper.identity.handle.as_str();
    cx.confirm(&format!("only the newest bundle of {name} will work from now on"), name)?;
    let ended = bundle::keeper(&cx.client, keeper)?.finish().await.during("retire the earlier bundle")?;
    let devices: Vec<_> = ended.devices.iter().map(ToString::to_string).collect();
    out.json_or_text(
        "service_rotate",
        || json!({ "name": name, "ended_devices": devices, "left": ended.missing }),
        || format!("only the newest bundle of {name} works"),
    )?;
    let summary =
        with_confirmation_status(Summary::default(), &ended.missing, &format!("unibusctl device list {name}"));
    out.summary(&summary).map(|()| summary.exit)
}

/// Chooses where to write the service's new secret, and loads its old identity and trust file if they are on this
/// machine. Refuses to overwrite a file that does not hold this service's credentials.
fn choose_secret_destination(
    args: &ServiceRotateArgs,
    output: Option<PathBuf>,
    user: &User,
    changes: &KeyChanges,
) -> Result<(SecretDestination, Option<(Identity, Trust)>)> {
    let name = &args.name;
    let is_replaceable = |identity: &Identity| {
        identity.handle == *name && !is_keeper(identity) && changes.has_had(user, identity.user_key.as_bytes())
    };
    let load = |path: &Path| CredentialBundle::load(path).ok().filter(|bundle| is_replaceable(&bundle.identity));

    let mut found = None;
    if let Some(path) = &output {
        found = load(path);
        if found.is_none() && path.symlink_metadata().is_ok() {
            let message =
                format!("{} exists, and is not a bundle of {name} with mode 0600 for this cluster", path.display());
            return Err(
                Failure::local(message).remedy("choose another file with --out, or move the existing file away")
            );
        }
        if let Some(folder) = path.parent().filter(|folder| *folder != Path::new("") && !folder.is_dir()) {
            return Err(Failure::local(format!("--out: the directory {} does not exist", folder.display())));
        }
    }
    let target = output.map_or(SecretDestination::Print, SecretDestination::Bundle);
    if let Some(bundle) = found.or_else(|| load(&bundle::output_file(name, None)?)) {
        let trust = bundle::trust_of(&bundle)?;
        return Ok((target, Some((bundle.identity, trust))));
    }

    let Ok(profile) = ProfileStore::of_user().and_then(|profiles| profiles.load(name.as_str())) else {
        return Ok((target, None));
    };
    let Some(identity) = Identity::load(&profile.identity).ok().filter(is_replaceable) else {
        return Ok((target, None));
    };
    let earlier = Some((identity, Credentials::trust_beside(&profile.identity)?));
    Ok((if args.out.is_none() { SecretDestination::Identity(profile.identity) } else { target }, earlier))
}

impl Rotation<'_> {
    async fn rotate_secret(&self, stored: CredentialBundle) -> Result<u8> {
        let client = &self.cx.client;
        let is_new_key = bundle::is_unfinished(&stored);
        let keeper = bundle::keeper(client, &stored)?;
        let mut ended = EndedDevices::default();
        let mut left = Vec::new();
        if is_new_key {
            left = Box::pin(rekey::replace_key(self, &stored.identity)).await?;
        } else if self.args.leaked {
            ended = keeper.revoke().await.during("revoke the earlier bundles")?;
            left.extend(ended.missing.iter().map(|place| format!("the revocation is not confirmed yet: {place}")));
        }
        if is_new_key || self.args.leaked {
            let ending = if is_new_key { Ending::Reported } else { Ending::Devices(ended.devices.clone()) };
            let as_service = bundle::bus_of(client, &stored)?;
            follow_up_as(self.cx, &bus(client.clone())?, &[as_service], &self.args.name, ending).await;
        }
        let began_ms = now_ms();
        let identity = if is_new_key { keeper.current().await } else { keeper.rotate().await };
        let identity = identity.during("add the new device")?;

        if !is_new_key && identity.created_ms < began_ms {
            self.out.notify(format!(
                "note: the rotation of {} was never finished, so this is its secret again, and no new one; for a new one, \
                 first run the command with --finish",
                rfc3339(identity.created_ms)
            ));
        }

        let mut earlier = vec![bundle::trust_of(&stored)?];
        earlier.extend(self.old_identity.iter().map(|(_, trust)| trust.clone()));
        let bundle = Box::pin(bundle::renewed(self.cx, identity, earlier)).await?;
        let overlaps = !(is_new_key || self.args.leaked);
        let was_dead =
            overlaps && self.old_identity.is_some() && Box::pin(rekey::sign_in_with_old_secret(self)).await?.is_none();
        self.save_new_secret(&bundle)?;
        let service = bundle::bus_of(client, &bundle)?;
        let rooms = service.client().list_rooms(None).await.during("list its rooms")?;
        Box::pin(self.warn_about_rooms(&bundle, &rooms)).await;
        if !overlaps {
            left.extend(Box::pin(self.sign_schedules(&service, &rooms)).await);
        }

        let mut renewed = bundle.clone();
        renewed.identity =
            stored.identity.with_root(bundle.identity.root()).with_access_head(bundle.identity.access_head());
        // A keeper may be on a read-only medium. Only a new one must record that it is complete.
        if let Err(error) = renewed.replace(&self.keeper_file)
            && is_new_key
        {
            return Err(file_failure(error));
        }
        let exit = self.print_rotation_result(&bundle, &ended, overlaps, was_dead, &left)?;
        // A bundle that is printed exists only now. A profile has its own addresses, which follow the nodes.
        if !matches!(self.target, SecretDestination::Identity(_)) {
            bundle::record_addresses(client, &bundle.identity, &bundle.nodes).await?;
        }
        Ok(exit)
    }

    fn save_new_secret(&self, bundle: &CredentialBundle) -> Result<()> {
        match &self.target {
            SecretDestination::Print => Ok(()),
            SecretDestination::Bundle(path) => bundle.replace(path).map_err(file_failure),
            SecretDestination::Identity(path) => {
                trust::write(&trust_path(path), &bundle::trust_of(bundle)?.to_text())?;
                root::save_beside(path, bundle.identity.root())?;
                root::save_head_beside(path, bundle.identity.access_head())?;
                bundle.identity.replace(path, None, fill).map_err(file_failure)
            }
        }
    }

    /// Warns about the rooms that the service cannot use as before with its new credentials.
    async fn warn_about_rooms(&self, bundle: &CredentialBundle, rooms: &[Room]) {
        for room in rooms.iter().filter(|room| room.policy.is_some_and(|policy| policy.encrypt) && !room.keyrings) {
            self.out.warn(WarningCode::ForwardSecretRoom.with(format!(
                "room {} is forward-secret, so the new secret reads only what is published after its first use",
                room.subject
            )));
        }
        let subjects: Vec<Subject> = rooms.iter().filter_map(|room| room.subject.parse().ok()).collect();
        bundle::warn_of_refusals(self.cx, bundle, &subjects).await;
    }

    /// Lists the service's schedules and, after confirmation, signs them again with its new secret. Returns a
    /// description of each schedule or room that the user must still attend to.
    async fn sign_schedules(&self, service: &Unibus, rooms: &[Room]) -> Vec<String> {
        let name = self.args.name.as_str();
        let mut left = Vec::new();
        let mut schedules = Vec::new();
        for room in rooms {
            match Box::pin(list_service_schedules(service, room)).await {
                Ok(found) => schedules.extend(found),
                Err(failure) => left.push(failure.message),
            }
        }
        if schedules.is_empty() {
            return left;
        }

        schedules.iter().for_each(|(state, entries)| self.show_schedules(state, entries));
        let consequence = "these schedules will be signed with the new secret, and go on firing";
        let is_confirmed = match self.args.leaked {
            true => self.cx.is_vouched_for(consequence, name),
            false => self.cx.confirm_loss(consequence, name).is_ok(),
        };
        for (state, entries) in schedules {
            let mut done = Handover::default();
            let failure = match is_confirmed {
                true => state.sign_all_again(entries, &mut done).await.err().map(|error| error.to_string()),
                false => Some("they were not confirmed".into()),
            };
            let subject = state.subject();
            left.extend(done.left.iter().map(|(_, error)| error.to_string()).chain(failure).map(|why| {
                format!(
                    "schedules of {subject} were not signed again ({why}); to keep them, run as {name}: unibusctl \
                     schedule resume {subject}{}",
                    if self.args.leaked { "" } else { " NAME" }
                )
            }));
        }
        left
    }

    /// Prints a room's repeating schedules and its first delayed messages.
    fn show_schedules(&self, state: &RoomState, entries: &[Entry]) {
        let subject = state.subject();
        let (repeating, delayed): (Vec<_>, Vec<_>) =
            entries.iter().partition(|entry| entry.when().is_some_and(|when| when.timetable().repeats()));
        for entry in repeating.iter().chain(delayed.iter().take(DELAYED_PREVIEWS_MAX)) {
            let body = entry.value().map(|body| String::from_utf8_lossy(body)).unwrap_or_default();
            let body: String = body.chars().take(BODY_PREVIEW_CHARACTERS).collect();
            let when = entry.when().map(|when| describe_times(&when)).unwrap_or_default();
            self.out.notify(format!("schedule {:?} in {subject}, {when}: {body:?}", entry.name));
        }
        if delayed.len() > DELAYED_PREVIEWS_MAX {
            self.out.notify(format!(
                "{subject} has {} delayed messages in all; to see them, run: unibusctl schedule list {subject} --bodies",
                delayed.len()
            ));
        }
    }

    fn print_rotation_result(
        &self,
        bundle: &CredentialBundle,
        ended: &EndedDevices,
        overlaps: bool,
        was_dead: bool,
        left: &[String],
    ) -> Result<u8> {
        let name = self.args.name.as_str();
        let keeper = self.keeper_file.display().to_string();
        let line = bundle.to_text();
        let file = match &self.target {
            SecretDestination::Print => None,
            SecretDestination::Bundle(path) | SecretDestination::Identity(path) => Some(path.display().to_string()),
        };
        let value = || {
            json!({
                "name": name,
                "device": bundle.identity.device_id().to_string(),
                "credentials_file": file,
                "credentials": file.is_none().then_some(&**line),
                "keeper_file": keeper,
                "needs_finish": overlaps,
                "ended_devices": ended.devices.iter().map(ToString::to_string).collect::<Vec<_>>(),
                "left": left,
            })
        };
        self.out.json_or_text("service_rotate", value, || file.clone().unwrap_or_else(|| line.to_string()))?;

        left.iter().for_each(|step| self.out.notify(format!("left: {step}")));
        if self.args.leaked {
            self.out.warn(
                WarningCode::SecretsKnown
                    .with(format!("a thief keeps what {name} could read, so change the secrets in its rooms")),
            );
        }
        let earlier = match was_dead {
            true => "the secret that was saved here had stopped working before; a later one works until --finish",
            false => "the earlier secret still works",
        };
        self.out.notify(match overlaps {
            true => format!(
                "{earlier}\nnext: restart {name} with the new one, then run: unibusctl service rotate \
                 {name} --keeper {keeper} --finish"
            ),
            false => format!(
                "the earlier secret no longer works; keep {keeper} for the next rotation, and never deploy it\nnext: \
                 restart {name} with the new secret"
            ),
        });
        Ok(if left.is_empty() { Exit::Done } else { Exit::Partly }.number())
    }
}

/// Returns the schedules that `service` has created in `room`, each with the `RoomState` through which it can be
/// changed.
async fn list_service_schedules(service: &Unibus, room: &Room) -> Result<Option<(RoomState, Vec<Entry>)>> {
    let step = format!("list the schedules of {}", room.subject);
    match service.client().has_state(room, StateKind::Schedule).await {
        Ok(true) => {}
        // A guest may not read the room.
        Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed | ErrorCode::Forbidden) => {
            return Ok(None);
        }
        none => return none.map(|_| None).during(&step),
    }
    let state = service.state(&room.subject).await.during(&step)?;
    let mut entries = state.list_of(StateKind::Schedule, "").await.during(&step)?.entries;
    entries.retain(|entry| entry.user == service.identity().handle.as_str());
    Ok((!entries.is_empty()).then_some((state, entries)))
}
