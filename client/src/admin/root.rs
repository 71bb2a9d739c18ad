//! Creates and replaces the cluster's root of trust.

use std::sync::Arc;

use futures::future::BoxFuture;
use unibus_host::files::{Identity, Root};
use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::row::LoggedUser;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{self, AccessChange, AccessRecord, UserRole};
use unibus_trust::access::{AccessLog, Head};

use super::users::state_in_rows;
use crate::rpc::access::{Plan, user_change};
use crate::rpc::root::root_bytes;
use crate::{Client, Error, ErrorCode};

const STEP: &str = "create the root";

#[compiled_once]
impl Client {
    /// Makes the new identity `recovery` the cluster's root of trust, with the caller as an admin, and returns a client
    /// that signs in as the root. Save the identity before the call, so that an interrupted call can be repeated with it.
    /// If the root exists already, a repeated call ignores `is_spare_admin`. A caller without a root adopts the new one.
    ///
    /// The user of the root that is `replaced` is revoked in the same step, and all other users and rooms stay valid. If
    /// the caller is an admin in the access log, clients with the earlier root follow. Otherwise the caller takes the log
    /// over and vouches for all its entries, and those clients stop there until they are given the new root.
    ///
    /// The error is `ALREADY_EXISTS` if the cluster has a root other than `replaced`.
    pub async fn create_root(
        &self,
        recovery: &Identity,
        is_spare_admin: bool,
        replaced: Option<Root>,
    ) -> Result<Self, Error> {
        let root = Root::of(recovery);
        let mut found = self.cluster_root().await?;
        // A device that has the log which the nodes have lost hands it in, and need not begin another one.
        if found.is_none() && self.known_root() == Some(root) && self.access_log().await.is_ok() {
            found = self.cluster_root().await?;
        }
        let exists = found.as_ref().is_some_and(|found| found.fingerprint == root.0[..]);
        if let Some(other) = found.as_ref().filter(|found| !exists && found.fingerprint != root_bytes(replaced)) {
            let message = format!(
                "{STEP}: the cluster has the root {} already; nothing was changed. Ask an admin for its fingerprint, and \
                 run: unibusctl trust root FINGERPRINT",
                other.user
            );
            return Err(Error::new(ErrorCode::AlreadyExists, message));
        }

        let new_root = NewRoot { client: self.as_user(recovery.clone().with_root(Some(root))), is_spare_admin };
        new_root.client.core.cluster.get_or_init(|| self.cluster_id());
        new_root.client.core.note_cluster_ms(self.core.cluster_ms());
        if exists {
            new_root.client.migrate_certificates().await?;
        } else if found.is_some() {
            Box::pin(self.replace_root(&new_root)).await?;
        } else {
            Box::pin(self.begin_log(&new_root, Vec::new())).await?;
        }

        let finished = async {
            // An admin whom only the nodes know may hold the root's bundle.
            let log = new_root.client.access_log().await?;
            if exists && !log.certified(&self.own_fingerprint()).is_some_and(|own| own.is_admin) {
                new_root.client.append_access(vec![admin_change(self.identity())]).await?;
            }
            self.adopt_root(Some(root)).await
        };
        finished.await.map_err(Error::after_partial_effect)?;
        Ok(new_root.client)
    }

    /// Lets the new root seal the log's first entry, which also has the `further` changes.
    async fn begin_log(&self, new_root: &NewRoot, further: Vec<AccessChange>) -> Result<(), Error> {
        let root = &new_root.client;
        self.register_user(&root.identity().public_card(), UserRole::Admin).await?;
        let mut changes = vec![admin_change(root.identity()), new_root.change()];
        changes.extend((self.identity().handle != root.identity().handle).then(|| admin_change(self.identity())));
        changes.extend(further);
        let records = root.seal_as_admin(Head::default(), changes);
        root.send_records(1, &records).await.map_err(Error::after_partial_effect)?;
        // The caller has chosen to begin anew, so neither holds the nodes to a log that they have lost.
        root.follow_nodes_log().await.map_err(Error::after_partial_effect)?;
        if self.known_root() == root.known_root() && self.known_head().is_some() {
            self.follow_nodes_log().await.map_err(Error::after_partial_effect)?;
        }
        Ok(())
    }

