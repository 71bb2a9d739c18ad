//! Creates an agent: its identity, user, rooms, inbox and profile.

use std::path::{Path, PathBuf};

use unibus_client::{Credentials, ProfileChoice, Start, Unibus};
use unibus_host::files::{FileError, Identity, Profile, root_path, trust_path};
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{ConsumerSettings, DeviceKind, UserRole};

use super::{join_queues, rooms};
use crate::base::exit::{Failure, Happened, Result};
use crate::base::random::fill;
use crate::base::time::now_ms;
use crate::base::warning::WarningCode;
use crate::operations::envelope::{AgentRoom, INBOX_CONSUMER};
use crate::operations::people::root::pass_head_on;
use crate::operations::people::{invitation, trust, user};
use crate::operations::{Context, Summary};
use crate::session::follow::known_addresses;
use crate::session::profile::{ProfileStore, absolute};
use crate::session::{During, bus};

/// The result of creating an agent, or of finishing an interrupted creation.
pub struct CreatedAgent {
    pub name: Handle,
    pub inbox: Subject,
    pub outbox: Subject,
    pub identity_file: String,
    pub trust_file: Option<String>,
    pub root_file: String,
    pub is_encrypted: bool,
    wants_plaintext: bool,
    /// The name of the spare admin (a second admin that new rooms get by default), if that user can read the agent's
    /// inbox.
    spare_admin: Option<String>,
}

/// Creates an agent that belongs to the caller, and writes its identity file into `dir`.
pub async fn create(cx: &Context, name: &Handle, dir: &Path, plaintext: bool) -> Result<CreatedAgent> {
    let client = &cx.client;
    let step = format!("make the agent {name}");
    let inbox = AgentRoom::In.of_user(name).map_err(Failure::usage)?;
    let outbox = AgentRoom::Out.of_user(name).map_err(Failure::usage)?;
    let path = dir.join(format!("{name}.identity"));
    let profiles = ProfileStore::of_user()?;
    refuse_conflicting_profile(&profiles, name, &path, &step)?;
    if plaintext {
        rooms::require_plaintext_allowed(client, name, &step).await?;
    }
    client.check_can_certify(&step).await.during(&step)?;
    invitation::refuse_invited_name(client, name).await.map_err(|failure| failure.during(&step))?;

    // The keys are on disk before the user exists, so that an interruption cannot leave a user without keys.
    let is_new_file = path.symlink_metadata().is_err();
    let identity = create_or_load_identity(name, &client.identity().handle, &path)?;
    let added = client.add_user(&identity.public_card(), UserRole::Member).await.during(&step);
    if is_new_file && added.as_ref().is_err_and(|failure| failure.happened == Happened::No) {
        std::fs::remove_file(&path).ok();
    }
    let is_new = added?.created;
    user::pin_key(cx, &identity.public_card()).await?;
    if is_new && trust_path(&path).exists() {
        // It names another cluster.
        let earlier = trust_path(&path).with_extension("trust.earlier");
        std::fs::rename(trust_path(&path), &earlier)?;
        cx.notify(format!(
            "note: the agent's trust file was made for another cluster, and is now {}",
            earlier.display()
        ));
    }
    if is_new && identity.root().is_some() {
        // It is the root of another cluster.
        std::fs::remove_file(root_path(&path))?;
    }
    let root = client.root().await.during(&step)?;
    root.save_beside(&path).map_err(|error| Failure::local(format!("save the root: {error}")))?;
    let head = pass_head_on(client, &path).await?;
    let agent = client.as_user(identity.with_root(Some(root)).with_access_head(head));
    let as_agent = Unibus::from_client(agent.clone()).keys_in_memory().trusting(Credentials::trust_beside(&path)?);
    // The trust file is the last thing that a run writes.
    let is_complete = !is_new && trust_path(&path).exists();
    let is_encrypted =
        Box::pin(rooms::set_up_agent_rooms(cx, &bus(client.clone())?, &as_agent, plaintext, is_complete, &step))
            .await?;

    let consumer = INBOX_CONSUMER.parse().expect("a name");
    let made = agent.change_consumer(&inbox, &consumer, ConsumerSettings::default(), Some(Start::Earliest), false);
    made.await.during(&step)?;
    if let Err(error) = Box::pin(join_queues(&agent, &inbox, true)).await {
        cx.warn(
            WarningCode::StepFailed
                .with(format!("work queues keep no jobs for {name} until the agent runs: {}", error.message)),
        );
    }
    let profile = Profile::new(absolute(&path)?, find_or_write_ca_file(cx, &path)?, known_addresses(cx.credentials));
    // A profile that is in use because it is the only one would no longer be.
    if let Some((only, ProfileChoice::Only)) = profiles.choose_name(None)? {
        profiles.set_current(&only)?;
    }
    profiles.save(name.as_str(), &profile)?;
    let trust_file = match trust_path(&path) {
        // An earlier run has written it.
        earlier if earlier.exists() => Some(earlier.display().to_string()),
        _ => trust::write_beside(cx, &path, Ok(trust::for_new_user(cx))),
    };

    let members = Box::pin(as_agent.members(inbox.as_str())).await.unwrap_or_default();
    let spare_admin = members.into_iter().find(|member| member.key_fingerprint == root.0[..]).map(|member| member.user);
    Ok(CreatedAgent {
        name: name.clone(),
        inbox,
        outbox,
        identity_file: path.display().to_string(),
        trust_file,
        root_file: root_path(&path).display().to_string(),
        is_encrypted,
        wants_plaintext: plaintext,
        spare_admin,
    })
}

