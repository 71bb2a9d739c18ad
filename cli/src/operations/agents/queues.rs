//! Registers an agent's consumer with work queues. A work queue keeps jobs only for existing consumers, so the cluster
//! must create the agent's consumer at the moment the agent becomes a member.

use unibus_client::{Client, ConsumerUpdate, Error};
use unibus_proto::id::ConsumerName;
use unibus_proto::subject::{Subject, SubjectFilter};

use crate::operations::envelope::INBOX_CONSUMER;

/// Sets whether the agent automatically gets a consumer in each work queue to which it is added, so that the queue
/// keeps jobs for it. This does nothing on a cluster that is too old for the setting.
pub async fn join_queues(agent: &Client, inbox: &Subject, joins: bool) -> Result<(), Error> {
    let known = agent.filter_consumers().await?;
    if joins == known.iter().any(|known| known.name == INBOX_CONSUMER && known.joins_queues) {
        return Ok(());
    }

    let name: ConsumerName = INBOX_CONSUMER.parse().expect("a name");
    let filter: SubjectFilter = inbox.as_str().parse().expect("a subject is a filter");
    if !joins {
        remove_unused_consumers(agent, inbox, &name).await?;
    }
    agent.put_filter_consumer(&filter, &name, ConsumerUpdate::default().earliest(true).joins_queues(joins)).await
}

/// Removes the agent's consumers from the work queues in which it has never taken a job.
async fn remove_unused_consumers(agent: &Client, inbox: &Subject, name: &ConsumerName) -> Result<(), Error> {
    for room in agent.list_rooms(None).await?.iter().filter(|room| room.until_acked && room.subject != inbox.as_str()) {
        let Ok(subject) = room.subject.parse::<Subject>() else { continue };
        let consumers = match agent.consumers(&subject).await {
            // The agent may only publish there.
            Err(error) if !error.is_transient() => continue,
            listed => listed?,
        };
        let Some(consumer) = consumers.iter().find(|consumer| consumer.name == INBOX_CONSUMER) else { continue };
        let members = agent.members(&subject).await?;
        let own = members.iter().find(|member| member.user == agent.identity().handle.as_str());
        if own.is_some_and(|own| consumer.next_sequence <= own.since_sequence) {
            agent.remove_consumer(&subject, name).await?;
        }
    }
    Ok(())
}
