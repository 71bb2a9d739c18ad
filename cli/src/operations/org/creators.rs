//! Keeps `apply` from taking over a room that another user has created first, and whose members that user has chosen.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use unibus_client::Client;
use unibus_proto::subject::Subject;

use super::file::{Org, entries, get};
use super::plan::{Change, Plan};
use super::read::CONCURRENT_ROOM_READS;
use crate::base::exit::Result;
use crate::session::{During, sealer};

/// Marks as unresolved each existing room of the file whose creator is neither the caller nor entitled to it. The plan
/// then changes nothing in such a room, except that it still removes members.
pub async fn refuse_unentitled_rooms(client: &Client, present: &Org, wanted: &Org, plan: &mut Plan) -> Result<()> {
    let keys = sealer(client.clone())?;
    let mut checks = Vec::new();
    for (name, _) in entries(&wanted.rooms).filter(|(name, _)| get(&present.rooms, name).is_some()) {
        let Ok(subject) = name.parse::<Subject>() else { continue };
        let keys = &keys;
        checks.push(async move {
            let verdict = keys.check_adoption(&subject).await;
            (subject, verdict)
        });
    }

    let verdicts: Vec<_> = stream::iter(checks).buffered(CONCURRENT_ROOM_READS).collect().await;
    let mut refused = BTreeSet::new();
    for (subject, verdict) in verdicts {
        match verdict {
            Err(error) if !error.is_transient() => {
                plan.unresolved.push(error.message);
                refused.insert(subject.to_string());
            }
            verdict => verdict.during(format!("check the creator of {subject}"))?,
        }
    }
    plan.changes.retain(|change| configured_room(change).is_none_or(|subject| !refused.contains(subject)));
    Ok(())
}

/// Returns the existing room that a change configures. The removal of a member does not count.
fn configured_room(change: &Change) -> Option<&str> {
    match change {
        Change::UpdateRoom { subject, .. }
        | Change::AddMember { subject, .. }
        | Change::SetMember { subject, .. }
        | Change::PutConsumer { subject, .. }
        | Change::RemoveConsumer { subject, .. }
        | Change::PutSchedule { subject, .. }
        | Change::RemoveSchedule { subject, .. } => Some(subject),
        _ => None,
    }
}
