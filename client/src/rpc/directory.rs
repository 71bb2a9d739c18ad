//! Lists the cluster's users, grants and invitations as the nodes report them. Nothing here is verified.

use std::collections::BTreeMap;

use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::principal::Principal;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{self, AccessChange, Right};

use super::paging::list_all;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(read user_get, "UserService/GetUser", v1::GetUserRequest, v1::GetUserResponse);
unary!(read users_page, "UserService/ListUsers", v1::ListUsersRequest, v1::ListUsersResponse);
unary!(read grants_page, "GrantService/ListGrants", v1::ListGrantsRequest, v1::ListGrantsResponse);
unary!(
    read invitations_page,
    "InvitationService/ListInvitations",
    v1::ListInvitationsRequest,
    v1::ListInvitationsResponse
);

/// Returns the change that lets `user` create the rooms that match `filter`.
pub(crate) fn create_grant(user: &Handle, filter: &SubjectFilter) -> AccessChange {
    let grant = Some(v1::Grant { filter: filter.to_string(), rights: vec![Right::Create.into()] });
    v1::AccessGrant { principal: user.to_string(), grant, ..Default::default() }.into()
}

#[compiled_once]
impl Client {
    /// Looks up a user by handle.
    pub async fn user(&self, handle: &Handle) -> Result<v1::User, Error> {
        let request = v1::GetUserRequest { handle: handle.as_str().into() };
        Ok(self.core.user_get(&self.core.target(Target::Any), request).await?.user.unwrap_or_default())
    }

    /// Returns all users, ordered by handle.
    pub async fn list_users(&self) -> Result<Vec<v1::User>, Error> {
        list_all(|token| async move { self.list_users_page(PAGE_MAX, &token).await }).await
    }

    /// Returns one page of users, ordered by handle, and the token of the next page. Pass an empty token for the first
    /// page. The returned token is empty after the last page.
    #[doc(hidden)]
    pub async fn list_users_page(&self, page_size: u32, page_token: &str) -> Result<(Vec<v1::User>, String), Error> {
        let request = v1::ListUsersRequest { page_size, page_token: page_token.into() };
        let page = self.core.users_page(&self.core.target(Target::Any), request).await?;
        Ok((page.users, page.next_page_token))
    }

    /// Returns the grants of one principal (a user or a cluster role), or of all principals if `principal` is `None`.
    pub async fn list_grants(&self, principal: Option<&Principal>) -> Result<Vec<v1::PrincipalGrants>, Error> {
        let principal = &principal.map(Principal::to_string).unwrap_or_default();
        list_all(|page_token| async move {
            let request = v1::ListGrantsRequest { principal: principal.clone(), page_size: PAGE_MAX, page_token };
            let page = self.core.grants_page(&self.core.target(Target::Any), request).await?;
            Ok((page.principals, page.next_page_token))
        })
        .await
    }

    /// Returns the valid filters of the `create` grants, by principal.
    pub(crate) async fn list_create_grants(&self) -> Result<BTreeMap<String, Vec<SubjectFilter>>, Error> {
        let filters = |grants: Vec<v1::Grant>| {
            let creating = grants.iter().filter(|grant| grant.rights().any(|right| right == Right::Create));
            creating.filter_map(|grant| grant.filter.parse().ok()).collect()
        };
        Ok(self.list_grants(None).await?.into_iter().map(|held| (held.principal, filters(held.grants))).collect())
    }

    /// Returns all invitations as the nodes report them, ordered by the invited user's handle. Needs the cluster's
    /// admin role.
    pub async fn list_invitations(&self) -> Result<Vec<v1::StoredInvitation>, Error> {
        list_all(|page_token| async move {
            let request = v1::ListInvitationsRequest { page_token };
            let page = self.core.invitations_page(&self.core.target(Target::Any), request).await?;
            Ok((page.invitations, page.next_page_token))
        })
        .await
    }
}
