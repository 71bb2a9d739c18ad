//! Creates a service, which is the user of a program, together with its credential bundle.

use std::fs;
use std::path::{Path, PathBuf};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use unibus_client::{Client, ErrorCode, keeper_identity};
use unibus_host::files::{CredentialBundle, Identity};
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::signed::sha256;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{DeviceKind, Right, RoomRole, UserRole, UserStatus};

use super::{Membership, bundle, device, invitation, trust, user};
use crate::base::exit::{Failure, Happened, Result};
use crate::base::random::fill;
use crate::base::time::now_ms;
use crate::base::warning::WarningCode;
use crate::operations::rooms::settings::{self, NewRoom};
use crate::operations::rooms::{member, role_name};
use crate::operations::{Context, Summary};
use crate::session::{During, bus, sealer};

/// The options for creating a service, which is the user of a program.
pub struct NewService {
    /// The name of the service's user.
    pub name: Handle,
    /// The rooms that the service joins, each with its role.
    pub rooms: Vec<Membership>,
    /// Those of `rooms` that are created if they do not exist.
    pub new_rooms: Vec<Subject>,
    /// The file to which the credential bundle is written. If it is `None`, the result has the only copy of the bundle.
    pub file: Option<PathBuf>,
    /// The file for the service's keeper, a second secret with which admins can rotate the service's credentials.
    /// `None` if no keeper is wanted.
    pub keeper: Option<PathBuf>,
    /// Filters for the rooms that the service may create.
    pub creates: Vec<SubjectFilter>,
}

/// The result of creating a service.
pub struct CreatedService<'a> {
    input: &'a NewService,
    /// The service's secret credentials.
    pub bundle: CredentialBundle,
    /// True if an earlier run had already added the service's user.
    pub user_existed: bool,
    forward_secret: Vec<&'a Subject>,
    /// The service's keeper, if it must record the addresses of a bundle that is yet to be printed.
    recording_keeper: Option<Identity>,
}

impl CreatedService<'_> {
    /// Summarises the new service for the user. The summary contains the secret bundle, unless that was saved to a
    /// file.
    pub fn summary(&self) -> Summary {
        let NewService { name, rooms, file, keeper, .. } = self.input;
        let file = file.as_ref().map(|path| path.display().to_string());
        let line = file.clone().unwrap_or_else(|| self.bundle.to_text().to_string());
        let outcome = match self.user_existed {
            true => format!("the service {name} exists already, and keeps its keys"),
            false => format!("created the service {name}"),
        };
        let roles = rooms.iter().map(|room| format!("{} of {}", role_name(room.role), room.subject));
        let roles = roles.collect::<Vec<_>>().join(", ");
        let outcome = if roles.is_empty() { outcome } else { format!("{outcome}: {roles}") };

        let next = match &file {
            Some(file) => format!("give the program its secret with UNIBUS_CREDENTIALS_FILE={file}"),
            None => "give the program the printed secret, which is shown only once, in UNIBUS_CREDENTIALS".into(),
        };
        let keeper = keeper.as_ref().map_or_else(String::new, |keeper| {
            format!("; keep the secret {} for `service rotate`, and never deploy it", keeper.display())
        });
        Summary::line(line).hint(outcome).hint(format!("next: {next}{keeper}"))
    }

    /// Finishes the creation of a service with a keeper and no output file. Call it once the bundle is printed.
    pub async fn record_printed_addresses(&self, client: &Client) -> Result<()> {
        let Some(keeper) = &self.recording_keeper else { return Ok(()) };
        let recorded = bundle::record_addresses(client, keeper, &self.bundle.nodes).await;
        recorded.map_err(|failure| failure.partly().remedy("run the same command again to finish"))
    }

    /// Warns about anything that would keep the service from working with its bundle. This contacts the nodes, so print
    /// the bundle first.
    pub async fn warn_of_obstacles(&self, cx: &Context) {
        let rooms: Vec<_> = self.input.rooms.iter().map(|room| room.subject.clone()).collect();
        Box::pin(bundle::warn_of_refusals(cx, &self.bundle, &rooms)).await;
        if cx.client.node_addresses().iter().any(|address| !self.bundle.nodes.contains(address)) {
            cx.warn(
                WarningCode::LeftOut
                    .with("the bundle lacks the current address of a node; run: unibusctl service refresh FILE"),
            );
        }
        for subject in &self.forward_secret {
            cx.warn(WarningCode::ForwardSecretRoom.with(format!(
                "room {subject} is forward-secret, so the credentials alone are not enough to use it. Set \
                 UNIBUS_KEY_STORE to a directory that outlives the service, or run: unibusctl room update {subject} \
                 --keyrings"
            )));
        }
    }
}

