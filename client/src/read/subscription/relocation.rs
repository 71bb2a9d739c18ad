//! Moves the subscription of a requester or replier to the node that its own node has advised.
//!
//! The new stream opens in the background, and the old one is read until a moment after that. No message is missed, and
//! a node that cannot be reached delays nothing. `seen.rs` drops the messages that both streams deliver.

use std::future::pending;
use std::time::Duration;

use futures::FutureExt;
use futures::future::RemoteHandle;
use unibus_proto::id::NodeId;
use unibus_proto::v1::{SubscribeRequest, SubscribeResponse};

use super::{Connection, Subscription, open_connection};
use crate::Error;
use crate::transport::platform::{SharedPlatform, timeout};

/// Time for which the old stream is still read once all nodes know of the new one. It covers the messages that were on
/// their way between the nodes by then, which takes at most 5 ms unless a node is overloaded.
const OVERLAP: Duration = Duration::from_millis(100);

/// The state of a subscription's move to another node.
pub(super) enum Relocation {
    Idle,
    /// A task opens the new stream, and returns `None` if that fails.
    Opening(RemoteHandle<Option<Box<Connection>>>),
    /// The new stream is in use, and the old one is read until the monotonic time `ends`.
    Leaving {
        old: Box<Connection>,
        ends: Duration,
    },
}

/// An event of a move.
pub(super) enum Step {
    Opened(Box<Connection>),
    Failed,
    /// A response on the old stream.
    Heard(SubscribeResponse),
    Finished,
}

impl Relocation {
    /// Waits for the next event, which never comes while no move is under way. Cancel safe.
    pub async fn next(&mut self, platform: &SharedPlatform) -> Step {
        let (old, ends) = match self {
            Self::Idle => return pending().await,
            Self::Opening(opening) => return opening.await.map_or(Step::Failed, Step::Opened),
            Self::Leaving { old, ends } => (old, *ends),
        };
        loop {
            // A message that has begun to arrive may be one that the new stream lacks.
            let last_bytes_at = old.watch.heard_at().filter(|_| old.watch.is_downloading());
            let left = ends.max(last_bytes_at.unwrap_or_default() + OVERLAP).saturating_sub(platform.now());
            let heard = match left.is_zero() {
                true => old.stream.message().now_or_never(),
                false => timeout(platform, left, old.stream.message()).await,
            };
            match heard {
                Some(Ok(Some(response))) => return Step::Heard(response),
                None if !left.is_zero() => {}
                _ => return Step::Finished,
            }
        }
    }
}

impl Subscription {
    /// Begins to move to a node, unless the client is restricted to one, or knows no other working address for it.
    pub(super) fn begin_move(&mut self, to: NodeId) {
        let may_move = self.request_node.is_some() && self.core.config.pin.is_none();
        if !may_move || !matches!(self.relocation, Relocation::Idle) {
            return;
        }
        let node = self.core.nodes().pick_working(&self.core.platform, to);
        // Behind a load balancer, all nodes have the same address.
        let Some(node) = node.filter(|node| self.node() != Some(&*node.address)) else { return };

        let core = self.core.clone();
        let request = SubscribeRequest { is_move: true, ..self.track.request(&self.filter, false) };
        let opening = async move {
            let opened = open_connection(&core, &node, request).await;
            if opened.is_err() {
                core.nodes().note_failure(&node.address, core.platform.now());
            }
            opened.ok().map(Box::new)
        };
        let (task, opened) = opening.remote_handle();
        self.core.platform.spawn(task.boxed());
        self.track.seen.begin_overlap();
        self.relocation = Relocation::Opening(opened);
    }

    pub(super) fn continue_move(&mut self, step: Step) -> Result<(), Error> {
        match step {
            Step::Opened(new) => match self.connection.replace(*new) {
                Some(old) => {
                    let ends = self.core.platform.now() + OVERLAP;
                    self.relocation = Relocation::Leaving { old: Box::new(old), ends };
                }
                None => self.end_move(),
            },
            Step::Heard(response) => return self.handle_response(response),
            Step::Failed => {
                self.end_move();
                self.track.seen.forget_overlap();
            }
            Step::Finished => self.end_move(),
        }
        Ok(())
    }

    /// Closes the old stream, or gives up opening the new one.
    pub(super) fn end_move(&mut self) {
        self.relocation = Relocation::Idle;
        self.track.seen.end_overlap();
    }
}
