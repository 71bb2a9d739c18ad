//! Brings users and rooms into the access log that only the nodes know: those from before the root, and admins whom the
//! local socket has added. A node could invent them, so a person confirms them first.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use unibus_host::warning::WarningCode;
use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::row::LoggedUser;
use unibus_proto::signed::sha256;
use unibus_proto::subject::SubjectFilter;
use unibus_proto::v1::{self, UserRole, UserStatus};
use unibus_trust::access::AccessLog;

use crate::rpc::access::Plan;
use crate::rpc::directory::create_grant;
use crate::rpc::signing::node_lie_error;
use crate::{Client, Error, ErrorCode, RoomCreation};

/// An active user whose key or rights the nodes report, and the access log lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct UnsignedUser {
    /// The user's name.
    pub handle: Handle,
    /// The user's public Ed25519 key.
    pub user_key: [u8; 32],
    /// True if the user has the cluster's admin role.
    pub is_admin: bool,
    /// The filters under which the user may create rooms.
    pub creates: Vec<SubjectFilter>,
}

impl UnsignedUser {
    /// Returns the SHA-256 of the user's key.
    pub fn fingerprint(&self) -> [u8; 32] {
        sha256(&self.user_key)
    }

    fn is_in(&self, log: &AccessLog) -> bool {
        log.certified(&self.fingerprint()).is_some_and(|logged| {
            logged.user == self.handle
                && (logged.is_admin || !self.is_admin)
                && self.creates.iter().all(|filter| logged.creates.contains(filter))
        })
    }
}

#[compiled_once]
impl Client {
    /// Returns the active users whose key, admin role or `create` grants the access log lacks, as the nodes report them.
    #[doc(hidden)]
    pub async fn list_unsigned_users(&self) -> Result<Vec<UnsignedUser>, Error> {
        // The rows come first, so that a user whom another admin adds meanwhile is not listed.
        let rows = self.list_users().await?;
        let mut creates = self.list_create_grants().await?;
        let mut users = Vec::new();
        for row in rows.into_iter().filter(|row| row.status() == UserStatus::Active) {
            // A node must not be able to fake what a terminal shows.
            let (Ok(handle), Ok(user_key)) = (row.handle.parse(), row.user_key[..].try_into()) else {
                return Err(node_lie_error(format!("a node reports an invalid name or key for {:?}", row.handle)));
            };
            let creates = creates.remove(&row.handle).unwrap_or_default();
            users.push(UnsignedUser { handle, user_key, is_admin: row.role() == UserRole::Admin, creates });
        }
        if self.find_root().await?.is_some() {
            let log = self.access_log().await?;
            users.retain(|user| !user.is_in(&log));
        }
        Ok(users)
    }

    /// Signs the keys and rights of users whom a person has confirmed. Repeating the call is harmless.
    #[doc(hidden)]
    pub async fn sign_users(&self, users: &[UnsignedUser]) -> Result<(), Error> {
        const STEP: &str = "certify users";
        self.check_can_certify(STEP).await?;
        let plan = |log: Arc<AccessLog>| -> BoxFuture<'_, _> {
            Box::pin(async move {
                let mut owners: BTreeMap<_, _> = log.users().map(|(name, user)| (&user.user_key[..], name)).collect();
                let mut changes = Vec::new();
                for user in users.iter().filter(|user| !user.is_in(&log)) {
                    let name = &user.handle;
                    // Earlier releases let several names share a key, but the log gives it to one.
                    let owner = *owners.entry(&user.user_key[..]).or_insert(name.as_str());
                    if owner != name.as_str() {
                        self.core.warn(WarningCode::LeftOut.with(format!(
                            "{name} is not certified, because {owner} has the same key; run: unibusctl user rekey {name}"
                        )));
                        continue;
                    }
                    let logged = log.user(name.as_str());
                    // Another admin may have revoked the user while the question was open.
                    if logged.is_some_and(|logged| logged.is_revoked)
                        && self.user(name).await?.status() == UserStatus::Revoked
                    {
                        let message = format!("{STEP}: {name} was revoked meanwhile; nothing was changed. Try again");
                        return Err(Error::new(ErrorCode::Invalid, message));
                    }
                    let user_key = user.user_key.to_vec().into();
                    let state = LoggedUser { user_key, is_admin: user.is_admin, is_revoked: false };
                    changes.extend(self.changes_to(name, logged, &state).await?);
                    changes.extend(user.creates.iter().map(|filter| create_grant(name, filter)));
                }
                Ok(Plan::Changes(changes))
            })
        };
        self.change_access(STEP, &plan).await.map(drop)
    }

    /// Certifies one room, so that all services accept it regardless of its creator. The creator's key gains no right.
    /// A person must first confirm a creation that a node has reported. Repeating the call is harmless.
    #[doc(hidden)]
    pub async fn certify_room(&self, creation: &RoomCreation) -> Result<(), Error> {
        self.certify_rooms(std::slice::from_ref(creation)).await
    }

    /// Like [`certify_room`](Self::certify_room), for several rooms in one step.
    #[doc(hidden)]
    pub async fn certify_rooms(&self, creations: &[RoomCreation]) -> Result<(), Error> {
        const STEP: &str = "certify rooms";
        creations.iter().try_for_each(RoomCreation::check_certifiable)?;
        self.check_can_certify(STEP).await?;
        let change = |creation: &RoomCreation| {
            let creation_hash = creation.hash.to_vec().into();
            v1::AccessRoom { subject: creation.subject.to_string(), creation_hash, is_only_genuine: false }.into()
        };
        let unlisted = creations.iter().filter(|creation| !(creation.standing.is_listed && creation.is_entitled));
        let changes: Vec<_> = unlisted.map(change).collect();
        let plan = |_| -> BoxFuture<'_, _> { Box::pin(async { Ok(Plan::Changes(changes.clone())) }) };
        self.change_access(STEP, &plan).await.map(drop)
    }
}
