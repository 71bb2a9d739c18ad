//! Keeps the root that a device has adopted in its key store.

use futures::future::BoxFuture;
use unibus_host::files::Root;
use unibus_proto::id::ClusterId;

use crate::key_store::{KeyStore, Store};
use crate::rpc::root::RootStore;
use crate::{Client, Error};

const RECORD_NAME: &str = "root";

impl RootStore for KeyStore {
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
}

async fn open_store(keys: &KeyStore, client: &Client) -> Result<Store, Error> {
    if client.cluster_id() == ClusterId::default() {
        client.who_am_i().await?;
    }
    keys.of(&client.core.platform, client.identity(), client.cluster_id()).await
}