/// Creates a service, or finishes an interrupted creation. If it fails midway and no output file was given, it calls
/// `rescue` with the service's credentials. `rescue` must show them, because they are the only copy of the new user's
/// keys.
pub async fn create<'a>(cx: &Context, input: &'a NewService, rescue: &dyn Fn(&str)) -> Result<CreatedService<'a>> {
    let created = Box::pin(run_creation_steps(cx, input, rescue)).await;
    created.map_err(|failure| failure.during(format!("create the service {}", input.name)))
}

async fn run_creation_steps<'a>(
    cx: &Context,
    input: &'a NewService,
    rescue: &dyn Fn(&str),
) -> Result<CreatedService<'a>> {
    let client = &cx.client;
    let output = input.file.as_deref();
    let deployed = output.map(|path| load_earlier_bundle(cx, input, path)).transpose()?.flatten();
    let earlier = match &input.keeper {
        Some(path) => load_earlier_keeper(input, path, output, deployed.as_ref())?,
        None => deployed.clone(),
    };
    let CheckedRooms { forward_secret, missing } = check_can_add_members(client, input).await?;
    let user_existed = check_user_is_new_or_resumed(client, input, earlier.as_ref()).await?;
    if let Some(subject) = missing.first().filter(|_| earlier.as_ref().is_some_and(|bundle| bundle.trust.is_some())) {
        // A start script would otherwise put an empty room in the place of one that was removed by mistake.
        let message = format!("room {subject} does not exist, and --new-room creates rooms only for a new service");
        return Err(Failure::of_code(ErrorCode::RoomNotFound, message).remedy(format!(
            "if it was removed, bring it back with `unibusctl backup extract`; otherwise: unibusctl room create {subject}"
        )));
    }
    if user_existed {
        refuse_other_roles(client, input, &missing).await?;
    }
    Box::pin(certify_unentitled_rooms(cx, input, &missing, deployed.as_ref().or(earlier.as_ref()))).await?;
    for subject in missing {
        // The services of one application are deployed in any order, and each needs what the others have published.
        let room = NewRoom { share_history: true, ..NewRoom::encrypted(subject.clone()) };
        let created = Box::pin(settings::create(cx, room)).await?;
        cx.notify(format!("created the encrypted room {}", created.room.subject));
    }

    // The keys are on disk before the user exists, so that an interruption cannot leave a user without keys.
    let file = input.keeper.as_deref().or(output);
    let is_new_bundle = earlier.is_none();
    let mut bundle = match earlier {
        Some(bundle) => bundle,
        None => bundle::build_unfinished(cx, generate_identity(input)).await?,
    };
    if let Some(path) = file.filter(|_| is_new_bundle) {
        bundle.save(path).map_err(bundle::file_failure)?;
    }
    if let Err(failure) = client.add_user(&bundle.identity.public_card(), UserRole::Member).await.during("add user") {
        if failure.happened != Happened::No {
            return Err(with_resume_remedy(failure, &bundle, file, rescue));
        }
        if let Some(path) = file.filter(|_| is_new_bundle) {
            fs::remove_file(path).ok();
        }
        return Err(failure);
    }

    user::pin_key(cx, &bundle.identity.public_card()).await?;
    let joined = register_and_join_rooms(cx, input, &mut bundle, file).await;
    joined.map_err(|failure| with_resume_remedy(failure.partly(), &bundle, file, rescue))?;
    let signer = bundle.clone();
    if input.keeper.is_some() {
        let issued = match deployed {
            Some(deployed) => Box::pin(register_if_lost(client, &bundle, &deployed)).await.map(|()| deployed),
            None => Box::pin(issue_service_bundle(cx, &bundle, output)).await,
        };
        bundle = issued.map_err(|failure| with_resume_remedy(failure.partly(), &bundle, file, rescue))?;
    }
    // The keeper signs in, because the device of a deployed bundle may have been retired.
    // An earlier bundle of that keeper stays the newest one until this bundle is saved or printed.
    let recording_keeper = (input.keeper.is_some() && output.is_none()).then(|| signer.identity.clone());
    if recording_keeper.is_none() {
        let recorded = bundle::record_addresses(client, &signer.identity, &bundle.nodes).await;
        recorded.map_err(|failure| with_resume_remedy(failure.partly(), &signer, file, rescue))?;
    }

    Ok(CreatedService { input, bundle, user_existed, forward_secret, recording_keeper })
}

