//! The RPCs with which the `e2e` module stores and fetches keyrings.

use unibus_macros::compiled_once;
use unibus_proto::v1;

use crate::transport::nodes::Target;
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(read audience_get, "KeyringService/GetAudience", v1::GetAudienceRequest, v1::GetAudienceResponse);
unary!(keyring_put, "KeyringService/PutKeyring", v1::PutKeyringRequest, v1::PutKeyringResponse);
unary!(read keyring_get, "KeyringService/GetKeyring", v1::GetKeyringRequest, v1::GetKeyringResponse);
unary!(read naming_key_get, "KeyringService/GetNamingKey", v1::GetNamingKeyRequest, v1::GetNamingKeyResponse);
unary!(read keyrings_list, "KeyringService/ListKeyrings", v1::ListKeyringsRequest, v1::ListKeyringsResponse);
unary!(wraps_add, "KeyringService/AddWraps", v1::AddWrapsRequest, v1::AddWrapsResponse);

#[compiled_once]
impl Client {
    /// Fetches a room's roster, and one page of its members with their devices. Nothing is verified.
    #[doc(hidden)]
    pub async fn audience(&self, request: v1::GetAudienceRequest) -> Result<v1::GetAudienceResponse, Error> {
        self.core.audience_get(&self.core.target(Target::Any), request).await
    }

    /// Stores a keyring of this device on the nodes, with its wraps: the copies of its secret that are encrypted for
    /// each reader.
    #[doc(hidden)]
    pub async fn put_keyring(&self, request: v1::PutKeyringRequest) -> Result<(), Error> {
        self.core.keyring_put(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Fetches a keyring, its wraps (encrypted copies of its secret) for this device, and the ticket (encrypted key) of
    /// one session. Nothing is verified.
    #[doc(hidden)]
    pub async fn keyring(&self, request: v1::GetKeyringRequest) -> Result<v1::GetKeyringResponse, Error> {
        self.core.keyring_get(&self.core.target(Target::Any), request).await
    }

    /// Fetches a room's naming keyring, with its wraps for this device. Nothing is verified.
    #[doc(hidden)]
    pub async fn naming_keyring(&self, request: v1::GetNamingKeyRequest) -> Result<v1::GetNamingKeyResponse, Error> {
        self.core.naming_key_get(&self.core.target(Target::Any), request).await
    }

    /// Fetches one page of a room's keyrings, with their wraps (encrypted copies of the secret) for this device.
    /// Nothing is verified.
    #[doc(hidden)]
    pub async fn keyrings(&self, request: v1::ListKeyringsRequest) -> Result<Vec<v1::StoredKeyring>, Error> {
        Ok(self.core.keyrings_list(&self.core.target(Target::Any), request).await?.keyrings)
    }

    /// Gives keyrings to more devices, by storing wraps: copies of a keyring's secret that are encrypted for one
    /// device.
    #[doc(hidden)]
    pub async fn add_wraps(&self, request: v1::AddWrapsRequest) -> Result<(), Error> {
        self.core.wraps_add(&self.core.target(Target::Any), request).await.map(drop)
    }
}
