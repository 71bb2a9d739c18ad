//! The command `node join-token`, which admits a host that presents a token as a new node. The host's keys are signed
//! on this machine, which has the plan. The nodes only relay the messages between the two.

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use unibus_client::Client;
use unibus_proto::files::JoinToken;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{Letter, NodeAdmission, NodeApplication, NodeInfo};

use super::node::print_changed_node;
use super::signer;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::random::fill;
use crate::base::stop::interrupted;
use crate::operations::Context;
use crate::operations::cluster::node;
use crate::session::During;
use crate::terminal::args::JoinTokenArgs;
use crate::terminal::commands::people::identity::creation_failure;

/// Interval at which the cluster is polled for the joining host.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time for the host to appear as a node after it has been sent its certificates. If it takes longer, the
/// problem is on the host.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `node join-token create`: issues a token, waits for a new host to present it, and adds that host as a node.
pub async fn create(cx: &Context, args: &JoinTokenArgs, out: Output) -> Result<()> {
    let client = &cx.client;
    let ca = cx.credentials.ca();
    signer::require_plan_folder(&args.plan)?;
    let nodes = client.list_nodes().await.during("make a join token")?.nodes;
    let members = nodes.into_iter().filter(node::is_member);
    let token = JoinToken::generate(ca.into(), members.map(|node| node.client_address).collect(), fill);
    // The token is valid from now on.
    client.attend_enrollment(token.id, None).await.during("make a join token")?;
    save_or_print_token(&token, args, out)?;
    tokio::select! {
        admitted = admit_host(&token, args, client, out) => print_changed_node(&node::wait(cx, admitted?).await?, out),
        () = interrupted() => {
            out.hint("the token is no longer valid");
            Err(Failure::interrupted())
        }
    }
}

fn save_or_print_token(token: &JoinToken, args: &JoinTokenArgs, out: Output) -> Result<()> {
    let file = match &args.out {
        Some(path) => {
            token.save(path).map_err(|error| creation_failure(&error))?;
            path.display().to_string()
        }
        None => {
            out.line(&token.to_line())?;
            "FILE, where FILE contains the line above and has mode 600".into()
        }
    };
    let minutes = args.expires.as_secs().div_ceil(60);
    out.hint(format!(
        "run this on the new host: unibus-node join {file}\nwaiting up to {minutes} min for the host; Ctrl-C cancels \
         the token"
    ));
    Ok(())
}

/// Waits for a host to apply with `token`, sends it its certificates, and adds it to the cluster once it runs as a
/// node.
async fn admit_host(token: &JoinToken, args: &JoinTokenArgs, client: &Client, out: Output) -> Result<NodeInfo> {
    let application = wait_for_host_application(token, args.expires, client).await?;
    out.hint(format!("{} uses the token", application.host));
    let application_hash = Bytes::copy_from_slice(&sha256(&application.encode_to_vec()));
    let healed = fetch_spare_ids_in_use(args, client).await?;
    let mut options: Vec<&str> = healed.iter().flat_map(|id| ["--healed", id]).collect();
    options.extend(args.name.iter().flat_map(|name| ["--name", name]));
    options.extend(args.replaces.iter().flat_map(|node| ["--replaces", node]));
    let admission = match signer::sign_node_keys(&args.plan, &options, &application).await {
        Ok(admission) => NodeAdmission { application_hash, ..admission },
        Err(failure) => {
            let refusal = NodeAdmission { refusal: failure.message.clone(), application_hash, ..Default::default() };
            resend_answer_for(Duration::from_secs(2), token.write(&refusal), token, client).await?;
            return Err(failure);
        }
    };
    wait_for_node_to_start(token.write(&admission), token, client, &admission, out).await?;
    let (name, id) = (&admission.name, admission.node_id.to_string());
    match &args.replaces {
        Some(old) => client.replace_node(old, &id).await.during(format!("replace node {old} with {name}")),
        None => client.add_node(&id).await.during(format!("add node {name}")),
    }
}

/// Returns the ids of the spare identities that are in use. A node takes such an identity to rejoin after losing its
/// disk. A joining host needs these ids to reach those nodes, and only the cluster knows them.
async fn fetch_spare_ids_in_use(args: &JoinTokenArgs, client: &Client) -> Result<Vec<String>> {
    let members = client.topology().await.during("answer the new host")?.nodes;
    let spares = signer::read_inventory(&args.plan)?.nodes.into_iter().flat_map(|node| node.spares);
    let in_use = spares.filter(|spare| members.iter().any(|member| member.node_id == spare.node_id));
    Ok(in_use.map(|spare| spare.node_id.to_string()).collect())
}

async fn wait_for_host_application(token: &JoinToken, duration: Duration, client: &Client) -> Result<NodeApplication> {
    let begun = Instant::now();
    while begun.elapsed() < duration {
        let letter = client.attend_enrollment(token.id, None).await.during("wait for the new host")?;
        if let Some(application) = letter.and_then(|letter| token.read(&letter)) {
            return Ok(application);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Failure::local("no node was added: the join token expired before any host used it")
        .remedy("create another token"))
}

async fn resend_answer_for(duration: Duration, answer: Letter, token: &JoinToken, client: &Client) -> Result<()> {
    let begun = Instant::now();
    while begun.elapsed() < duration {
        client.attend_enrollment(token.id, Some(answer.clone())).await.during("answer the new host")?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Keeps sending `answer`, the reply with the new host's certificates, until that host runs as a node and asks to join
/// the cluster.
async fn wait_for_node_to_start(
    answer: Letter,
    token: &JoinToken,
    client: &Client,
    admission: &NodeAdmission,
    out: Output,
) -> Result<()> {
    let NodeAdmission { name, node_id, .. } = admission;
    let (begun, mut told) = (Instant::now(), false);
    loop {
        resend_answer_for(POLL_INTERVAL, answer.clone(), token, client).await?;
        let nodes = client.list_nodes().await.during(format!("wait for node {name}"))?.nodes;
        if nodes.iter().any(|node| node.node_id == *node_id) {
            return Ok(());
        }
        if !told {
            out.hint(format!("signed the new host's keys; waiting for the host to start as node {name} ({node_id})"));
            told = true;
        }
        if begun.elapsed() > START_TIMEOUT {
            let message = format!(
                "timed out waiting for node {name}: the new host received its certificates, but the node has not \
                 asked to join the cluster"
            );
            return Err(Failure::local(message).partly().remedy(format!(
                "check the output of unibus-node on that host; once the node is running, run `unibusctl node add \
                 {name}` or `unibusctl node replace OLD --with {name}`"
            )));
        }
    }
}
