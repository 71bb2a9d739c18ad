//! The `agent` commands, which create and list agents, and send them tasks.

use serde_json::{Value, json};
use unibus_client::Unibus;

use crate::base::exit::Result;
use crate::base::output::{Output, preview};
use crate::base::time::rfc3339;
use crate::operations::agents::{self, Answer, CreatedAgent, is_running, last_message_ms};
use crate::session::{Global, bus};
use crate::terminal::args::AgentCommand;
use crate::terminal::{context, value};

/// Runs an `agent` subcommand, which creates an agent, sends it a task, or lists the agents.
pub async fn run(command: &AgentCommand, global: &Global, out: Output) -> Result<()> {
    let cx = context(global, out)?;
    match command {
        AgentCommand::New { name, out: dir, plaintext } => {
            let created = Box::pin(agents::create(&cx, name, dir, *plaintext)).await?;
            out.report("agent", || created_agent_json(&created), &created.summary())
        }
        AgentCommand::Ask { name, task, wait } => {
            let task =
                value::read(task.as_str(), out).await.map_err(|failure| failure.during(format!("ask {name}")))?;
            print_answer(Box::pin(agents::ask(&cx, name, task, *wait, || {})).await?, out)
        }
        AgentCommand::List => list_agents(&bus(cx.client)?, out).await,
    }
}

fn created_agent_json(agent: &CreatedAgent) -> Value {
    let name = agent.name.as_str();
    json!({
        "name": name,
        "identity_file": agent.identity_file,
        "trust_file": agent.trust_file,
        "root_file": agent.root_file,
        "profile": name,
        "inbox": agent.inbox.as_str(),
        "outbox": agent.outbox.as_str(),
        "encrypted": agent.is_encrypted,
        "mcp": { "command": "unibusctl", "args": ["--profile", name, "mcp"] },
    })
}

fn print_answer(answer: Answer, out: Output) -> Result<()> {
    let mut summary = answer.summary();
    let Answer { task, id, thread, text, files, outcome } = answer;
    if out.out_tty {
        summary.lines = vec![text.lines().map(|line| preview(line.as_bytes(), None)).collect::<Vec<_>>().join("\n")];
    }
    let value = || json!({ "task": task, "answer": id, "thread": thread, "text": text, "files": files });
    out.report("agent_answer", value, &summary)?;
    outcome
}

async fn list_agents(bus: &Unibus, out: Output) -> Result<()> {
    let found = agents::list(bus).await?.into_iter().map(async |(name, announcements)| {
        let told_ms = last_message_ms(bus.client(), announcements.as_ref()).await;
        let is_there = is_running(bus, &name).await;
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
        out.notify("no agents\nnext: unibusctl agent new NAME");
    }
    let row = |(name, is_there, told): &(String, bool, Option<u64>)| {
        let state = if *is_there { "alive" } else { "away" };
        vec![name.clone(), state.into(), told.map_or_else(|| "-".into(), rfc3339)]
    };
    out.table(&[("name", 0), ("state", 0), ("told something", 1)], &found.iter().map(row).collect::<Vec<_>>())
}
