//! Erases single messages, and starts and tracks the wipes that remove deleted bytes from the nodes' files.

use std::time::Duration;

use futures::future::join_all;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{GroupId, NodeId};
use unibus_proto::log::{MessageErase, proposal::Command};
use unibus_proto::peer::{WipeQuery, Wiped, node_request::Request, node_response::Response};
use unibus_proto::v1::{
    BeginWipeRequest, BeginWipeResponse, EraseMessageRequest, EraseMessageResponse, GetWipeRequest, GetWipeResponse,
    Wipe, delivery::Entry,
};
use unibus_raft_store::env::Env;

use super::messages::decode;
use crate::service::permit::{Action, Permit, RoomLookup};
use crate::service::{Caller, Failure, Outcome, Service};
use crate::shard::propose::to_peer_error_response;

/// Timeout for a node to report how far it has removed deleted messages from its files. A node that does not answer in
/// time is listed as unreachable.
const WIPE_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

impl<E: Env> Service<E> {
    /// Erases one message for every reader, and begins to remove its bytes from the nodes' files (a wipe).
    pub async fn erase_message(&self, caller: &Caller, request: EraseMessageRequest) -> Outcome<EraseMessageResponse> {
        let (user, _) = caller.user()?;
        let sequence = request.sequence;
        let permit =
            self.linearizable_permit(caller, &RoomLookup::of(request.room.as_ref())?, Action::Moderate).await?;
        let stored_ms = self.check_erasable(&permit, sequence).await?;

        let erase = MessageErase { room_id: permit.room.to_bytes(), user: user.to_string(), sequence, stored_ms };
        self.shards().propose_and_see(permit.shard, Command::MessageErase(erase)).await?;
        tracing::info!(%user, room = permit.row.subject, sequence, "a message was erased");
        let number = self.shards().group(permit.shard)?.view(|machine| machine.wipes().asked);
        Ok(EraseMessageResponse { wipe: Some(Wipe { shard: permit.shard.0, number }) })
    }

    /// Fails unless the entry at `sequence` is a message. An entry that is already deleted is accepted too. Returns the
    /// log time at which it was stored, or 0 if that is no longer known.
    async fn check_erasable(&self, permit: &Permit, sequence: u64) -> Outcome<u64> {
        let subject = &permit.row.subject;
        if sequence >= permit.row.next_sequence {
            let head = permit.row.next_sequence - 1;
            return Err(Failure::invalid(format!(
                "room {subject} has no sequence {sequence}; its newest entry has sequence {head}"
            )));
        }
        let stored = match self.read_timeline(permit.shard, permit.room, sequence, 1, 1).await {
            Err(failure) if failure.code == ErrorCode::OutOfRange => return Ok(0),
            stored => stored?,
        };
        let found = match decode(&stored)?.pop().and_then(|delivery| delivery.entry) {
            Some(Entry::Roster(_)) => "a change of the room's members or settings, which cannot be erased",
            Some(Entry::Part(part)) if !part.body.is_empty() => {
                "a part of a file; erase the message that names the file, which holds the key to its parts"
            }
            _ => return Ok(stored.first().map_or(0, |entry| entry.at_ms)),
        };
        Err(Failure::invalid(format!("sequence {sequence} of room {subject} is not a message, but {found}")))
    }

    /// Begins to wipe a room's deleted messages from the nodes' files. The room itself may have been removed.
    pub async fn begin_wipe(&self, caller: &Caller, request: BeginWipeRequest) -> Outcome<BeginWipeResponse> {
        let (user, _) = caller.user()?;
        let wanted = RoomLookup::of(request.room.as_ref())?;
        let found = self.linearizable_permit(caller, &wanted, Action::Oversee).await.or_else(|failure| {
            let removed =
                (failure.code == ErrorCode::RoomClosed).then(|| self.removed_room_permit(user, &wanted)).flatten();
            self.require_action(user, &wanted, removed.ok_or(failure)?, Action::Oversee)
        });
        let permit = match (self.or_operator_permit(caller, &wanted, found).await, &wanted) {
            (Err(refusal), RoomLookup::Id(room))
                if matches!(refusal.code, ErrorCode::RoomNotFound | ErrorCode::Forbidden) =>
            {
                let admin = self.admin_permit(caller, "wipe any room").await.ok();
                admin.and_then(|admin| self.removed_room_operator_permit(admin, *room)).ok_or(refusal)?
            }
            (found, _) => found?.0,
        };

        // Large deletions take several ticks, and the wipe must begin after the last one. The client asks again.
        let shard = self.shards().group(permit.shard)?;
        let awaits_values = permit.row.closed_ms > 0 && shard.view(|machine| machine.has_values(permit.room));
        if awaits_values || permit.row.floor < permit.row.purged_below || permit.row.unpurged.is_some() {
            return Ok(BeginWipeResponse { wipe: None });
        }
        let number = self.shards().begin_wipe(permit.shard).await?;
        Ok(BeginWipeResponse { wipe: Some(Wipe { shard: permit.shard.0, number }) })
    }

    /// Returns the nodes that have not yet completed a wipe, which removes the bytes of deleted messages from their
    /// files.
    pub async fn get_wipe(&self, caller: &Caller, request: GetWipeRequest) -> Outcome<GetWipeResponse> {
        caller.user()?;
        let Wipe { shard, number } = request.wipe.ok_or_else(|| Failure::invalid("wipe: not set"))?;
        self.shards().group(GroupId(shard))?;
        // A node that has just joined may have the bytes too.
        self.shards().barrier(GroupId::META).await?;

        let nodes: Vec<NodeId> = self.nodes().into_keys().collect();
        let wiped =
            join_all(nodes.iter().map(|node| self.query_last_completed_wipe(*node, WipeQuery { group: shard }))).await;
        let mut response = GetWipeResponse::default();
        for (node, wiped) in nodes.into_iter().zip(wiped) {
            match wiped {
                _ if wiped.unwrap_or(0) >= number => {}
                Some(_) => response.busy.push(self.shards().name_of(node)),
                None => response.unreachable.push(self.shards().name_of(node)),
            }
        }
        Ok(response)
    }

    /// Asks a node for the number of its newest completed wipe, which removes deleted bytes from its files; `None` if
    /// the node does not answer.
    async fn query_last_completed_wipe(&self, node: NodeId, query: WipeQuery) -> Option<u64> {
        let answer = match node == self.node() {
            true => self.serve_wipe_query(query),
            false => self
                .shards()
                .peers()
                .link(node)?
                .request::<E>(Request::WipeQuery(query), WIPE_QUERY_TIMEOUT)
                .await
                .ok()?,
        };
        match answer {
            Response::Wiped(Wiped { number }) => Some(number),
            _ => None,
        }
    }

    pub(in crate::service) fn serve_wipe_query(&self, WipeQuery { group }: WipeQuery) -> Response {
        match self.shards().group(GroupId(group)) {
            Ok(replica) => Response::Wiped(Wiped { number: replica.wiped() }),
            Err(failure) => to_peer_error_response(&failure),
        }
    }
}
