//! The cluster's users. Changing them needs the cluster's admin role.
//!
//! A client signs certificates for the keys and rights that it gives to users. If it cannot sign them, it fails before
//! changing anything. A loss of access never waits for a certificate, so that any admin can stop a stolen key.

use unibus_host::files::PublicCard;
use unibus_macros::compiled_once;
use unibus_proto::ended::{End, KeyId};
use unibus_proto::id::Handle;
use unibus_proto::limits::PAGE_MAX;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{self, Signed, UserCertificate, UserRole, UserStatus};
use unibus_trust::{Certified, verify_key_change};

use super::certify::unsigned_certificate;
use super::ending::{certificate_of, common_rights};
use crate::rpc::paging::list_all;
use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode};

unary!(user_add, "UserService/AddUser", v1::AddUserRequest, v1::AddUserResponse);
unary!(read user_get, "UserService/GetUser", v1::GetUserRequest, v1::GetUserResponse);
unary!(read users_page, "UserService/ListUsers", v1::ListUsersRequest, v1::ListUsersResponse);
unary!(user_set_role, "UserService/SetUserRole", v1::SetUserRoleRequest, v1::SetUserRoleResponse);
unary!(user_revoke, "UserService/RevokeUser", v1::RevokeUserRequest, v1::RevokeUserResponse);
unary!(user_rekey, "UserService/RekeyUser", v1::RekeyUserRequest, v1::RekeyUserResponse);
unary!(user_reinstate, "UserService/ReinstateUser", v1::ReinstateUserRequest, v1::ReinstateUserResponse);

#[compiled_once]
impl Client {
    /// Adds a user from their public card, which holds the handle and the public user key. If the user exists, returns
    /// their current state.
    pub async fn add_user(&self, card: &PublicCard, role: UserRole) -> Result<v1::AddUserResponse, Error> {
        self.check_can_certify(&format!("add user {}", card.handle)).await?;
        let added = self.register_user(card, role).await?;
        let user = added.user.clone().unwrap_or_default();
        if user.status() != UserStatus::Revoked {
            let is_admin = role == UserRole::Admin && user.role() == UserRole::Admin;
            self.certify_change(UserCertificate {
                is_admin,
                ..unsigned_certificate(&card.handle, sha256(&card.user_key))
            })
            .await?;
        }
        Ok(added)
    }

    /// Adds a user on the nodes, without signing a certificate for the user's key.
    #[doc(hidden)]
    pub async fn register_user(&self, card: &PublicCard, role: UserRole) -> Result<v1::AddUserResponse, Error> {
        let request = v1::AddUserRequest {
            request_id: self.request_id(),
            handle: card.handle.as_str().into(),
            user_key: card.user_key.to_vec().into(),
            role: role.into(),
            ..v1::AddUserRequest::default()
        };
        self.core.user_add(&self.core.target(Target::Any), request).await
    }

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

    /// Changes a user's role in the cluster. The response lists the nodes, shards and rooms that have not applied the
    /// change yet.
    pub async fn set_user_role(&self, handle: &Handle, role: UserRole) -> Result<v1::SetUserRoleResponse, Error> {
        let certificate = match role {
            UserRole::Admin => {
                Some(Box::pin(self.prepare_certificate(&format!("make {handle} an admin"), handle)).await?)
            }
            _ => None,
        };
        let request =
            v1::SetUserRoleRequest { request_id: self.request_id(), handle: handle.to_string(), role: role.into() };
        let changed = self.core.user_set_role(&self.core.target(Target::Any), request).await?;
        if let Some(certificate) = certificate {
            self.certify_change(UserCertificate { is_admin: true, ..certificate }).await?;
        }
        Ok(changed)
    }

    /// Ends a user's access, including open streams. The response lists the nodes, shards and rooms that have not
    /// applied the change yet.
    ///
    /// Only the nodes enforce this. [`Unibus::revoke_user`](crate::Unibus::revoke_user) also signs the key's end.
    pub async fn revoke_user(&self, handle: &Handle) -> Result<v1::RevokeUserResponse, Error> {
        let request = v1::RevokeUserRequest { request_id: self.request_id(), handle: handle.as_str().into() };
        self.core.user_revoke(&self.core.target(Target::Any), request).await
    }

    /// Gives a revoked user access again, with the certified rights that the user still has. The response lists the
    /// nodes, shards and rooms that have not applied the change yet.
    pub async fn reinstate_user(&self, handle: &Handle) -> Result<v1::ReinstateUserResponse, Error> {
        // This comes first, because writers leave out a user whose end they know.
        Box::pin(self.certify_again(handle)).await?;
        let request = v1::ReinstateUserRequest { request_id: self.request_id(), handle: handle.as_str().into() };
        self.core.user_reinstate(&self.core.target(Target::Any), request).await
    }

