//! A cluster that a restore or recovery has closed. It serves no user until the holder of its client authority opens
//! it. The SDK decides which lost changes to repeat: a node shows it the restored state and the devices' [`journals`],
//! and applies its [`steps`].

pub(super) mod journals;
mod steps;

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use unibus_proto::code::ErrorCode;
use unibus_proto::id::{DeviceId, GroupId};
use unibus_proto::reason::{Reason, phrase};
use unibus_proto::v1::closed_query::Read;
use unibus_proto::v1::inspect_closed_response::Answer;
use unibus_proto::v1::{
    ClosedQuery, ClosedStatus, InspectClosedRequest, InspectClosedResponse, OpenRequest, OpeningStep,
};
use unibus_raft_store::env::Env;

use crate::service::{Caller, Failure, Outcome, Service};

/// Retry delay for the clients of a closed cluster. They are all back within this time after the opening.
const CLOSED_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of the authority's signatures on a request or a notice. A cluster has at most two client
/// authorities, while one replaces the other.
const SIGNATURES_MAX: usize = 2;
/// Size of the longest ECDSA signature with P-256 in ASN.1.
const SIGNATURE_BYTES_MAX: usize = 72;

/// A request that the cluster's client authority has signed, or that came through the node's local socket.
pub struct Authorized<T> {
    request: T,
    is_local: bool,
}

impl<E: Env> Service<E> {
    /// Fails with the cause `CLOSED` if the cluster waits for its opening.
    pub async fn check_open(&self) -> Outcome<()> {
        // A node that has not applied its own admission may not have applied an earlier restore either.
        if self.shards().meta().view(|machine| machine.node(self.node()).is_some() && !machine.is_closed()) {
            return Ok(());
        }
        self.check_running()?;
        self.shards().barrier(GroupId::META).await?;
        if !self.is_closed() {
            return Ok(());
        }
        let message = format!(
            "{}, and serves nobody; its operator opens it with `unibus-node install` or `unibusctl trust open`",
            phrase::CLOSED
        );
        Err(Failure::new(ErrorCode::NoLeader, message).with_cause(Reason::Closed).after(CLOSED_RETRY_DELAY))
    }

    /// Returns whether the cluster waits for its opening, according to this node's replica.
    pub fn is_closed(&self) -> bool {
        self.shards().meta().view(|machine| machine.is_closed())
    }

    /// Checks the authority's signature on a question to a closed cluster. The local socket needs none.
    pub fn authorize_query(&self, is_local: bool, request: &InspectClosedRequest) -> Outcome<Authorized<ClosedQuery>> {
        if !is_local {
            let signed = request.signed_bytes(self.inner.parts.identity.cluster);
            self.check_authority_signature("inspect a closed cluster", &signed, &request.signatures)?;
        }
        Ok(Authorized { request: decode("query", &request.query)?, is_local })
    }

    /// Checks the authority's signature on a step of the opening. The local socket needs none.
    pub fn authorize_step(&self, is_local: bool, request: &OpenRequest) -> Outcome<Authorized<OpeningStep>> {
        if !is_local {
            let signed = request.signed_bytes(self.inner.parts.identity.cluster);
            self.check_authority_signature("open the cluster", &signed, &request.signatures)?;
        }
        Ok(Authorized { request: decode("step", &request.step)?, is_local })
    }

    fn check_authority_signature(&self, step: &str, message: &[u8], signatures: &[Bytes]) -> Outcome<()> {
        if signatures.len() > SIGNATURES_MAX || signatures.iter().any(|it| it.len() > SIGNATURE_BYTES_MAX) {
            return Err(Failure::invalid(format!(
                "{step}: found {} signatures, expected at most {SIGNATURES_MAX} of at most {SIGNATURE_BYTES_MAX} bytes each",
                signatures.len()
            )));
        }
        if signatures.iter().any(|signature| self.inner.certificates.is_signed_by_authority(message, signature)) {
            return Ok(());
        }
        Err(Failure::forbidden(format!(
            "{step}: found no signature of a client authority that {} trusts; pass the plan from which the nodes run to \
             `unibusctl trust open --plan`",
            self.shards().name_of(self.node())
        )))
    }

    /// Answers a question about a closed cluster. An open cluster tells only its status.
    pub async fn inspect_closed(&self, query: Authorized<ClosedQuery>) -> Outcome<InspectClosedResponse> {
        let ClosedQuery { history, read } = query.request;
        self.check_running()?;
        self.shards().barrier(GroupId::META).await?;
        let Some(read) = read else {
            return Ok(InspectClosedResponse { answer: Some(Answer::Status(self.closed_status())) });
        };
        self.require_closed("inspect a closed cluster", history)?;

        // The authority may read whatever the local socket may.
        let caller = &Caller::Local;
        let answer = match read {
            Read::Users(request) => Answer::Users(self.list_users(caller, request).await?),
            Read::Access(request) => Answer::Access(self.read_access(request).await?),
            Read::Devices(request) => Answer::Devices(self.get_device_list(caller, request).await?),
            Read::Roster(request) => {
                let admin = self.admin_permit(caller, "read any roster").await?;
                Answer::Roster(self.read_any_roster(admin, request).await?)
            }
            Read::Journal(device) => Answer::Journal(self.inner.journals.lock().get(DeviceId::from_bytes(&device)?)),
        };
        Ok(InspectClosedResponse { answer: Some(answer) })
    }

    fn closed_status(&self) -> ClosedStatus {
        let (history, restore) = self.shards().meta().view(|machine| (machine.restored_ms(), machine.closed_restore()));
        let topology = Some(self.topology());
        let journals = self.inner.journals.lock();
        ClosedStatus {
            is_closed: restore.is_some(),
            history,
            lost_from_ms: restore.map_or(0, |restore| restore.lost_from_ms),
            topology,
            journals: journals.devices().map(|device| device.to_bytes()).collect(),
            refused_users: journals.refused_users().map(ToString::to_string).collect(),
        }
    }

    /// Fails unless the cluster is closed, after the restore that began `history`.
    fn require_closed(&self, step: &str, history: u64) -> Outcome<()> {
        self.require_history(step, history)?;
        if self.is_closed() { Ok(()) } else { Err(already_open(step)) }
    }

    fn require_history(&self, step: &str, found: u64) -> Outcome<()> {
        let expected = self.shards().meta().view(|machine| machine.restored_ms());
        if found == expected {
            return Ok(());
        }
        Err(Failure::invalid(format!(
            "{step}: found the history {found}, expected {expected}, that of the cluster's last restore; start again"
        )))
    }
}

fn already_open(step: &str) -> Failure {
    Failure::invalid(format!("{step}: the cluster is open; sign in instead"))
}

fn decode<T: Message + Default>(field: &str, bytes: &Bytes) -> Outcome<T> {
    T::decode(bytes.clone()).map_err(|error| Failure::invalid(format!("{field}: cannot be decoded: {error}")))
}
