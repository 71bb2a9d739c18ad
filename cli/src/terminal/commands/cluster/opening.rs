//! The command `trust open`, which opens a restored or recovered cluster. The SDK decides what is replayed; this file
//! gives it the keys, shows its plan and asks.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use unibus_client::opening::{self, Authority, Change, Left, Opening, Plan, Repeated, Source};
use unibus_client::{Client, ClientConfig, Credentials, Environment, Platform as _, TokioPlatform, Unibus};
use unibus_host::files::Identity;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::Handle;
use unibus_proto::restore;
use unibus_proto::v1::DeviceKind;

use super::plan_folder;
use crate::base::exit::{Failure, Result};
use crate::base::output::{Output, count};
use crate::base::time::{now_ms, rfc3339};
use crate::base::warning::WarningCode;
use crate::session::follow::known_addresses;
use crate::session::{self, During, Session};
use crate::terminal::args::{Global, TrustOpenArgs};
use crate::terminal::dialog::confirm_loss;

const STEP: &str = "open the cluster";
/// The address under which a client knows the node behind a local socket. It is never resolved.
const SOCKET_ADDRESS: &str = "local:0";
/// Name of the root's credential bundle in a plan.
const ROOT_FILE: &str = "recovery.credentials";
/// The consequences of an opening through the socket.
const UNSIGNED_NOTE: &str = "without the plan, nothing signs the notice of the restore. In rooms, only removals and \
    demotions take effect, and the commands for the rest follow the opening. A device that has seen a lost change of a \
    room refuses that room until it runs `unibusctl room accept-restore ROOM`";

/// Runs `trust open`. The exit code is 3 if it names steps that remain.
pub async fn run(args: &TrustOpenArgs, global: &Global, out: Output) -> Result<()> {
    if let Some(name) = global.node.iter().find(|node| !node.contains(':')) {
        return Err(Failure::usage(format!("--node: found the name {name}, which a closed cluster does not resolve"))
            .remedy("give the node's host:port, or leave out --node"));
    }
    let authority: Authority = match args.socket {
        Some(_) => Arc::new(|_: &[u8]| Vec::new()),
        None => load_authority(&args.plan)?,
    };
    let session = match Session::open(global, out) {
        // A node's host need not have any credentials.
        Err(failure) if args.socket.is_some() && global.profile.is_none() && !session::uses_environment(global) => {
            out.notify(format!("note: going on without your identity and its journal: {}", failure.message));
            None
        }
        session => Some(session?),
    };
    let root = session.as_ref().map(|session| load_root(&args.plan, session.credentials)).transpose()?.flatten();
    let client = match (&args.socket, &session) {
        (None, Some(session)) => session.client.clone(),
        (socket, _) => connect_to_socket(socket.as_deref().expect("only a socket needs no session"), &session, global),
    };

    let with_everybody = || {
        let opening = Opening::new(&client, authority.clone());
        root.iter().fold(opening, |opening, root| opening.sealing_with(root.identity().clone()))
    };
    let opening = args.without.iter().cloned().fold(with_everybody(), Opening::without);
    let planned = Box::pin(opening.plan()).await.during(STEP);
    let mut plan = planned.map_err(|failure| explain_unreachable_socket(failure, args.socket.as_deref()))?;
    if let Some(plan) = &mut plan {
        for user in &args.without {
            if plan.users.iter().any(|access| access.user == user.as_str()) {
                add_step_to_revoke(plan, user);
            } else {
                Box::pin(require_signer(with_everybody(), user)).await?;
            }
        }
        if args.socket.is_some() {
            plan.left.append(&mut plan.by_hand);
            plan.warnings.push(UNSIGNED_NOTE.into());
        }
        out.notify(describe_plan(plan));
        confirm_loss(global, out, "the cluster will serve these users", "open")
            .map_err(|failure| failure.during(STEP))?;
        Box::pin(opening.open(plan)).await.during(STEP)?;
    }

    let repeated = match &session {
        Some(session) => Some(Box::pin(repeat_room_changes(session, root.as_ref(), global)).await?),
        None => None,
    };
    print_result(plan.as_ref(), repeated.as_ref(), out)
}

