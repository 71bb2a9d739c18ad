//! Reads and sets the cluster's policy, and lists the existing plaintext rooms, which remain even if the policy forbids
//! new ones.

use unibus_proto::feature::CLIENT_LEVEL;
use unibus_proto::id::{GroupId, RoomId};
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::log::{PolicySet, proposal::Command};
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    GetPolicyResponse, ListPlaintextRoomsRequest, ListPlaintextRoomsResponse, PlaintextRoom, RoomPolicy, RosterEvent,
    SetPolicyRequest, SetPolicyResponse,
};
use unibus_raft_store::env::Env;

use crate::service::{Caller, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Returns the cluster's policy, after a read barrier.
    pub async fn get_policy(&self) -> Outcome<GetPolicyResponse> {
        self.shards().barrier(GroupId::META).await?;
        let policy = self.shards().meta().view(|machine| machine.cluster()?.policy);
        Ok(GetPolicyResponse { policy, oldest_client_level: CLIENT_LEVEL })
    }

    /// Replaces the cluster's policy. Only admins may call this.
    pub async fn set_policy(&self, caller: &Caller, request: SetPolicyRequest) -> Outcome<SetPolicyResponse> {
        const STEP: &str = "change the cluster's policy";
        let admin = self.admin_permit(caller, STEP).await?;
        let SetPolicyRequest { request_id, policy } = request;
        check::parse_request_id(&request_id)?;
        let set = PolicySet { request_id, policy, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::PolicySet(set)).await?;
        Ok(SetPolicyResponse {})
    }

    /// Lists the plaintext rooms among one page of the cluster's rooms.
    pub async fn list_plaintext_rooms(
        &self,
        caller: &Caller,
        request: ListPlaintextRoomsRequest,
    ) -> Outcome<ListPlaintextRoomsResponse> {
        self.admin_permit(caller, "list the plaintext rooms").await?;
        let after: Option<Subject> = check::parse_page_token(&request.page_token)?;
        self.shards().barriers(self.shards().ids()).await?;
        let size = PAGE_MAX as usize;
        let page = self.shards().meta().view(|machine| machine.directory_page(after.as_ref(), size));
        let last = page.last().filter(|_| page.len() == size);
        let next_page_token = last.map_or(String::new(), |(subject, _)| subject.to_string());

        let plaintext = |(subject, room): (Subject, RoomId)| {
            let policy = self.room_policy(room).filter(|policy| !policy.encrypt)?;
            Some(PlaintextRoom { subject: subject.to_string(), signed: policy.sign })
        };
        Ok(ListPlaintextRoomsResponse { rooms: page.into_iter().filter_map(plaintext).collect(), next_page_token })
    }

    /// Returns the settings of a listed room, even if the room is only reserved and its shard has not created it yet.
    fn room_policy(&self, room: RoomId) -> Option<RoomPolicy> {
        let entry = self.shards().meta().view(|machine| machine.directory(room))?;
        match self.shards().group(GroupId(entry.shard)).ok()?.view(|machine| machine.room(room)) {
            Some(row) => row.policy,
            None => entry.event?.decode_unverified::<RosterEvent>().ok()?.policy,
        }
    }
}
