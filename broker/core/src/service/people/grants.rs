//! Grants, and explanations of access decisions.

use prost::Message;
use unibus_proto::id::{GroupId, Handle};
use unibus_proto::limits::PROPOSE_PATIENCE;
use unibus_proto::log::{GrantChange, proposal::Command, reply::Reply};
use unibus_proto::principal::Principal;
use unibus_proto::row::AccessRow;
use unibus_proto::subject::Subject;
use unibus_proto::v1::{
    AddGrantRequest, AddGrantResponse, CheckAccessRequest, CheckAccessResponse, Grant, ListGrantsRequest,
    ListGrantsResponse, PrincipalGrants, RemoveGrantRequest, RemoveGrantResponse, Right,
};
use unibus_raft_store::env::Env;

use crate::service::check::unexpected_reply;
use crate::service::permit::AdminPermit;
use crate::service::{Caller, Failure, Outcome, Service, check};

impl<E: Env> Service<E> {
    /// Gives a user or role rights on the rooms that match a filter.
    pub async fn add_grant(&self, caller: &Caller, request: AddGrantRequest) -> Outcome<AddGrantResponse> {
        let AddGrantRequest { request_id, principal, grant } = request;
        let admin = self.admin_permit(caller, "add grant").await?;
        let change = GrantChange { request_id, principal, grant, removes: false, ..GrantChange::default() };
        let (grants, missing) = self.change_grants(admin, change).await?;
        Ok(AddGrantResponse { grants, missing })
    }

    /// Takes granted rights away from a user or role.
    pub async fn remove_grant(&self, caller: &Caller, request: RemoveGrantRequest) -> Outcome<RemoveGrantResponse> {
        let RemoveGrantRequest { request_id, principal, grant } = request;
        let admin = self.admin_permit(caller, "remove grant").await?;
        let change = GrantChange { request_id, principal, grant, removes: true, ..GrantChange::default() };
        let (grants, missing) = self.change_grants(admin, change).await?;
        Ok(RemoveGrantResponse { grants, missing })
    }

    async fn change_grants(&self, admin: AdminPermit<'_>, change: GrantChange) -> Outcome<(Vec<Grant>, Vec<String>)> {
        let change = GrantChange { actor: admin.actor(), origin: self.audit_origin(admin), ..change };
        check::parse_request_id(&change.request_id)?;
        let principal: Principal = change.principal.parse()?;
        let (index, reply) = self.shards().propose(GroupId::META, Command::GrantChange(change)).await?;
        self.shards().wait_applied(GroupId::META, index, PROPOSE_PATIENCE).await?;
        match reply {
            // Also when nothing changed: the earlier change may not hold everywhere yet.
            Reply::Grants(reply) => Ok((reply.grants, self.write_fences_and_confirm(&[principal]).await)),
            other => Err(unexpected_reply("grants", &other)),
        }
    }

    /// Lists grants, which are rights on the rooms that match a filter. Ordinary users see only their own and those of
    /// roles.
    pub async fn list_grants(&self, caller: &Caller, request: ListGrantsRequest) -> Outcome<ListGrantsResponse> {
        let size = check::resolve_page_size("page_size", request.page_size)?;
        let after: Option<Principal> = check::parse_page_token(&request.page_token)?;
        let wanted: Option<Principal> = match request.principal.as_str() {
            "" => None,
            name => Some(name.parse()?),
        };
        let is_open = match (&wanted, caller) {
            (Some(Principal::Role(_)), _) => true,
            (Some(Principal::User(user)), Caller::User { handle, .. }) => user == handle,
            _ => false,
        };
        if !is_open {
            self.admin_permit(caller, "list grants").await?;
        }
        self.shards().barrier(GroupId::META).await?;
        let meta = self.shards().meta();
        let of = |(principal, row): (Principal, AccessRow)| PrincipalGrants {
            principal: principal.to_string(),
            grants: row.grants,
        };
        if let Some(principal) = wanted {
            let row = meta.view(|machine| machine.access(&principal));
            return Ok(ListGrantsResponse { principals: vec![of((principal, row))], next_page_token: String::new() });
        }
        let mut page = meta.view(|machine| machine.access_page(after.as_ref(), size + 1));
        let is_more = check::truncate_to_page(&mut page, size, |(_, row)| row.encoded_len());
        let next_page_token = page.last().filter(|_| is_more).map_or(String::new(), |(last, _)| last.to_string());
        Ok(ListGrantsResponse { principals: page.into_iter().map(of).collect(), next_page_token })
    }

    /// Returns whether a user has a right on a subject, and the rule that decides it.
    pub async fn check_access(&self, caller: &Caller, request: CheckAccessRequest) -> Outcome<CheckAccessResponse> {
        let user: Handle = match request.user.as_str() {
            "" => caller.user()?.0.clone(),
            name => check::parse_handle(name)?,
        };
        if caller.user().ok().is_none_or(|(own, _)| *own != user) {
            self.admin_permit(caller, "check access of another user").await?;
        }
        let right = match request.right() {
            Right::Unspecified => return Err(Failure::invalid("right: not set, expected one of 1 to 5")),
            right => right,
        };
        let subject: Subject = request.subject.parse()?;
        self.shards().barrier(GroupId::META).await?;
        self.require_local_user(&user)?;
        self.explain_access(&user, subject, right).await
    }
}
