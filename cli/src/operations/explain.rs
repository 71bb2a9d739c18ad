//! Explains why this device can or cannot read a message.

use unibus_client::e2e::{Opened, Refusal};
use unibus_client::{Received, Unibus};

use crate::base::exit::Result;
use crate::operations::state::times::fired_early;
use crate::session::During;

/// Says whether a message was encrypted or signed, and why this device can or cannot read it.
pub struct Explanation {
    /// True if the message was encrypted.
    pub was_sealed: bool,
    /// True if the message is plaintext with its sender's signature.
    pub is_signed: bool,
    /// The explanation for the user, with a remedy if the message cannot be read.
    pub words: String,
}

impl Explanation {
    /// Explains a message that was read with `bus`.
    pub async fn of(bus: &Unibus, opened: &Opened, step: &str) -> Result<Self> {
        let Opened { message, refusal, is_plain } = opened;
        let is_signed =
            !is_plain && bus.room_by_id(message.room_id).await.during(step)?.policy.is_some_and(|it| it.sign);
        let was_sealed = !is_plain && !is_signed;
        let missing_key = match refusal {
            Some(Refusal::KeyPending) => bus.keys().missing_key(message).await.during(step)?,
            _ => String::new(),
        };
        let words = match refusal {
            None if is_signed => format!(
                "readable: from {} by device {}, who was a member of the room at that time; the message was signed for \
                 this room and has not been altered",
                message.user, message.device
            ),
            _ => describe_readability(message, *refusal, was_sealed, &missing_key),
        };
        Ok(Self { was_sealed, is_signed, words })
    }
}

fn describe_readability(message: &Received, refusal: Option<Refusal>, was_sealed: bool, missing_key: &str) -> String {
    let from = format!("from {} by device {}", message.user, message.device);
    let Some(refusal) = refusal else {
        return match was_sealed {
            true => {
                format!(
                    "readable: {from}, who was a member of the room at that time; the message was encrypted for this \
                     room and has not been altered or replayed"
                )
            }
            false => format!(
                "readable: {from}, according to the nodes; the room is not encrypted, so this device cannot verify \
                 the sender itself"
            ),
        };
    };
    if let Some(why) = fired_early(message, refusal) {
        return format!("cannot be read: {from}: {why} [{}]. Read it again at that time", refusal.as_str());
    }
    let why = match refusal {
        Refusal::KeyPending => missing_key,
        Refusal::NotShared => &format!(
            "No key will come by itself, and workers set the message aside. Unless the room is forward-secret, an admin of \
             it can open all its messages: unibusctl room member share {} USER --all-history",
            message.subject
        ),
        Refusal::Withheld => {
            "The message was sent before this device joined the room, or this device or the sender has since lost the \
             key. If you have a key backup, run: unibusctl key backup restore"
        }
        Refusal::NotEncrypted => {
            "Anybody who controls a node could have written it. Do not trust it, and check the nodes for a break-in"
        }
        Refusal::GhostSender => "The room's admins have not let this sender publish. Check the nodes for a break-in",
        Refusal::Rollback => {
            "The sender's keys were restored from a copy, or somebody else has them. Revoke that device: unibusctl device \
             revoke"
        }
        Refusal::Forked => {
            "A node is hiding something from you or from the sender. Compare with what other members see, and run: \
             unibusctl verify"
        }
        Refusal::Stale => {
            "An ephemeral room stores nothing, so the message is lost. If it happens often, compare the clocks of both hosts"
        }
        Refusal::BadCert | Refusal::Forged | Refusal::Misbound | Refusal::Replay => {
            "This is not the message that the sender published here. Check the nodes: one of them is compromised, or \
             its data was altered"
        }
    };
    format!("cannot be read: {from}: {refusal} [{}]. {why}", refusal.as_str())
}
