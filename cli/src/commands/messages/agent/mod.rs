//! `agent`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use unibus_client::{Client, ErrorCode, Start};
use unibus_proto::files::{FileError, Identity, Profile, trust_path};
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{ConsumerSettings, DeviceKind, Right, RoomPolicy, UserRole, delivery};

use crate::args::{AgentCommand, Global};
use crate::commands::people::identity::{fill, refused};
use crate::commands::people::trust;
use crate::envelope::{INBOX, Place};
use crate::exit::{Failure, Result};
use crate::output::Output;
use crate::profile::{Store, absolute};
use crate::session::{During, Session};
use crate::time::{now_ms, rfc3339};

/// An agent that is not found within this time is away.
const LOOK: Duration = Duration::from_secs(3);

/// Runs a command of `agent`.
pub async fn run(command: &AgentCommand, global: &Global, out: Output) -> Result<()> {
    let session = Session::open(global, out)?;
    match command {
        AgentCommand::New { name, out: dir } => new(&session, name, dir, out).await,
        AgentCommand::List => list(&session.client, out).await,
    }
}

async fn new(session: &Session, name: &Handle, dir: &Path, out: Output) -> Result<()> {
    let (client, step) = (&session.client, format!("make the agent {name}"));
    let [inbox, outbox, live] = rooms(name).map_err(Failure::usage)?;
    let path = dir.join(format!("{name}.identity"));
    let profiles = Store::of_user()?;
    let identity = identity(name, &client.identity().handle, &path)?;
    client.add_user(&identity.public_card(), UserRole::Member).await.during(&step)?;
    for (room, persist) in [(&inbox, true), (&outbox, true), (&live, false)] {
        let policy = RoomPolicy { persist, ..RoomPolicy::default() };
        match client.create_room(room, policy).await {
            // An earlier run has created it.
            Err(error) if error.code == ErrorCode::AlreadyExists => {}
            made => drop(made.during(&step)?),
        }
    }
    let own = filter(&format!("agent.{name}.*"));
    let grants = [
        (Principal::User(name.clone()), own, &[Right::Publish, Right::Subscribe][..]),
        (Principal::Role(UserRole::Member), filter("agent.*.in"), &[Right::Publish]),
        (Principal::Role(UserRole::Member), filter("agent.*.out"), &[Right::Subscribe]),
        (Principal::Role(UserRole::Member), filter("agent.*.live"), &[Right::Publish]),
    ];
    for (to, filter, rights) in grants {
        client.add_grant(&to, &filter, rights).await.during(&step)?;
    }
    let agent = client.as_user(identity);
    let consumer = INBOX.parse().expect("a name");
    let made = agent.change_consumer(&inbox, &consumer, ConsumerSettings::default(), Some(Start::Earliest), false);
    made.await.during(&step)?;
    let profile = Profile::new(absolute(&path)?, ca_file(session, &path)?, session.credentials.nodes().into());
    profiles.save(name.as_str(), &profile)?;
    let trust_file = match trust_path(&path) {
        // An earlier run has written it.
        earlier if earlier.exists() => Some(earlier.display().to_string()),
        _ => trust::write_beside(&path, trust::of_new_user(client, agent, Vec::new()).await, out),
    };
    let file = path.display().to_string();
    let value = || {
        json!({
            "name": name.as_str(),
            "identity_file": file,
            "trust_file": trust_file,
            "profile": name.as_str(),
            "inbox": inbox.as_str(),
            "outbox": outbox.as_str(),
            "mcp": { "command": "unibusctl", "args": ["--profile", name.as_str(), "mcp"] },
        })
    };
    out.either("agent", value, || format!("{name}\t{inbox}\t{outbox}"))?;
    out.hint(format!(
        "the agent's identity file is {file} (secret, mode 0600), and its profile is {name}\nnext: add this to the \
         configuration of the agent's MCP client: {{\"mcpServers\": {{\"unibus\": {{\"command\": \"unibusctl\", \
         \"args\": [\"--profile\", \"{name}\", \"mcp\"]}}}}}}"
    ));
    Ok(())
}