/// Loads the credentials that an interrupted earlier run wrote to `path` for this service. `None` if the file does not
/// exist.
fn load_earlier_bundle(cx: &Context, input: &NewService, path: &Path) -> Result<Option<CredentialBundle>> {
    if path.symlink_metadata().is_err() {
        return Ok(None);
    }
    let found = match CredentialBundle::load(path) {
        Ok(bundle) if bundle.identity.handle != input.name => format!("it is the bundle of {}", bundle.identity.handle),
        Ok(bundle) if !shares_certificate(&bundle.ca, cx.credentials.ca()) => {
            "it is a bundle for another cluster".into()
        }
        Ok(bundle) => return Ok(Some(bundle)),
        Err(error) => error.to_string(),
    };
    let message = format!("{} exists already and was not overwritten ({found})", path.display());
    Err(Failure::local(message).remedy("choose another file with --out, or move the existing file away"))
}

/// Loads the service's keeper (the secret that can rotate its credentials) if an earlier run wrote one to `path`. Fails
/// if the service's existing credentials, `deployed`, do not belong to that keeper.
fn load_earlier_keeper(
    input: &NewService,
    path: &Path,
    output: Option<&Path>,
    deployed: Option<&CredentialBundle>,
) -> Result<Option<CredentialBundle>> {
    let name = &input.name;
    let keeper = bundle::load_keeper(name, path, output)?;
    let user_key = |bundle: &CredentialBundle| bundle.identity.user_key;
    if deployed.is_some() && deployed.map(user_key) != keeper.as_ref().map(user_key) {
        let path = path.display();
        return Err(Failure::local(format!("the bundle of {name} exists already, and {path} is not its keeper"))
            .remedy(format!("omit --keeper; to give the service a keeper, run: unibusctl service rotate {name}")));
    }
    Ok(keeper)
}

/// Issues the credentials with which the service will run, using its `keeper` (the secret that can rotate them). They
/// are saved to `output` if that is given.
async fn issue_service_bundle(
    cx: &Context,
    keeper: &CredentialBundle,
    output: Option<&Path>,
) -> Result<CredentialBundle> {
    let identity = bundle::keeper(&cx.client, keeper)?.current().await.during("add the service's device")?;
    let bundle = bundle::renewed(cx, identity, vec![bundle::trust_of(keeper)?]).await?;
    output.map_or(Ok(()), |path| bundle.save(path)).map_err(bundle::file_failure)?;
    Ok(bundle)
}

/// Makes the `deployed` credentials work again if the cluster does not know their device, as after a restore from an
/// earlier backup. A device that was retired or revoked stays so.
async fn register_if_lost(client: &Client, keeper: &CredentialBundle, deployed: &CredentialBundle) -> Result<()> {
    let step = "add the service's device";
    let identity = &deployed.identity;
    let (known, _) = device::devices(client, &identity.handle, step).await?;
    if known.iter().all(|device| device.id != identity.device_id()) {
        client.as_user(keeper.identity.clone()).add_device(identity).await.during(step)?;
        // This gives the device the keyrings of the service's rooms.
        bundle::keeper(client, keeper)?.current().await.during(step)?;
    }
    Ok(())
}