    async fn replace_root(&self, new_root: &NewRoot) -> Result<(), Error> {
        match self.check_can_certify(STEP).await {
            Err(error) if error.code == ErrorCode::Forbidden => match self.migrate_certificates().await {
                Ok(true) => {}
                Err(error) if error.code != ErrorCode::Forbidden => return Err(error),
                _ => return self.take_over(new_root).await,
            },
            checked => checked?,
        }
        let plan = |log: Arc<AccessLog>| -> BoxFuture<'_, _> {
            Box::pin(async move {
                self.check_admin_in(STEP, &log)?;
                Ok(Plan::Records(self.seal_replacement(&log, Vec::new(), new_root).await?))
            })
        };
        self.change_access(STEP, &plan).await.map(drop)
    }

    /// Replaces the root as an admin whom only the nodes know. They accept that only under the caller's own seal, so the
    /// caller is the root for one step.
    async fn take_over(&self, new_root: &NewRoot) -> Result<(), Error> {
        let log = self.unverified_access_log().await?;
        if log.head().height == 0 {
            let earlier = self.cluster_root().await?.and_then(|root| root.user.parse::<Handle>().ok());
            let mut changes = Vec::new();
            if let Some(name) = earlier.filter(|name| *name != self.identity().handle) {
                let revoked = LoggedUser { is_revoked: true, ..state_in_rows(&self.user(&name).await?) };
                changes.push(user_change(name.as_str(), &revoked, Vec::new()));
            }
            return self.begin_log(new_root, changes).await;
        }
        if self.known_head().is_some_and(|known| !log.contains(Head { height: known.height, hash: known.hash })) {
            // This fails with the reason why the nodes' log is not the one that this device has seen.
            self.access_log().await?;
        }

        let own = v1::AccessRoot { user: self.identity().handle.to_string(), is_spare_admin: false };
        let records = self.seal_replacement(&log, vec![admin_change(self.identity()), own.into()], new_root).await?;
        self.send_records(log.head().height + 1, &records).await.map(drop)
    }

    /// Seals the two steps that replace the root of `log`. The caller adds the new root's user after its `own` changes,
    /// and that user names itself the root and revokes the earlier one.
    async fn seal_replacement(
        &self,
        log: &AccessLog,
        mut own: Vec<AccessChange>,
        new_root: &NewRoot,
    ) -> Result<Vec<AccessRecord>, Error> {
        let recovery = new_root.client.identity();
        if log.user(recovery.handle.as_str()).is_some_and(|it| it.user_key != recovery.user_key.as_bytes()[..]) {
            let message = format!("{STEP}: the user {} exists with another key; choose another name", recovery.handle);
            return Err(Error::new(ErrorCode::AlreadyExists, message));
        }
        own.push(admin_change(recovery));
        let mut records = self.seal_as_admin(log.head(), own);

        let mut changes = vec![new_root.change()];
        let is_earlier = |key: &[u8]| log.root().is_some_and(|root| root.fingerprint == sha256(key)[..]);
        let earlier = log.users().find(|(_, state)| is_earlier(&state.user_key));
        if let Some((Ok(name), state)) = earlier.map(|(name, state)| (name.parse::<Handle>(), state)) {
            changes
                .extend(self.changes_to(&name, Some(state), &LoggedUser { is_revoked: true, ..state.clone() }).await?);
        }
        let head = records.iter().fold(log.head(), |head, record| head.next(&record.entry));
        records.extend(new_root.client.seal_as_admin(head, changes));
        Ok(records)
    }
}

/// The identity that is about to become the root.
struct NewRoot {
    client: Client,
    is_spare_admin: bool,
}

impl NewRoot {
    fn change(&self) -> AccessChange {
        v1::AccessRoot { user: self.client.identity().handle.to_string(), is_spare_admin: self.is_spare_admin }.into()
    }
}

/// Returns the change that makes the user of `identity` an active admin.
fn admin_change(identity: &Identity) -> AccessChange {
    let state =
        LoggedUser { user_key: identity.user_key.as_bytes().to_vec().into(), is_admin: true, is_revoked: false };
    user_change(identity.handle.as_str(), &state, Vec::new())
}
