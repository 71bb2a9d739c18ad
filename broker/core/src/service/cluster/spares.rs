//! The registration of spares: by an admin, or together with the first admin when a cluster forms from a bundle.

use bytes::Bytes;
use unibus_machine::spare_holder;
use unibus_proto::id::GroupId;
use unibus_proto::log::{ClusterFound, SparesSet, proposal::Command};
use unibus_proto::principal::Principal;
use unibus_proto::v1::{NodeSpares, SetSparesRequest, SetSparesResponse};
use unibus_raft_store::env::Env;

use crate::cluster::healing::FirstAdmin;
use crate::service::{Caller, Failure, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Replaces the registered spare identities of the named nodes. A node that has lost its disk rejoins under one of
    /// them.
    pub async fn set_spares(&self, caller: &Caller, request: SetSparesRequest) -> Outcome<SetSparesResponse> {
        let what = "register spares";
        let admin = self.admin_permit(caller, what).await?;
        let SetSparesRequest { request_id, nodes } = request;
        check::parse_request_id(&request_id)?;

        let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
        let set = SparesSet { request_id, nodes, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::SparesSet(set)).await?;

        let rows = self.shards().meta().view(|machine| machine.node_rows());
        let mut response = SetSparesResponse::default();
        for name in names {
            match spare_holder(&rows, &name) {
                Some(row) => response.nodes.push(NodeSpares { name, spares: row.spares.clone() }),
                None => response.ignored.push(name),
            }
        }
        Ok(response)
    }

    /// Adds the first admin and the spare identities to a new cluster, unless it already has a user. The error
    /// describes what to wait for before calling again.
    pub(crate) async fn add_first_admin(&self, admin: &FirstAdmin, spares: &[NodeSpares]) -> Result<(), String> {
        let failed = |failure: Failure| format!("the first admin to be added: {failure}");
        let principal = Principal::User(check::parse_handle(&admin.handle).map_err(failed)?);
        let meta = self.shards().meta();
        if meta.view(|machine| machine.users(None, 1).is_empty()) {
            if !self.shards().is_at_base_level(GroupId::META) {
                return Err("all nodes to be running, so that the first admin can be added".into());
            }
            let found = ClusterFound {
                handle: admin.handle.clone(),
                user_key: Bytes::copy_from_slice(&admin.user_key),
                nodes: spares.to_vec(),
                origin: format!("bundle of {}", self.shards().name_of(self.node())),
            };
            self.shards().propose_and_see(GroupId::META, Command::ClusterFound(found)).await.map_err(failed)?;
            if self.is_first_admin_pending(&principal) {
                self.write_fences_and_confirm(std::slice::from_ref(&principal)).await;
            }
        }
        // After a crash, the leader of meta tells the shards.
        match self.is_first_admin_pending(&principal) {
            true => Err("a majority of the nodes, to record the rights of the first admin".into()),
            false => Ok(()),
        }
    }

    /// Returns true if `principal` is the cluster's first and only user, and that user's role may not have been copied
    /// to all shards yet.
    fn is_first_admin_pending(&self, principal: &Principal) -> bool {
        let meta = self.shards().meta();
        meta.view(|machine| machine.users(None, 2).len() == 1 && machine.pending_access(1).contains(principal))
    }
}