/// Certifies, after confirmation, each existing room that the service would refuse because of its creator. `earlier` is
/// the service's bundle, if it has one.
async fn certify_unentitled_rooms(
    cx: &Context,
    input: &NewService,
    missing: &[&Subject],
    earlier: Option<&CredentialBundle>,
) -> Result<()> {
    let client = &cx.client;
    let trust = earlier.map(bundle::trust_of).transpose()?.unwrap_or_default();
    let mut confirmed = Vec::new();
    for Membership { subject, .. } in input.rooms.iter().filter(|room| !missing.contains(&&room.subject)) {
        let step = format!("room {subject}");
        let creation = client.creation_of(subject).await.during(&step)?;
        let is_accepted = |bundle: &CredentialBundle| {
            trust.has_pin_for(&creation) || trust.accepts_without_pin(&creation, &bundle.identity)
        };
        if creation.is_entitled || earlier.is_some_and(is_accepted) {
            continue;
        }
        client.check_can_certify(&step).await?;
        creation.check_certifiable().during(&step)?;

        let members = Box::pin(sealer(client.clone())?.members_after(&creation)).await.during(&step)?;
        let members: Vec<_> = members.iter().map(|it| format!("{} ({})", it.user, role_name(it.role()))).collect();
        let consequence = format!(
            "room {subject} was created by {}, who is not entitled to create it for services. You certify it, so that all \
             services accept it. Its members will read what {} publishes there: {}",
            creation.creator,
            input.name,
            members.join(", ")
        );
        cx.confirm_loss(&consequence, subject.as_str())?;
        confirmed.push(creation);
    }
    for creation in &confirmed {
        trust::certify_room(cx, creation).await?;
    }
    Ok(())
}

/// Returns whether two PEM texts have a certificate in common. They can differ after a certificate authority is
/// renewed.
pub fn shares_certificate(ours: &str, theirs: &str) -> bool {
    let certificates = |pem: &str| CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect::<Vec<_>>();
    let theirs = certificates(theirs);
    certificates(ours).iter().any(|certificate| theirs.contains(certificate))
}

/// The rooms of a new service that need a step or a warning.
#[derive(Default)]
struct CheckedRooms<'a> {
    forward_secret: Vec<&'a Subject>,
    missing: Vec<&'a Subject>,
}

/// Checks that the caller can add a member to each of the service's rooms, before anything is changed.
async fn check_can_add_members<'a>(client: &Client, input: &'a NewService) -> Result<CheckedRooms<'a>> {
    let rooms = &input.rooms;
    let mut checked = CheckedRooms::default();
    for (index, Membership { subject, .. }) in rooms.iter().enumerate() {
        if rooms[..index].iter().any(|earlier| earlier.subject == *subject) {
            return Err(Failure::usage(format!("--room: found {subject} twice, expected each room once")));
        }
        let room = match client.room(subject).await {
            Err(error) if error.code == ErrorCode::RoomNotFound && input.new_rooms.contains(subject) => {
                checked.missing.push(subject);
                continue;
            }
            found => found.during(format!("room {subject}"))?,
        };
        if input.new_rooms.contains(subject) {
            Box::pin(sealer(client.clone())?.check_adoption(subject)).await.during("--new-room")?;
        }
        let role = room.own_role();
        if role != RoomRole::Admin {
            let message = format!("room {subject}: your role is {}, expected admin", role_name(role));
            return Err(Failure::of_code(ErrorCode::Forbidden, message).remedy(format!(
                "leave out this room, and afterwards ask one of its admins to run: unibusctl room member add \
                 {subject} NAME"
            )));
        }
        let is_encrypted = room.policy.is_some_and(|policy| policy.encrypt);
        if !is_encrypted && input.new_rooms.contains(subject) {
            let message = format!("--new-room {subject}: found a plaintext room, expected an encrypted one or none");
            return Err(Failure::of_code(ErrorCode::AlreadyExists, message)
                .remedy(format!("choose another name; to use a room that the nodes can read, pass --room {subject}")));
        }
        if is_encrypted && !room.keyrings {
            checked.forward_secret.push(subject);
        }
    }
    Ok(checked)
}

/// Fails if the service is already a member of one of its rooms, with another role than the requested one.
async fn refuse_other_roles(client: &Client, input: &NewService, missing: &[&Subject]) -> Result<()> {
    let name = &input.name;
    for Membership { subject, role } in input.rooms.iter().filter(|room| !missing.contains(&&room.subject)) {
        let members =
            bus(client.clone())?.members(subject.as_str()).await.during(format!("members of room {subject}"))?;
        if let Some(member) = members.iter().find(|member| member.user == name.as_str() && member.role() != *role) {
            let [found, wanted] = [member.role(), *role].map(role_name);
            let message = format!("room {subject}: its role there is {found}, expected {wanted}; nothing was changed");
            return Err(Failure::local(message).remedy(format!(
                "write --room {subject}:{found}, or first run: unibusctl room member role {subject} {name} {wanted}"
            )));
        }
    }
    Ok(())
}

