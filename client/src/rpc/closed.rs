//! Calls to a cluster that is closed after a restore. They need no sign-in: the cluster's client certificate authority
//! signs each of them.

use bytes::Bytes;
use prost::Message as _;
use unibus_macros::compiled_once;
use unibus_proto::id::{ClusterId, Handle, RoomId};
use unibus_proto::v1::auth_service_client::AuthServiceClient;
use unibus_proto::v1::closed_query::Read;
use unibus_proto::v1::inspect_closed_response::Answer;
use unibus_proto::v1::opening_step::Step;
use unibus_proto::v1::{self, ClosedStatus};

use crate::rpc::paging::list_all;
use crate::transport::core::{CallFuture, CallKind, Rpc};
use crate::transport::nodes::Target;
use crate::{Client, Error, ErrorCode, RoomKey};

/// The largest page that nodes serve.
const PAGE_SIZE: u32 = 1_000;

/// Signs a message with each generation of the authority.
type Signer = dyn Fn(&[u8]) -> Vec<Vec<u8>> + Send + Sync;

/// A closed cluster, as the holder of its client authority sees it.
pub(crate) struct ClosedCluster<'a> {
    pub client: &'a Client,
    authority: &'a Signer,
    /// The history that the restore began.
    history: u64,
}

impl<'a> ClosedCluster<'a> {
    pub fn new(client: &'a Client, authority: &'a Signer, history: u64) -> Self {
        Self { client, authority, history }
    }

    pub fn sign(&self, message: &[u8]) -> Vec<Bytes> {
        (self.authority)(message).into_iter().map(Bytes::from).collect()
    }

    /// Returns the status according to any node. It also learns the cluster's id, which the other calls need.
    pub async fn status(&self) -> Result<ClosedStatus, Error> {
        self.client.learn_cluster_id().await?;
        self.status_at(&self.any_node()).await
    }

    pub async fn status_at(&self, node: &Target) -> Result<ClosedStatus, Error> {
        let Answer::Status(status) = self.inspect(node, None).await? else { return Err(other_answer_error()) };
        Ok(status)
    }

    /// Returns the journal that `node` holds of a device.
    pub async fn journal(&self, node: &Target, device: Bytes) -> Result<v1::HandInRequest, Error> {
        let answer = self.inspect(node, Some(Read::Journal(device))).await?;
        let Answer::Journal(journal) = answer else { return Err(other_answer_error()) };
        Ok(journal)
    }

    pub async fn users(&self) -> Result<Vec<v1::User>, Error> {
        list_all(|page_token| async move {
            let read = Read::Users(v1::ListUsersRequest { page_size: PAGE_SIZE, page_token });
            let Answer::Users(page) = self.read(read).await? else { return Err(other_answer_error()) };
            Ok((page.users, page.next_page_token))
        })
        .await
    }

    /// Returns the whole access log, with all seals. Nothing is verified.
    pub async fn access_records(&self) -> Result<Vec<v1::AccessRecord>, Error> {
        let mut records = Vec::new();
        loop {
            let read = Read::Access(v1::ReadAccessRequest { from_height: records.len() as u64 + 1, is_brief: false });
            let Answer::Access(page) = self.read(read).await? else { return Err(other_answer_error()) };
            let is_empty = page.records.is_empty();
            records.extend(page.records);
            if is_empty || records.len() as u64 >= page.height {
                return Ok(records);
            }
        }
    }

    /// Returns a user's device list, which is empty if the backup lacks the user.
    pub async fn device_list(&self, user: &Handle) -> Result<v1::GetDeviceListResponse, Error> {
        match self.read(Read::Devices(v1::GetDeviceListRequest { user: user.to_string() })).await {
            Ok(Answer::Devices(list)) => Ok(list),
            Ok(_) => Err(other_answer_error()),
            Err(error) if error.code == ErrorCode::UserNotFound => Ok(v1::GetDeviceListResponse::default()),
            Err(error) => Err(error),
        }
    }