/// Says that a user of `--without` keeps access, and names the step that ends it.
fn add_step_to_revoke(plan: &mut Plan, user: &Handle) {
    let what = format!("{user} still has access, so a device with that key can sign the ignored changes again");
    plan.warnings.push(what.clone());
    plan.left.push(Left { what, command: format!("unibusctl user revoke {user}") });
}

/// Fails unless `opening` would replay a change that `user` has signed. A misspelt name in `--without` would otherwise let
/// a thief's changes pass.
async fn require_signer(opening: Opening, user: &Handle) -> Result<()> {
    // The journals have been handed in already.
    let opening = opening.waiting(Duration::ZERO);
    let changes = Box::pin(opening.plan()).await.during(STEP)?.map(|plan| plan.changes).unwrap_or_default();
    if changes.iter().any(|change| change.signer == user.as_str()) {
        return Ok(());
    }
    let message = format!("--without: found {user}, expected a user who has access or has signed a replayed change");
    let remedy = "correct the name, or leave it out; `unibusctl trust open` shows the signers before it asks";
    Err(Failure::usage(message).remedy(remedy).during(STEP))
}

/// Replaces the failure to reach a node with the reason why its `socket` takes no connection.
fn explain_unreachable_socket(failure: Failure, socket: Option<&Path>) -> Failure {
    let Some(socket) = socket.filter(|_| failure.code == ErrorCode::Unreachable.as_str()) else { return failure };
    let Err(error) = UnixStream::connect(socket) else { return failure };
    Failure { message: format!("{STEP}: connect to the socket {}: {error}", socket.display()), ..failure }
        .remedy("name admin.sock in the data directory of a running node, and run the command as root")
}

/// Returns a signer with all client authorities of the plan. While an authority is being replaced, some devices trust only
/// one of them.
fn load_authority(plan: &Path) -> Result<Authority> {
    let keys = plan_folder::read_client_authority_keys(plan).map_err(|mut failure| {
        if let Some(remedy) = &mut failure.remedy {
            remedy.push_str("; if the plan is lost, add --socket DATA_DIR/admin.sock, as root on a node's host");
        }
        failure.during(STEP)
    })?;
    Ok(Arc::new(move |message: &[u8]| keys.iter().filter_map(|key| restore::sign(key, message)).collect()))
}

/// Loads the root's bundle if the plan has it. The `operator` gives the addresses and the authority, because those in the
/// bundle may be from before the restore.
fn load_root(plan: &Path, operator: &Credentials) -> Result<Option<Credentials>> {
    let file = plan.join(ROOT_FILE);
    if !file.exists() {
        return Ok(None);
    }
    let variables = [
        ("UNIBUS_CREDENTIALS_FILE", file.into_os_string()),
        ("UNIBUS_CA", operator.ca().into()),
        ("UNIBUS_NODES", known_addresses(operator).join(",").into()),
    ];
    Ok(Some(Environment::of(variables).load_variables()?))
}

fn connect_to_socket(socket: &Path, session: &Option<Session>, global: &Global) -> Client {
    let credentials = session.as_ref().map(|session| session.credentials);
    let platform = TokioPlatform::new(credentials.map_or("", Credentials::ca)).through_local_socket(socket);
    // The opening never signs in, so an identity that the cluster does not know will do.
    let generate = || {
        let handle = "operator".parse().expect("the word is a handle");
        Identity::generate(handle, DeviceKind::Person, now_ms(), |buffer| platform.fill_random(buffer))
    };
    let identity = credentials.map_or_else(generate, |credentials| credentials.identity().clone());
    let config = ClientConfig::new([SOCKET_ADDRESS]).pinned(Some(SOCKET_ADDRESS.into())).patience(global.timeout);
    let client = Client::unconnected(platform, config, identity);
    session::attach_journal(&client);
    client
}

/// Repeats the lost changes of rooms that this machine had signed, as the operator and as the root.
async fn repeat_room_changes(session: &Session, root: Option<&Credentials>, global: &Global) -> Result<Repeated> {
    let mut buses: Vec<Unibus> = vec![session::bus(session.client.clone())?];
    if let Some(root) = root {
        let client = root.client(|config| config.patience(global.timeout));
        client.add_nodes(&global.node);
        session::attach_journal(&client);
        buses.push(root.bus(client));
    }
    Box::pin(opening::repeat(&buses))
        .await
        .during("repeat the lost changes of rooms")
        .map_err(|failure| failure.partly().remedy("the cluster is open; to finish, run `unibusctl trust open` again"))
}