/// Checks that no user or open invitation has the service's name, unless an interrupted earlier run created that user.
/// Returns whether the user exists.
async fn check_user_is_new_or_resumed(
    client: &Client,
    input: &NewService,
    earlier: Option<&CredentialBundle>,
) -> Result<bool> {
    let name = &input.name;
    let user = match client.user(name).await {
        Err(error) if error.code == ErrorCode::UserNotFound => {
            return invitation::refuse_invited_name(client, name).await.map(|()| false);
        }
        found => found.during(format!("user {name}"))?,
    };
    if earlier.is_none_or(|bundle| user.user_key != bundle.identity.user_key.as_bytes()[..]) {
        let message = format!("user {name} exists already, and its secret keys cannot be recovered from the cluster");
        return Err(Failure::of_code(ErrorCode::AlreadyExists, message).remedy(format!(
            "choose another name, or give the file with its bundle as --out; to add the existing user to a room, \
             run: unibusctl room member add SUBJECT {name}; to give a service a new bundle: unibusctl service rotate {name}"
        )));
    }
    if user.status() == UserStatus::Revoked {
        return Err(Failure::of_code(ErrorCode::AlreadyExists, format!("user {name} exists already and is revoked"))
            .remedy(format!("unibusctl user reinstate {name}")));
    }
    Ok(true)
}

/// Generates the identity that holds the new service's user key. It is a keeper (a separate secret for rotating the
/// credentials) if one was requested, and otherwise the device that the service runs as.
fn generate_identity(input: &NewService) -> Identity {
    match input.keeper {
        Some(_) => keeper_identity(input.name.clone(), DeviceKind::Service, now_ms(), fill),
        None => Identity::generate(input.name.clone(), DeviceKind::Service, now_ms(), fill),
    }
}

/// Registers the service's device, adds the service to its rooms, and marks the credentials `bundle` as finished.
async fn register_and_join_rooms(
    cx: &Context,
    input: &NewService,
    bundle: &mut CredentialBundle,
    file: Option<&Path>,
) -> Result<()> {
    let client = &cx.client;
    // The first sign-in publishes the device list.
    let service = client.as_user(bundle.identity.clone());
    service.who_am_i().await.during("sign in as the service")?;
    for filter in &input.creates {
        let granted = client.add_grant(&Principal::User(input.name.clone()), filter, &[Right::Create]).await;
        granted.during(format!("grant create on {}", filter.as_str()))?;
    }

    for Membership { subject, role } in &input.rooms {
        let members =
            bus(client.clone())?.members(subject.as_str()).await.during(format!("members of room {subject}"))?;
        if members.iter().all(|member| member.user != input.name.as_str()) {
            // The key is the one that was made here, whatever a node says.
            let fingerprint = sha256(bundle.identity.user_key.as_bytes());
            let added = client.add_known_member(subject, &input.name, *role, fingerprint).await;
            let added = added.during(format!("add {} to room {subject}", input.name))?;
            member::note_closed_messages(cx, added.closed_messages, subject, &input.name).await;
        }
        let shared = bus(client.clone())?.share_history(subject.as_str(), input.name.as_str()).await;
        shared.during(member::sharing_step(subject, &input.name))?;
    }

    if bundle.trust.is_none() {
        bundle.trust = Some(trust::for_new_user(cx).to_text());
        if let Some(path) = file {
            bundle.replace(path).map_err(bundle::file_failure)?;
        }
    }
    Ok(())
}

/// Adds advice to `failure` on how to finish creating the service. The credentials `bundle` are needed for that, so
/// they are passed to `rescue` to be shown unless they were saved in `file`.
fn with_resume_remedy(
    failure: Failure,
    bundle: &CredentialBundle,
    file: Option<&Path>,
    rescue: &dyn Fn(&str),
) -> Failure {
    if let Some(path) = file {
        return failure.remedy(format!("keep {}, and run the same command again to finish", path.display()));
    }
    rescue(&bundle.to_text());
    failure.remedy("to finish, save the printed bundle in a file with mode 0600, and run the command with --out FILE")
}
