//! The rule for fetched messages that a worker cannot read. None of them is acknowledged.
//!
//! | Cause | Treatment |
//! |---|---|
//! | The device refuses the whole room | The room is parked, and the message is deferred |
//! | The key is missing | It is deferred, or the nodes set it aside if it is from outside the membership |
//! | It fails verification | It becomes a dead letter |

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use unibus_proto::position::Sequence;

use super::lease::{self, Lease};
use super::source::JobSource;
use super::{JobOutcome, Notice};
use crate::e2e::{Outlook, Refusal};
use crate::{Error, Received};

/// Delay before an undecryptable message is delivered again, and before a worker retries a room that it has refused to
/// read.
const DEFER_DELAY: Duration = Duration::from_secs(30);

/// Gives the undecryptable messages of one fetch back to their consumer, as this module's documentation describes.
/// Returns the sequences of the messages that will be delivered again because their keys are missing.
pub(super) async fn settle_unreadable(
    source: &JobSource,
    unreadable: Vec<(Received, Refusal, Lease)>,
    room_refusal: Option<Error>,
) -> Result<BTreeSet<Sequence>, Error> {
    let Some((first, ..)) = unreadable.first() else { return Ok(BTreeSet::new()) };
    let subject = first.subject.clone();
    if let Some(error) = room_refusal {
        let room = first.room_id;
        // The notice has the room's reason. Any refusal other than a missing key would blame the message.
        let lacking = unreadable.iter().filter(|(_, refusal, _)| refusal.outlook() != Outlook::Never);
        let deferred = lacking.map(|(message, ..)| message.sequence).collect();
        let leases = unreadable.into_iter().map(|(.., lease)| lease).collect();
        lease::settle(leases, JobOutcome::Defer(DEFER_DELAY)).await?;
        if source.park_room(subject.clone(), room, DEFER_DELAY) {
            source.queue_notice(Notice::Parked { subject, error });
        }
        return Ok(deferred);
    }

    let mut deferred = BTreeSet::new();
    let mut without_key = Vec::new();
    let mut dead_letters = Vec::new();
    for (message, refusal, lease) in unreadable {
        if refusal.outlook() == Outlook::Never {
            dead_letters.push(async move {
                lease.give_up(&format!("{}: {refusal}", refusal.as_str())).await?;
                source.queue_notice(Notice::Unverified { message, refusal });
                Ok::<_, Error>(())
            });
        } else {
            deferred.insert(message.sequence);
            without_key.push(lease);
        }
    }
    try_join_all(dead_letters).await?;
    for sequences in lease::defer_unreadable(without_key, DEFER_DELAY).await? {
        deferred.retain(|sequence| !sequences.contains(&sequence.0));
        source.queue_notice(Notice::SetAside { subject: subject.clone(), sequences });
    }
    Ok(deferred)
}