fn describe_plan(plan: &Plan) -> String {
    let mut lines = vec![format!("The cluster has lost its changes since {}.", rfc3339(plan.lost_from_ms))];
    let describe_source = |source: &Source| {
        let holder = source.user.as_ref().map_or("this machine".into(), |user| format!("a device of {user}"));
        format!("  {holder}, until {}", rfc3339(source.known_until_ms))
    };
    // A device that has never read the access log knows nothing.
    let sources: Vec<_> = plan.sources.iter().filter(|source| source.known_until_ms > 0).collect();
    if !sources.is_empty() {
        lines.push("Later changes of access are known from:".into());
        lines.extend(sources.into_iter().map(describe_source));
    }
    if !plan.changes.is_empty() {
        lines.push("These changes will be replayed:".into());
        lines.extend(plan.changes.iter().map(|change| format!("  {} (signed by {})", change.text, change.signer)));
    }
    if plan.changes.iter().any(|change| change.is_foreign && change.is_loss) {
        lines.push("If a thief has signed one of them, run `unibusctl trust open --without USER` instead.".into());
    }
    lines.extend(plan.warnings.iter().map(|warning| format!("note: {warning}")));

    let own_ms = plan.known_until_ms();
    let known_until = match plan.sources.iter().map(|source| source.known_until_ms).max().filter(|ms| *ms > own_ms) {
        Some(claimed_ms) => format!("{}, but after {} only from other devices", rfc3339(claimed_ms), rfc3339(own_ms)),
        None => rfc3339(own_ms),
    };
    lines.push(format!("Access is known until {known_until}. These users will have access:"));
    for (title, is_admin) in [("admins", true), ("members", false)] {
        let users: Vec<&str> = plan.users.iter().filter(|it| it.is_admin == is_admin).map(|it| &*it.user).collect();
        if !users.is_empty() {
            lines.push(format!("  {title}: {}", users.join(", ")));
        }
    }
    lines.join("\n")
}

fn print_result(plan: Option<&Plan>, repeated: Option<&Repeated>, out: Output) -> Result<()> {
    let done = repeated.map_or(&[][..], |repeated| &repeated.done);
    let mut left: Vec<&Left> = plan.iter().flat_map(|it| &it.left).collect();
    if let Some(repeated) = repeated {
        left.extend(plan.iter().flat_map(|plan| repeated.skipped(plan)).chain(&repeated.left));
    }
    let to_json = || {
        let change = |it: &Change| json!({ "change": it.text, "signer": it.signer, "is_loss": it.is_loss });
        let changes: Vec<Value> = plan.iter().flat_map(|plan| &plan.changes).map(change).collect();
        let users = plan.iter().flat_map(|plan| &plan.users);
        json!({
            "opened": plan.is_some(),
            "lost_from": plan.map(|plan| rfc3339(plan.lost_from_ms)),
            "known_until": plan.map(|plan| rfc3339(plan.known_until_ms())),
            "changes": changes,
            "users": users.map(|it| json!({ "user": it.user, "is_admin": it.is_admin })).collect::<Vec<_>>(),
            "repeated": done,
            "left": left.iter().map(|it| json!({ "what": it.what, "command": it.command })).collect::<Vec<_>>(),
        })
    };
    out.json_or_text("trust_open", to_json, || match plan {
        Some(plan) => format!("the cluster is open, for {}", count(plan.users.len() as u64, "user")),
        None => "the cluster is open already".into(),
    })?;

    done.iter().for_each(|step| out.hint(format!("repeated: {step}")));
    repeated.iter().flat_map(|repeated| &repeated.notes).for_each(|note| out.notify(format!("note: {note}")));
    for Left { what, command } in left {
        out.warn_of_undone(WarningCode::HistoryCut.with(format!("{what}; run: {command}")));
    }
    Ok(())
}
