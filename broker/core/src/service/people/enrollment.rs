//! Relays the messages between a new host and the admin's program that created its join token. Nodes cannot read these
//! messages, and keep them for only seconds, because both sides poll.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::MutexGuard;
use unibus_proto::v1::{AttendEnrollmentRequest, AttendEnrollmentResponse, EnrollRequest, EnrollResponse, Letter};
use unibus_raft_store::env::{Env, Instant, InstantOf, now};

use crate::service::{Caller, Failure, Outcome, Service};

/// A token with which a new host can join the cluster stays usable for this long after the admin's `unibusctl` last
/// polled for it.
const TOKEN_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of join tokens in use at the same time. More would be a mistake in a script.
const JOIN_TOKENS_MAX: usize = 16;
const JOIN_REQUEST_BYTES_MAX: usize = 16 << 10;
const JOIN_ANSWER_BYTES_MAX: usize = 256 << 10;

/// The join tokens that are in use, by token id.
pub(in crate::service) struct Enrollments<E: Env>(BTreeMap<[u8; 16], Enrollment<E>>);

struct Enrollment<E: Env> {
    last_polled_at: InstantOf<E>,
    application: Option<Letter>,
    admission: Option<Letter>,
}

impl<E: Env> Default for Enrollments<E> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<E: Env> Service<E> {
    /// Stores the request of a new host that wants to join the cluster with a join token. Returns the admin's answer
    /// once there is one.
    ///
    /// A newer request replaces an older one. This node only relays them: the admin's program that created the token
    /// checks the sender, and admits only one node per token.
    pub fn enroll(&self, request: EnrollRequest) -> Outcome<EnrollResponse> {
        let application = validate_enrollment_message("application", request.application, JOIN_REQUEST_BYTES_MAX)?;
        let mut enrollments = self.lock_active_enrollments();
        let attended = parse_token_id(&request.token_id).ok().and_then(|id| enrollments.0.get_mut(&id));
        let attended = attended.ok_or_else(|| {
            Failure::unauthenticated(
                "enroll: this token is not in use, so this host cannot join the cluster with it. A join token is \
                 valid for one host, and only while the command that created it is running; create a new one with: \
                 unibusctl node join-token create",
            )
        })?;
        attended.application = Some(application);
        Ok(EnrollResponse { admission: attended.admission.clone() })
    }

    /// Handles a poll from the admin's program that created a join token. Keeps the token usable, and stores the
    /// program's answer for the new host. Returns the host's request to join, if one has arrived.
    pub async fn attend_enrollment(
        &self,
        caller: &Caller,
        request: AttendEnrollmentRequest,
    ) -> Outcome<AttendEnrollmentResponse> {
        self.admin_permit(caller, "serve a join token").await?;
        let id = parse_token_id(&request.token_id)?;
        let admission = request
            .admission
            .map(|admission| validate_enrollment_message("admission", Some(admission), JOIN_ANSWER_BYTES_MAX));
        let admission = admission.transpose()?;
        let mut enrollments = self.lock_active_enrollments();
        if enrollments.0.len() >= JOIN_TOKENS_MAX && !enrollments.0.contains_key(&id) {
            return Err(Failure::invalid(format!(
                "create a join token: this node has reached its limit of {JOIN_TOKENS_MAX} active tokens; stop the \
                 `unibusctl node join-token create` commands that are still waiting for hosts"
            )));
        }
        let last_polled_at = now::<E>();
        let enrollment =
            enrollments.0.entry(id).or_insert(Enrollment { last_polled_at, application: None, admission: None });
        (enrollment.last_polled_at, enrollment.admission) = (last_polled_at, admission);
        Ok(AttendEnrollmentResponse { application: enrollment.application.clone() })
    }

    /// Locks the join tokens that are in use, after removing the expired ones.
    fn lock_active_enrollments(&self) -> MutexGuard<'_, Enrollments<E>> {
        let mut enrollments = self.inner.enrollments.lock();
        enrollments.0.retain(|_, enrollment| enrollment.last_polled_at.elapsed() < TOKEN_IDLE_TIMEOUT);
        enrollments
    }
}

fn parse_token_id(bytes: &[u8]) -> Outcome<[u8; 16]> {
    let wrong = |_| Failure::invalid(format!("token_id: found {} bytes, expected 16", bytes.len()));
    bytes.try_into().map_err(wrong)
}

fn validate_enrollment_message(what: &str, letter: Option<Letter>, bytes_max: usize) -> Outcome<Letter> {
    let letter = letter.ok_or_else(|| Failure::invalid(format!("{what}: not set, expected a Letter message")))?;
    let found = letter.payload.len() + letter.mac.len();
    match found > bytes_max {
        true => Err(Failure::invalid(format!(
            "{what}: found {found} bytes in this request field, but at most {bytes_max} are allowed when a host \
                 joins the cluster"
        ))),
        false => Ok(letter),
    }
}
