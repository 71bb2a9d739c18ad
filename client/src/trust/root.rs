//! Keeps the root that a device has adopted, and its place in the access log, in its key store.

use futures::future::BoxFuture;
use unibus_host::files::Root;
use unibus_proto::ended::EndedKeys;
use unibus_proto::id::ClusterId;

use super::ended::{load_access_pin, load_ended_keys, save_known_access};
use crate::key_store::{KeyStore, Store};
use crate::rpc::access::pin::AccessPin;
use crate::rpc::root::TrustStore;
use crate::{Client, Error};

const RECORD_NAME: &str = "root";

impl TrustStore for KeyStore {
    fn load<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Option<Root>, Error>> {
        Box::pin(async move {
            let store = open_store(self, client).await?;
            // A hidden store must not pass for an empty one, because a node could then name any root.
            store.check_visible()?;
            let kept = store.read(&client.core.platform, |records| records.get::<[u8; 32]>(RECORD_NAME)).await?;
            Ok(kept.map(Root))
        })
    }

    fn keep<'a>(&'a self, client: &'a Client, root: Root) -> BoxFuture<'a, Result<Root, Error>> {
        Box::pin(async move {
            let store = open_store(self, client).await?;
            let kept = store.change(&client.core.platform, |records| {
                let kept = records.get::<[u8; 32]>(RECORD_NAME)?.unwrap_or(root.0);
                records.put(RECORD_NAME, &kept);
                Ok(Root(kept))
            });
            kept.await
        })
    }

    fn load_access<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<(AccessPin, EndedKeys), Error>> {
        Box::pin(async move {
            let store = open_store(self, client).await?;
            store.check_visible()?;
            if !store.exists() {
                return Ok(Default::default());
            }
            store
                .read(&client.core.platform, |records| Ok((load_access_pin(records)?, load_ended_keys(records)?)))
                .await
        })
    }

    fn keep_access<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            if !self.has_directory() {
                return Ok(());
            }
            open_store(self, client)
                .await?
                .change(&client.core.platform, |records| save_known_access(records, client))
                .await
        })
    }
}

async fn open_store(keys: &KeyStore, client: &Client) -> Result<Store, Error> {
    if client.cluster_id() == ClusterId::default() {
        client.who_am_i().await?;
    }
    keys.of(&client.core.platform, client.identity(), client.cluster_id()).await
}
