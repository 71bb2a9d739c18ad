//! `policy`.

use serde_json::{Value, json};
use unibus_client::{Client, Error};
use unibus_proto::v1::{ClusterPolicy, PlaintextRoom};

use crate::args::{Global, PlaintextCommand, PolicyCommand};
use crate::exit::Result;
use crate::output::{Output, count};
use crate::session::{During, Session};

/// Subjects that one line names.
const NAMED_MAX: usize = 10;

/// Runs a command of `policy`.
pub async fn run(command: &PolicyCommand, global: &Global, out: Output) -> Result<()> {
    let client = Session::open(global, out)?.client;
    let policy = match command {
        PolicyCommand::Show => return show(&client.policy().await.during("read the policy")?, out),
        PolicyCommand::Plaintext(PlaintextCommand::Allow) => ClusterPolicy::default(),
        PolicyCommand::Plaintext(PlaintextCommand::Forbid { except }) => ClusterPolicy {
            forbids_plaintext: true,
            plaintext_exceptions: except.iter().map(|filter| filter.as_str().to_owned()).collect(),
        },
    };
    client.set_policy(policy.clone()).await.during("change the policy")?;
    show(&policy, out)?;
    let remaining = rooms_against(&client, &policy).await.during("the policy is in force; list the plaintext rooms")?;
    if !remaining.is_empty() {
        out.talk(format!("warning: {}", remaining_words(&remaining)));
    }
    out.hint("next: unibusctl check posture");
    Ok(())
}

fn show(policy: &ClusterPolicy, out: Output) -> Result<()> {
    out.either("policy", || describe(policy), || in_words(policy))
}

/// The subjects of the existing plaintext rooms that the policy would not let anybody create.
pub async fn rooms_against(client: &Client, policy: &ClusterPolicy) -> std::result::Result<Vec<String>, Error> {
    if !policy.forbids_plaintext {
        return Ok(Vec::new());
    }
    let rooms = client.plaintext_rooms().await?;
    Ok(rooms.into_iter().filter(|room| is_against(policy, room)).map(|room| room.subject).collect())
}

/// Returns whether the policy would not let anybody create this room.
pub fn is_against(policy: &ClusterPolicy, room: &PlaintextRoom) -> bool {
    !room.subject.parse().is_ok_and(|subject| policy.allows_plaintext(&subject))
}

/// Names the rooms that were created before the policy forbade them.
pub fn remaining_words(subjects: &[String]) -> String {
    let named = subjects[..subjects.len().min(NAMED_MAX)].join(", ");
    let more = if subjects.len() > NAMED_MAX { ", ..." } else { "" };
    format!("the nodes can still read {} from before the policy: {named}{more}", count(subjects.len() as u64, "room"))
}

/// The policy for people.
pub fn in_words(policy: &ClusterPolicy) -> String {
    match (policy.forbids_plaintext, &policy.plaintext_exceptions[..]) {
        (false, _) => "plaintext rooms are allowed".into(),
        (true, []) => "plaintext rooms are forbidden".into(),
        (true, exceptions) => format!("plaintext rooms are forbidden, except {}", exceptions.join(", ")),
    }
}

/// The policy for programs.
pub fn describe(policy: &ClusterPolicy) -> Value {
    let plaintext = if policy.forbids_plaintext { "forbid" } else { "allow" };
    json!({ "plaintext": plaintext, "except": policy.plaintext_exceptions })
}