    /// Returns a room's whole roster, which is empty if the backup lacks the room.
    pub async fn roster(&self, room: RoomId) -> Result<Vec<v1::RosterEntry>, Error> {
        let mut entries = Vec::new();
        loop {
            let request = v1::ReadRosterRequest {
                room: Some(RoomKey::from(room).wire()),
                from_height: entries.len() as u64,
                page_size: PAGE_SIZE,
                from_epoch: u64::MAX,
            };
            let page = match self.read(Read::Roster(request)).await {
                Ok(Answer::Roster(page)) => page,
                Ok(_) => return Err(other_answer_error()),
                Err(error) if matches!(error.code, ErrorCode::RoomNotFound | ErrorCode::RoomClosed) => {
                    return Ok(Vec::new());
                }
                Err(error) => return Err(error),
            };
            let is_last = page.is_complete || page.entries.is_empty();
            entries.extend(page.entries);
            if is_last {
                return Ok(entries);
            }
        }
    }

    /// Takes a step of the opening. Safe to repeat.
    pub async fn take_step(&self, step: Step) -> Result<(), Error> {
        let step = v1::OpeningStep { history: self.history, step: Some(step) }.encode_to_vec().into();
        let mut request = v1::OpenRequest { step, signatures: Vec::new() };
        request.signatures = self.sign(&request.signed_bytes(self.client.cluster_id()));
        let node = self.any_node();
        let path = "/unibus.v1.OpeningService/Open";
        self.client
            .core
            .call_unary::<v1::OpenResponse>(CallKind::Anonymous, &node, path, request.encode_to_vec())
            .await?;
        Ok(())
    }

    async fn read(&self, read: Read) -> Result<Answer, Error> {
        self.inspect(&self.any_node(), Some(read)).await
    }

    async fn inspect(&self, node: &Target, read: Option<Read>) -> Result<Answer, Error> {
        let query = v1::ClosedQuery { history: self.history, read }.encode_to_vec().into();
        let mut request = v1::InspectClosedRequest { query, signatures: Vec::new() };
        request.signatures = self.sign(&request.signed_bytes(self.client.cluster_id()));
        let path = "/unibus.v1.OpeningService/InspectClosed";
        let response = self.client.core.call_unary(CallKind::Anonymous, node, path, request.encode_to_vec()).await;
        let response: v1::InspectClosedResponse = response.map_err(Error::without_effect)?;
        response.answer.ok_or_else(other_answer_error)
    }

    fn any_node(&self) -> Target {
        self.client.core.target(Target::Any)
    }
}

#[compiled_once]
impl Client {
    /// Returns whether the cluster is closed after a restore. It needs no sign-in.
    #[doc(hidden)]
    pub async fn is_closed(&self) -> Result<bool, Error> {
        match self.core.send_hand_in(&self.core.target(Target::Any), v1::HandInRequest::default()).await {
            Ok(_) => Ok(true),
            // The nodes of earlier releases never close.
            Err(error) if matches!(error.code, ErrorCode::Invalid | ErrorCode::VersionSkew) => Ok(false),
            Err(error) => Err(error.without_effect()),
        }
    }

    /// Asks a node for the cluster's id without signing in, unless the id is known.
    async fn learn_cluster_id(&self) -> Result<(), Error> {
        if self.cluster_id() != ClusterId::default() {
            return Ok(());
        }
        let attempt = |rpc: Rpc| -> CallFuture<v1::ChallengeResponse> {
            Box::pin(async move { AuthServiceClient::new(rpc.channel).challenge(v1::ChallengeRequest {}).await })
        };
        let challenge = self.core.call_anonymously(&self.core.target(Target::Any), attempt).await;
        self.core.check_cluster_id(&challenge.map_err(Error::without_effect)?).map(drop)
    }
}

fn other_answer_error() -> Error {
    let message = "open the cluster: a node has answered another question than it was asked; use the same release for \
                   the nodes and for this program";
    Error::new(ErrorCode::VersionSkew, message)
}