/// The certificate authority file for the agent's profile. If the caller has no profile, it is written beside the
/// agent's identity file.
fn ca_file(session: &Session, identity: &Path) -> Result<PathBuf> {
    if let Some(chosen) = session.chosen {
        return Ok(chosen.profile.ca.clone());
    }
    let path = identity.with_extension("ca.crt");
    std::fs::write(&path, session.credentials.ca())
        .map_err(|error| Failure::local(format!("write {}: {error}", path.display())))?;
    absolute(&path)
}

fn rooms(name: &Handle) -> std::result::Result<[Subject; 3], String> {
    let [inbox, outbox, live] = Place::ALL.map(|place| place.of_user(name));
    Ok([inbox?, outbox?, live?])
}

fn filter(text: &str) -> SubjectFilter {
    text.parse().expect("a filter")
}

/// The agent's identity: a new one, or that of an earlier run.
fn identity(name: &Handle, owner: &Handle, path: &Path) -> Result<Identity> {
    let mut identity = Identity::generate(name.clone(), DeviceKind::Agent, now_ms(), fill);
    identity.owner = Some(owner.clone());
    match identity.save(path) {
        Ok(()) => Ok(identity),
        Err(FileError::Exists { .. }) => match Identity::load(path) {
            Ok(known) if known.handle == *name => Ok(known),
            _ => Err(refused(&FileError::Exists { path: path.into() })),
        },
        Err(error) => Err(refused(&error)),
    }
}

async fn list(client: &Client, out: Output) -> Result<()> {
    let step = "list the agents";
    let rooms = client.list_rooms(Some(&filter("agent.*.out"))).await.during(step)?;
    let names = rooms.iter().filter_map(|room| {
        let name = room.subject.strip_prefix("agent.")?.strip_suffix(".out")?;
        Some((name.to_owned(), room))
    });
    let found = names.map(async |(name, room)| {
        let told_ms = last_ms(client, room).await;
        let is_there = is_there(client, &name).await;
        (name, is_there, told_ms)
    });
    let found = futures::future::join_all(found).await;
    if out.json {
        let agents: Vec<_> = found
            .iter()
            .map(|(name, is_there, told)| json!({ "name": name, "alive": is_there, "told": told.map(rfc3339) }))
            .collect();
        return out.object("agent_list", json!({ "agents": agents }));
    }
    if found.is_empty() {
        out.talk("no agents\nnext: unibusctl agent new NAME");
    }
    let row = |(name, is_there, told): &(String, bool, Option<u64>)| {
        let state = if *is_there { "alive" } else { "away" };
        vec![name.clone(), state.into(), told.map_or_else(|| "-".into(), rfc3339)]
    };
    out.table(&[("name", 0), ("state", 0), ("told something", 1)], &found.iter().map(row).collect::<Vec<_>>())
}

/// Returns whether a program listens as the agent: a message to its ephemeral room reaches a node with subscribers.
async fn is_there(client: &Client, name: &str) -> bool {
    let Ok(room) = Place::Live.of(name) else { return false };
    let look = async {
        let publisher = client.publisher(&room).patience(LOOK).open().await?;
        publisher.send("").await
    };
    matches!(tokio::time::timeout(LOOK, look).await, Ok(Ok(ack)) if ack.sent_to.is_some_and(|nodes| nodes > 0))
}

/// Time at which the newest message of a room was stored.
async fn last_ms(client: &Client, room: &unibus_proto::v1::Room) -> Option<u64> {
    let subject: Subject = room.subject.parse().ok()?;
    let newest = client.fetch(&subject, room.head, 1).await.ok()?.deliveries.pop()?;
    matches!(newest.entry, Some(delivery::Entry::Message(_))).then_some(newest.time_ms)
}
