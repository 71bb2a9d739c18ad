//! `service`.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;
use unibus_client::e2e::Trust;
use unibus_client::{Client, ErrorCode, Unibus};
use unibus_proto::files::{CredentialBundle, Identity};
use unibus_proto::input::text;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{DeviceKind, RoomRole, UserRole, UserStatus};

use super::identity::fill;
use super::{trust, user};
use crate::args::{Global, Membership, ServiceCommand, ServiceNewArgs};
use crate::commands::rooms::member;
use crate::commands::rooms::room::role_name;
use crate::exit::{Failure, Happened, Result};
use crate::output::Output;
use crate::session::{During, Session, bus};
use crate::time::now_ms;

/// Runs a command of `service`.
pub async fn run(command: &ServiceCommand, global: &Global, out: Output) -> Result<()> {
    let ServiceCommand::New(args) = command;
    let session = Session::open(global, out)?;
    new(&session, args, out).await.map_err(|failure| failure.during(format!("create the service {}", args.name)))
}

async fn new(session: &Session, args: &ServiceNewArgs, out: Output) -> Result<()> {
    let client = &session.client;
    let file = match &args.out {
        Some(path) if path == Path::new("-") => None,
        Some(path) => Some(path.clone()),
        None => Some(PathBuf::from(format!("{}.credentials", args.name))),
    };
    let file = file.as_deref();
    let earlier = file.map(|path| earlier_bundle(session, args, path)).transpose()?.flatten();
    let forward_secret = check_rooms(client, &args.rooms).await?;
    let user_exists = check_user(client, args, earlier.as_ref()).await?;

    // The keys are on disk before the user exists, so that an interruption cannot leave a user without keys.
    let is_new_bundle = earlier.is_none();
    let mut bundle = earlier.unwrap_or_else(|| generate(session, args));
    if let Some(path) = file.filter(|_| is_new_bundle) {
        bundle.save(path).map_err(|error| Failure::local(error.to_string()))?;
    }
    if let Err(failure) = client.add_user(&bundle.identity.public_card(), UserRole::Member).await.during("add user") {
        if failure.happened != Happened::No {
            return Err(interrupted(failure, args, &bundle, file, out));
        }
        if let Some(path) = file.filter(|_| is_new_bundle) {
            fs::remove_file(path).ok();
        }
        return Err(failure);
    }

    user::pin_key(client, &bundle.identity.public_card(), out).await?;
    let joined = join(client, args, &mut bundle, file).await;
    let roles = joined.map_err(|failure| interrupted(failure.partly(), args, &bundle, file, out))?;
    report(args, &bundle, &roles, file, user_exists, out)?;
    let refused = if is_new_bundle { Vec::new() } else { refused_rooms(client, args, &bundle).await };
    for subject in refused {
        out.talk(format!(
            "warning: the service will refuse room {subject}, which contradicts the trust file in its bundle. If the room was \
             created again on purpose, run as the service: unibusctl trust export --forget-pins --out FILE, and give it that \
             file as UNIBUS_TRUST_FILE"
        ));
    }
    for subject in forward_secret {
        out.talk(format!(
            "warning: room {subject} is forward-secret, so the credentials alone are not enough to use it. Set \
             UNIBUS_KEY_STORE to a directory that outlives the service, or run: unibusctl room update {subject} --keyrings"
        ));
    }
    Ok(())
}

/// The bundle that an earlier run wrote for this service; `None` if the file does not exist.
fn earlier_bundle(session: &Session, args: &ServiceNewArgs, path: &Path) -> Result<Option<CredentialBundle>> {
    if path.symlink_metadata().is_err() {
        return Ok(None);
    }
    let found = match CredentialBundle::load(path) {
        Ok(bundle) if bundle.identity.handle != args.name => format!("it is the bundle of {}", bundle.identity.handle),
        Ok(bundle) if !shares_certificate(&bundle.ca, session.credentials.ca()) => {
            "it is a bundle for another cluster".into()
        }
        Ok(bundle) => return Ok(Some(bundle)),
        Err(error) => error.to_string(),
    };
    let message = format!("{} exists already and was not overwritten ({found})", path.display());
    Err(Failure::local(message).remedy("choose another file with --out, or move the existing file away"))
}