    /// Undoes the end of a user's access, and signs the certificate that the user had before it.
    async fn certify_again(&self, handle: &Handle) -> Result<(), Error> {
        let user = self.user(handle).await?;
        let key = sha256(&user.user_key);
        let (certified, stored) = self.fetch_standing(handle, key).await?;
        let has_ended =
            self.has_ended(KeyId::of(&key)) || stored.as_ref().is_some_and(|end| End::of(end).ends_access());
        let kept = match certified.or_else(|| Certified::stated_by(&stored?.kept?).ok()) {
            Some(rights) => Some(certificate_of(&common_rights(rights, &self.current_rights(&user).await?), key)),
            None => None,
        };
        match self.lift_access_end(handle, key, kept).await {
            // An admin who cannot sign may still undo a revocation that nobody has signed.
            Err(error) if error.code == ErrorCode::Forbidden && !has_ended => Ok(()),
            lifted => lifted,
        }
    }

    /// Replaces a user's lost or stolen key with the key in `card`, the public card of the user's new identity. All
    /// devices of the old key lose access, including open streams. The response lists the nodes, shards and rooms that
    /// have not applied the change yet.
    ///
    /// Only the nodes refuse the old key. [`Unibus::rekey_user`](crate::Unibus::rekey_user) also signs its end.
    ///
    /// The error is `ALREADY_EXISTS` if the user already has this key, unless an interrupted call has left the key
    /// without a certificate.
    pub async fn rekey_user(&self, card: &PublicCard) -> Result<v1::RekeyUserResponse, Error> {
        self.check_can_certify(&format!("replace the key of {}", card.handle)).await?;
        let before = self.user(&card.handle).await?;
        let interrupted = self.detect_interrupted_rekey(card, &before).await?;
        let earlier = interrupted.unwrap_or_else(|| sha256(&before.user_key));
        let certificate = Box::pin(self.inherited_certificate(card, earlier, &before)).await?;

        let replaced = match interrupted {
            Some(_) => Box::pin(self.confirm_rekey(before)).await?,
            None => Box::pin(self.replace_key(card, &before)).await?,
        };
        self.certify_change(certificate).await?;
        Ok(replaced)
    }

    /// Asks all nodes to confirm the last replacement of a user's key, and changes nothing.
    #[doc(hidden)]
    pub async fn confirm_rekey(&self, user: v1::User) -> Result<v1::RekeyUserResponse, Error> {
        let missing = match (&user.key_change, user.handle.parse::<Handle>()) {
            // The nodes would take the change for a new one, and a repeated revocation asks them as well.
            (Some(_), Ok(handle)) if user.status() == UserStatus::Revoked => self.revoke_user(&handle).await?.missing,
            (Some(change), _) => {
                let request = v1::RekeyUserRequest { request_id: self.request_id(), change: Some(change.clone()) };
                self.core.user_rekey(&self.core.target(Target::Any), request).await?.missing
            }
            (None, _) => Vec::new(),
        };
        Ok(v1::RekeyUserResponse { user: Some(user), missing })
    }

    /// Detects an interrupted [`rekey_user`](Self::rekey_user). Returns the fingerprint of the user's previous key if
    /// the nodes already have the new key from `card`, but no certificate for the new key.
    async fn detect_interrupted_rekey(&self, card: &PublicCard, user: &v1::User) -> Result<Option<[u8; 32]>, Error> {
        let is_current = user.user_key == card.user_key[..];
        if !is_current || self.certified(&card.handle, sha256(&card.user_key)).await?.is_some() {
            return Ok(None);
        }
        let change = user.key_change.as_ref().and_then(|proof| verify_key_change(self.cluster_id(), proof).ok());
        Ok(change.and_then(|change| change.previous_key_fingerprint[..].try_into().ok()))
    }

    async fn replace_key(&self, card: &PublicCard, before: &v1::User) -> Result<v1::RekeyUserResponse, Error> {
        let (identity, cluster) = (self.identity(), self.cluster_id());
        let change = v1::KeyChange {
            user: card.handle.to_string(),
            previous_key_fingerprint: sha256(&before.user_key).to_vec().into(),
            user_key: card.user_key.to_vec().into(),
            actor_user: identity.handle.to_string(),
            actor_device: identity.device_id().to_bytes(),
            created_ms: self.core.platform.wall_ms(),
        };
        let change = Signed::sign(cluster, &change, &[&identity.device_key]);
        let proof = v1::KeyChangeProof { change: Some(change), actor: Some(identity.actor_proof(cluster)) };
        let request = v1::RekeyUserRequest { request_id: self.request_id(), change: Some(proof) };
        self.core.user_rekey(&self.core.target(Target::Any), request).await
    }
}