impl CreatedAgent {
    /// Summarises the result for the user.
    pub fn summary(&self) -> Summary {
        let Self { name, inbox, outbox, identity_file, .. } = self;
        let protection = match (self.is_encrypted, self.wants_plaintext) {
            (true, false) => "the agent's rooms are encrypted; `unibusctl grant list` shows who may send it tasks",
            (true, true) => "note: the agent's rooms exist already, and stay encrypted",
            (false, true) => "note: the agent's rooms are plaintext, so the nodes can read its tasks",
            (false, false) => {
                "note: the agent's rooms exist already and stay plaintext, so the nodes can read its tasks"
            }
        };
        let mut summary = Summary::line(format!("{name}\t{inbox}\t{outbox}")).hint(protection);
        if let Some(spare) = &self.spare_admin {
            summary = summary.hint(format!(
                "note: the spare admin {spare} can read its tasks too; to end that, run: unibusctl room member remove \
                 {inbox} {spare}"
            ));
        }
        summary.hint(format!(
            "the agent's identity file is {identity_file} (secret, mode 0600), and its profile is {name}\nnext: add \
             this to the configuration of the agent's MCP client: {{\"mcpServers\": {{\"unibus\": {{\"command\": \
             \"unibusctl\", \"args\": [\"--profile\", \"{name}\", \"mcp\"]}}}}}}"
        ))
    }
}

/// Refuses to replace a profile that signs in with another identity file.
fn refuse_conflicting_profile(profiles: &ProfileStore, name: &Handle, identity: &Path, step: &str) -> Result<()> {
    let Ok(known) = profiles.load(name.as_str()) else { return Ok(()) };
    let Ok(known) = known.identity.canonicalize() else { return Ok(()) };
    if identity.canonicalize().is_ok_and(|identity| identity == known) {
        return Ok(());
    }
    let message =
        format!("{step}: the profile {name} exists, and signs in with {}; nothing was changed", known.display());
    Err(Failure::local(message).remedy(format!(
        "for the same agent, give that file's directory with --out. For another one, choose another name, or run \
         `unibusctl profile remove {name}`"
    )))
}

/// Returns the path of the CA certificate for the agent's profile. If the caller has no profile to take it from, the
/// certificate is written beside the agent's identity file.
fn find_or_write_ca_file(cx: &Context, identity: &Path) -> Result<PathBuf> {
    if let Some(chosen) = cx.chosen {
        return Ok(chosen.profile.ca.clone());
    }
    let path = identity.with_extension("ca.crt");
    std::fs::write(&path, cx.credentials.ca())
        .map_err(|error| Failure::local(format!("write {}: {error}", path.display())))?;
    absolute(&path)
}

/// Generates the agent's identity and saves it at `path`, or loads the one that an earlier run has saved there.
fn create_or_load_identity(name: &Handle, owner: &Handle, path: &Path) -> Result<Identity> {
    let mut identity = Identity::generate(name.clone(), DeviceKind::Agent, now_ms(), fill);
    identity.owner = Some(owner.clone());
    let refused = |error: &FileError| {
        Failure::local(format!("new identity: {error}")).remedy(format!("unibusctl agent new {name} --out ANOTHER_DIR"))
    };
    match identity.save(path) {
        Ok(()) => Ok(identity),
        Err(FileError::Exists { .. }) => match Identity::load(path) {
            Ok(known) if known.handle == *name => Ok(known),
            _ => Err(refused(&FileError::Exists { path: path.into() })),
        },
        Err(error) => Err(refused(&error)),
    }
}
