//! An upload that the nodes track. They let its parts count for retention only once the file is complete, and delete
//! the parts of an upload that ends without a file.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::oneshot;
use unibus_proto::id::GroupId;
use unibus_proto::limits::UPLOAD_IDLE_MAX;
use unibus_proto::v1::upload_change::Action;
use unibus_proto::v1::{self, Room, UploadChange};

use crate::transport::platform::{SharedPlatform, random, timeout};
use crate::transport::unary::unary;
use crate::{Client, Error};

unary!(change_upload, "MessageService/Publish", v1::PublishRequest, v1::PublishResponse);

/// Number of renewals within the time for which the nodes keep a silent upload.
const RENEWALS_PER_IDLE_TIME: u32 = 4;
/// Maximum time spent on telling the nodes that an upload has ended. They also find out by its silence.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(2);

type ChangeCall = dyn Fn(v1::Upload, Action) -> BoxFuture<'static, Result<(), Error>> + Send + Sync;

/// An upload in progress. A task renews it, and abandons it if this handle is dropped before the file is complete.
pub(in crate::files) struct TrackedUpload {
    state: Arc<UploadState>,
    /// Ends the task without abandoning the upload.
    ended: Option<oneshot::Sender<()>>,
}

struct UploadState {
    id: u64,
    /// Number of parts that were sent.
    parts: AtomicU64,
    call: Box<ChangeCall>,
}

impl UploadState {
    fn position(&self) -> v1::Upload {
        v1::Upload { id: self.id, parts: self.parts.load(Ordering::Relaxed), resumable: false }
    }

    async fn change(&self, action: Action) -> Result<(), Error> {
        let upload = self.position();
        // The nodes learn of an upload from its first part.
        if upload.parts == 0 { Ok(()) } else { (self.call)(upload, action).await }
    }
}

impl TrackedUpload {
    pub fn begin(client: &Client, room: &Room) -> Self {
        let platform = client.core.platform.clone();
        let core = client.core.clone();
        let room_id = room.room_id.clone();
        let shard = GroupId(room.shard);
        let call = move |upload, action: Action| -> BoxFuture<'static, _> {
            let upload_change = Some(UploadChange { upload: Some(upload), action: action.into() });
            let request = v1::PublishRequest { room_id: room_id.clone(), upload_change, ..Default::default() };
            let core = core.clone();
            let limit = if action == Action::Abandon { ABANDON_TIMEOUT } else { Duration::MAX };
            Box::pin(async move {
                let target = core.leader_target(shard);
                timeout(&core.platform, limit, core.change_upload(&target, request)).await.transpose().map(drop)
            })
        };
        let id = u64::from_le_bytes(random(&platform)).max(1);
        let state = Arc::new(UploadState { id, parts: AtomicU64::new(0), call: Box::new(call) });
        let (ended, end) = oneshot::channel();
        platform.spawn(Box::pin(renew_until_end(platform.clone(), state.clone(), end)));
        Self { state, ended: Some(ended) }
    }

    /// Returns the upload's position for its next part or its message.
    pub fn position(&self) -> v1::Upload {
        self.state.position()
    }

    pub fn count_part(&self) {
        self.state.parts.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the nodes have the upload's message.
    pub fn complete(&mut self) {
        if let Some(ended) = self.ended.take() {
            ended.send(()).ok();
        }
    }

    /// Makes the nodes keep the parts as ordinary entries, without a message.
    pub async fn detach(&mut self) -> Result<(), Error> {
        self.state.change(Action::Detach).await.inspect(|()| self.complete())
    }

    /// Makes the nodes delete the parts. Unlike dropping the handle, this works in a program that exits at once.
    pub async fn abandon(&mut self) {
        self.complete();
        drop(self.state.change(Action::Abandon).await);
    }
}

async fn renew_until_end(platform: SharedPlatform, state: Arc<UploadState>, mut end: oneshot::Receiver<()>) {
    loop {
        match timeout(&platform, UPLOAD_IDLE_MAX / RENEWALS_PER_IDLE_TIME, &mut end).await {
            // If the upload has ended meanwhile, its next part is refused.
            None => drop(state.change(Action::Renew).await),
            Some(Ok(())) => return,
            Some(Err(_)) => return drop(state.change(Action::Abandon).await),
        }
    }
}
