//! The policy on the oldest client: sets it, records and lists the devices with an older client, and refuses those
//! devices the messages that they cannot read.

use unibus_machine::uses_keyrings;
use unibus_proto::code::ErrorCode;
use unibus_proto::feature::{RUNS_LEVEL, client_version};
use unibus_proto::id::{DeviceId, GroupId, Handle};
use unibus_proto::log::{OlderClientSeen, OldestClientSet, proposal::Command};
use unibus_proto::row::RoomRow;
use unibus_proto::v1::{
    ListOlderClientsRequest, ListOlderClientsResponse, OlderClient, SetOldestClientRequest, SetOldestClientResponse,
};
use unibus_raft_store::env::{Env, spawn};

use crate::service::{Caller, Failure, Outcome, Service, check};

/// Maximum number of users in one response to `ListOlderClients`. With all their devices, they take less than 1 MiB.
const USERS_PER_PAGE: usize = 50;

impl<E: Env> Service<E> {
    /// Raises or lowers the policy. Only admins may call this.
    pub async fn set_oldest_client(
        &self,
        caller: &Caller,
        request: SetOldestClientRequest,
    ) -> Outcome<SetOldestClientResponse> {
        const STEP: &str = "set the oldest client";
        let admin = self.admin_permit(caller, STEP).await?;
        let SetOldestClientRequest { request_id, level } = request;
        check::parse_request_id(&request_id)?;
        self.enable_feature_level(STEP, RUNS_LEVEL).await?;
        let set = OldestClientSet { request_id, level, actor: admin.actor(), origin: self.audit_origin(admin) };
        self.shards().propose_and_see(GroupId::META, Command::OldestClientSet(set)).await?;
        Ok(SetOldestClientResponse {})
    }

    /// Lists a page of the active devices that have lately signed in with an older client. Only admins may call this.
    pub async fn list_older_clients(
        &self,
        caller: &Caller,
        request: ListOlderClientsRequest,
    ) -> Outcome<ListOlderClientsResponse> {
        const STEP: &str = "list the older clients";
        self.admin_permit(caller, STEP).await?;
        let after: Option<Handle> = check::parse_page_token(&request.page_token)?;
        self.enable_feature_level(STEP, RUNS_LEVEL).await?;
        self.shards().barriers(self.shards().ids()).await?;
        let now_ms = self.now_ms();
        let (page, since_ms) = self.shards().meta().view(|machine| {
            (machine.older_clients(after.as_ref(), USERS_PER_PAGE, now_ms), machine.older_clients_since_ms(now_ms))
        });
        let last = page.last().filter(|_| page.len() == USERS_PER_PAGE);
        let next_page_token = last.map_or(String::new(), |(user, _)| user.to_string());

        let mut clients = Vec::new();
        for (user, sign_ins) in page {
            for sign_in in sign_ins {
                if self.require_active_device_locally(&user, DeviceId::from_bytes(&sign_in.device_id)?).is_ok() {
                    let user = user.to_string();
                    clients.push(OlderClient { user, device_id: sign_in.device_id, seen_ms: sign_in.seen_ms });
                }
            }
        }
        Ok(ListOlderClientsResponse { clients, next_page_token, since_ms })
    }

    /// Returns the level of the oldest client according to this node's replica; 0 stands for any client.
    pub(in crate::service) fn oldest_client_level(&self) -> u32 {
        self.shards().meta().view(|machine| machine.oldest_client_level())
    }

    /// Records a successful sign-in in the background if its client is an older one, at most once per device and day.
    /// After a failure, the device's next sign-in tries again.
    pub(in crate::service) fn note_sign_in(&self, user: &Handle, device: DeviceId, client_level: u32) {
        if client_level >= RUNS_LEVEL {
            return;
        }
        let now_ms = self.now_ms();
        let is_due = self.shards().meta().view(|machine| machine.is_older_client_due(user, device, now_ms));
        if !is_due || !self.inner.older_clients_in_flight.lock().insert(device) {
            return;
        }
        let seen = OlderClientSeen { user: user.to_string(), device_id: device.to_bytes() };
        let service = self.clone();
        spawn::<E>(async move {
            let recorded = tokio::select! {
                biased;
                () = service.stopped() => return,
                recorded = service.shards().propose_and_see(GroupId::META, Command::OlderClientSeen(seen)) => recorded,
            };
            if let Err(failure) = recorded {
                tracing::debug!(%failure, "a sign-in with an older client could not be recorded yet");
            }
            service.inner.older_clients_in_flight.lock().remove(&device);
        });
    }

    /// Refuses a worker that is older than the policy the jobs of a room with keyrings. It would fail at a job's
    /// keyring, and use up one of the job's deliveries at each restart.
    pub(in crate::service) fn check_worker_level(&self, caller: &Caller, room: &RoomRow) -> Outcome<()> {
        if !uses_keyrings(room) {
            return Ok(());
        }
        let Err(refusal) = require_client_level(caller, self.oldest_client_level()) else { return Ok(()) };
        // Publishers keep the older format for a room in which a device needs letters.
        let (user, device) = caller.user()?;
        let now_ms = self.now_ms();
        let home = self.shards().group(self.shards().of_user(user))?;
        if home.view(|machine| machine.letter_devices(user, now_ms)).contains(&device) { Ok(()) } else { Err(refusal) }
    }
}

/// Fails with `VERSION_SKEW` if the caller's client is below `level`. Released clients show the message, and neither
/// retry the call nor wait for a key.
pub(in crate::service) fn require_client_level(caller: &Caller, level: u32) -> Outcome<()> {
    if caller.client_level() >= level {
        return Ok(());
    }
    let (user, device) = caller.user()?;
    let version = client_version(level);
    let message = format!(
        "read an encrypted room: messages that are published while the cluster's policy on the oldest client is \
         {version} need such a client for good, but device {device} of {user} has signed in with an older one; \
         upgrade this program's unibus SDK, or unibusctl, to {version} or newer"
    );
    Err(Failure::new(ErrorCode::VersionSkew, message))
}
