//! The cluster's policy for new rooms, and the calls that check its security posture.

use unibus_host::files::Identity;
use unibus_macros::compiled_once;
use unibus_proto::v1::cluster_service_client::ClusterServiceClient;
use unibus_proto::v1::{self, ClusterPolicy, DeviceKind};

use crate::rpc::paging::list_all;
use crate::transport::core::{CallFuture, Rpc};
use crate::transport::nodes::Target;
use crate::transport::platform::random;
use crate::transport::unary::unary;
use crate::{Client, Error, ErrorCode};

unary!(read policy_get, "PolicyService/GetPolicy", v1::GetPolicyRequest, v1::GetPolicyResponse);
unary!(policy_set, "PolicyService/SetPolicy", v1::SetPolicyRequest, v1::SetPolicyResponse);
unary!(
    read plaintext_page,
    "PolicyService/ListPlaintextRooms",
    v1::ListPlaintextRoomsRequest,
    v1::ListPlaintextRoomsResponse
);

#[compiled_once]
impl Client {
    /// Fetches the cluster's policy, which restricts the rooms that may be created.
    pub async fn policy(&self) -> Result<ClusterPolicy, Error> {
        let answer = self.core.policy_get(&self.core.target(Target::Any), v1::GetPolicyRequest {}).await?;
        Ok(answer.policy.unwrap_or_default())
    }

    /// Replaces the cluster's policy. The policy applies only to rooms that are created later. Needs the cluster's
    /// admin role.
    pub async fn set_policy(&self, policy: ClusterPolicy) -> Result<(), Error> {
        let request = v1::SetPolicyRequest { request_id: self.request_id(), policy: Some(policy) };
        self.core.policy_set(&self.core.target(Target::Any), request).await.map(drop)
    }

    /// Returns all plaintext rooms, ordered by subject, including those that the caller may not read. Needs the
    /// cluster's admin role.
    #[doc(hidden)]
    pub async fn plaintext_rooms(&self) -> Result<Vec<v1::PlaintextRoom>, Error> {
        list_all(|page_token| async move {
            let request = v1::ListPlaintextRoomsRequest { page_token };
            let page = self.core.plaintext_page(&self.core.target(Target::Any), request).await?;
            Ok((page.rooms, page.next_page_token))
        })
        .await
    }

    /// Returns whether the node at `address` refuses all three of: a call without a token, a sign-in with an unknown
    /// name, and a sign-in with this user's name and a new key. An error means that the check was inconclusive.
    #[doc(hidden)]
    pub async fn refuses_strangers(&self, address: &str) -> Result<bool, Error> {
        let is_refused = |answer: Result<(), Error>| match answer {
            Ok(()) => Ok(false),
            Err(error) if is_identity_refusal(error.code) => Ok(true),
            Err(error) => Err(error),
        };
        let platform = &self.core.platform;
        let stranger = |handle| {
            let fill = |bytes: &mut [u8]| platform.fill_random(bytes);
            let identity = Identity::generate(handle, DeviceKind::Service, platform.wall_ms(), fill);
            Self::on(platform.clone(), self.core.config.clone().pinned(Some(address.into())), identity)
        };
        let name = format!("posture-check-{}", hex::encode(random::<8>(platform)));
        let unknown = stranger(name.parse().expect("words, hyphens and hexadecimal digits are a handle"));
        let impostor = stranger(self.identity().handle.clone());

        let without_token = |rpc: Rpc| -> CallFuture<_> {
            Box::pin(
                async move { ClusterServiceClient::new(rpc.channel).get_topology(v1::GetTopologyRequest {}).await },
            )
        };
        let target = unknown.core.target(Target::Any);
        Ok(is_refused(unknown.core.call_anonymously(&target, without_token).await.map(drop))?
            && is_refused(unknown.who_am_i().await.map(drop))?
            && is_refused(impostor.who_am_i().await.map(drop))?)
    }
}

/// Returns whether an error code means that the node refused the caller's identity. `INVALID` counts, because nodes
/// return it for a device that the user's key has not signed.
fn is_identity_refusal(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Unauthenticated | ErrorCode::Forbidden | ErrorCode::DeviceNotFound | ErrorCode::Invalid)
}