/// Returns whether two PEM files have a certificate in common. One has more of them after an authority is renewed.
fn shares_certificate(ours: &str, theirs: &str) -> bool {
    let theirs = text::pem(theirs);
    let ours = text::pem(ours);
    let certificates = ours.split("-----BEGIN CERTIFICATE-----").skip(1);
    certificates.filter_map(|rest| rest.split_once("-----END")).any(|(digits, _)| theirs.contains(digits))
}

/// Checks that the caller can add a member to each room, before anything is changed. Returns the forward-secret ones.
async fn check_rooms<'a>(client: &Client, rooms: &'a [Membership]) -> Result<Vec<&'a Subject>> {
    let mut forward_secret = Vec::new();
    for (index, Membership { subject, .. }) in rooms.iter().enumerate() {
        if rooms[..index].iter().any(|earlier| earlier.subject == *subject) {
            return Err(Failure::usage(format!("--room: found {subject} twice, expected each room once")));
        }
        let room = client.room(subject).await.during(format!("room {subject}"))?;
        let role = room.own_role();
        if role != RoomRole::Admin {
            let message = format!("room {subject}: your role is {}, expected admin", role_name(role));
            return Err(Failure::of_code(ErrorCode::Forbidden, message).remedy(format!(
                "leave out this room, and afterwards ask one of its admins to run: unibusctl room member add \
                 {subject} NAME"
            )));
        }
        if room.policy.is_some_and(|policy| policy.encrypt) && !room.keyrings {
            forward_secret.push(subject);
        }
    }
    Ok(forward_secret)
}

/// Checks that the name is free or belongs to the bundle of an earlier run, and returns whether the user exists.
async fn check_user(client: &Client, args: &ServiceNewArgs, earlier: Option<&CredentialBundle>) -> Result<bool> {
    let name = &args.name;
    let user = match client.user(name).await {
        Err(error) if error.code == ErrorCode::UserNotFound => return Ok(false),
        found => found.during(format!("user {name}"))?,
    };
    if earlier.is_none_or(|bundle| user.user_key != bundle.identity.user_key.as_bytes()[..]) {
        let message = format!("user {name} exists already, and its secret keys cannot be recovered from the cluster");
        return Err(Failure::of_code(ErrorCode::AlreadyExists, message).remedy(format!(
            "choose another name, or give the file with its bundle as --out; to add the existing user to a room, \
             run: unibusctl room member add SUBJECT {name}"
        )));
    }
    if user.status() == UserStatus::Revoked {
        return Err(Failure::of_code(ErrorCode::AlreadyExists, format!("user {name} exists already and is revoked"))
            .remedy(format!("unibusctl user reinstate {name}")));
    }
    Ok(true)
}

/// A bundle with new keys. The caller's addresses come first, as they are known to work from outside the cluster.
fn generate(session: &Session, args: &ServiceNewArgs) -> CredentialBundle {
    let identity = Identity::generate(args.name.clone(), DeviceKind::Service, now_ms(), fill);
    let mut nodes = session.credentials.nodes().to_vec();
    for address in session.client.node_addresses() {
        if !nodes.contains(&address) {
            nodes.push(address);
        }
    }
    CredentialBundle::new(identity, session.credentials.ca().into(), nodes)
}

/// Registers the service's device, adds the service to its rooms, and completes the bundle with their trust file.
/// Returns the service's role in each room.
async fn join(
    client: &Client,
    args: &ServiceNewArgs,
    bundle: &mut CredentialBundle,
    file: Option<&Path>,
) -> Result<Vec<RoomRole>> {
    // The first sign-in publishes the device list.
    let service = client.as_user(bundle.identity.clone());
    service.who_am_i().await.during("sign in as the service")?;

    let mut roles = Vec::new();
    for Membership { subject, role } in &args.rooms {
        let members =
            bus(client.clone())?.members(subject.as_str()).await.during(format!("members of room {subject}"))?;
        let known = members.iter().find(|member| member.user == args.name.as_str());
        if known.is_none() {
            // The key is the one that was made here, whatever a node says.
            let fingerprint = sha256(bundle.identity.user_key.as_bytes());
            let added = client.add_known_member(subject, &args.name, *role, fingerprint).await;
            added.during(format!("add {} to room {subject}", args.name))?;
        }
        let shared = bus(client.clone())?.share_history(subject.as_str(), args.name.as_str()).await;
        shared.during(member::sharing(subject, &args.name))?;
        roles.push(known.map_or(*role, |member| member.role()));
    }

    if bundle.trust.is_none() {
        let rooms = args.rooms.iter().map(|room| room.subject.clone()).collect();
        bundle.trust = Some(trust::of_new_user(client, service, rooms).await?.to_text());
        if let Some(path) = file {
            bundle.replace(path).map_err(|error| Failure::local(error.to_string()))?;
        }
    }
    Ok(roles)
}

