//! Creates and lists agents, checks whether they are running, and sends them tasks.

mod ask;
mod create;
mod queues;
mod rooms;

use std::collections::BTreeMap;
use std::time::Duration;

use unibus_client::{Client, Unibus};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{Room, delivery};

pub use self::ask::{Answer, ask};
pub use self::create::{CreatedAgent, create};
pub use self::queues::join_queues;
use self::rooms::parse_valid_filter;
use crate::base::exit::Result;
use crate::operations::envelope::AgentRoom;
use crate::session::During;

/// Timeout for checking whether an agent is running. The first check must store encryption keys for the agent's room,
/// which takes several round trips.
const PRESENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Lists the agents that the caller can see, by name. The value is the room in which the agent publishes its
/// announcements, or `None` if the caller may not read that room.
pub async fn list(bus: &Unibus) -> Result<BTreeMap<String, Option<Room>>> {
    let rooms = bus.client().list_rooms(Some(&parse_valid_filter("agent.*.*"))).await.during("list the agents")?;
    let mut agents = BTreeMap::new();
    for room in &rooms {
        let Some((name, place)) = room.subject.strip_prefix("agent.").and_then(|rest| rest.split_once('.')) else {
            continue;
        };
        if place == AgentRoom::Out.as_str() {
            agents.insert(name.to_owned(), Some(room.clone()));
        } else if place == AgentRoom::Live.as_str() {
            // A user who may not read an agent's announcements can still see whether it runs.
            agents.entry(name.to_owned()).or_default();
        }
    }
    Ok(agents)
}

/// Returns whether the agent `name` is running. It sends a message to the agent's ephemeral room, and checks whether
/// any node has a subscriber for it.
pub async fn is_running(bus: &Unibus, name: &str) -> bool {
    let Ok(room) = AgentRoom::Live.of(name) else { return false };
    let look = async {
        let publisher = bus.publisher_with(room.as_str(), |publisher| publisher.patience(PRESENCE_TIMEOUT)).await?;
        publisher.send("").await
    };
    matches!(
        tokio::time::timeout(PRESENCE_TIMEOUT, look).await,
        Ok(Ok(ack)) if ack.sent_to.is_some_and(|nodes| nodes > 0)
    )
}

/// Returns the time of the room's newest entry, in milliseconds since the Unix epoch. `None` if that entry is not a
/// message, or cannot be fetched.
pub async fn last_message_ms(client: &Client, room: Option<&Room>) -> Option<u64> {
    let room = room?;
    let subject: Subject = room.subject.parse().ok()?;
    let newest = client.fetch(&subject, room.head, 1).await.ok()?.deliveries.pop()?;
    matches!(newest.entry, Some(delivery::Entry::Message(_))).then_some(newest.time_ms)
}