/// The rooms that contradict the trust file of a bundle, which a repeated command keeps as it is.
async fn refused_rooms<'a>(client: &Client, args: &'a ServiceNewArgs, bundle: &CredentialBundle) -> Vec<&'a Subject> {
    let Some(Ok(trust)) = bundle.trust.as_deref().map(Trust::parse) else { return Vec::new() };
    let keys = Unibus::from_client(client.as_user(bundle.identity.clone())).keys_in_memory().trusting(trust).keys();
    let mut refused = Vec::new();
    for Membership { subject, .. } in &args.rooms {
        if keys.resolve(subject).await.is_err_and(|error| error.code == ErrorCode::Corrupt) {
            refused.push(subject);
        }
    }
    refused
}

/// The failure after the user may have been added. Without a file, the bundle is printed, as it has the only keys.
fn interrupted(
    failure: Failure,
    args: &ServiceNewArgs,
    bundle: &CredentialBundle,
    file: Option<&Path>,
    out: Output,
) -> Failure {
    if let Some(path) = file {
        return failure.remedy(format!("keep {}, and run the same command again to finish", path.display()));
    }
    let line = bundle.to_text();
    out.either("service", || json!({ "name": args.name.as_str(), "credentials": &**line }), || line.to_string()).ok();
    failure.remedy("to finish, save the printed bundle in a file with mode 0600, and run the command with --out FILE")
}

fn report(
    args: &ServiceNewArgs,
    bundle: &CredentialBundle,
    roles: &[RoomRole],
    file: Option<&Path>,
    user_existed: bool,
    out: Output,
) -> Result<()> {
    let name = &args.name;
    let file = file.map(|path| path.display().to_string());
    let line = bundle.to_text();
    let rooms = || args.rooms.iter().zip(roles).map(|(room, role)| (room.subject.as_str(), role_name(*role)));
    let value = || {
        json!({
            "name": name.as_str(),
            "created_now": !user_existed,
            "device": bundle.identity.device_id().to_string(),
            "key_fingerprint": bundle.identity.public_card().fingerprint(),
            "rooms": rooms().map(|(subject, role)| json!({ "subject": subject, "role": role })).collect::<Vec<_>>(),
            "credentials_file": file,
            "credentials": file.is_none().then_some(&**line),
        })
    };
    out.either("service", value, || file.clone().unwrap_or_else(|| line.to_string())).inspect_err(|_| {
        if file.is_none() {
            out.talk(format!(
                "warning: the service {name} was created, but its bundle could not be printed and is lost; run `unibusctl \
                 user revoke {name}`, and create a service with another name"
            ));
        }
    })?;

    out.hint(match user_existed {
        true => format!("the service {name} exists already, and keeps its keys"),
        false => format!("created the service {name}"),
    });
    for ((subject, role), wanted) in rooms().zip(args.rooms.iter().map(|room| role_name(room.role))) {
        out.hint(format!("its role in {subject} is {role}"));
        if role != wanted {
            out.talk(format!(
                "warning: an existing role is not changed; run: unibusctl room member role {subject} {name} {wanted}"
            ));
        }
    }
    out.hint(match &file {
        Some(file) => format!(
            "its credentials are in {file} (secret, mode 0600)\nnext: UNIBUS_CREDENTIALS_FILE={file} unibusctl whoami"
        ),
        None => "the printed line is secret and is shown only once\nnext: give it to the service as UNIBUS_CREDENTIALS"
            .into(),
    });
    Ok(())
}
