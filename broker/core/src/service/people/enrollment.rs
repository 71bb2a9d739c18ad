//! Relays letters between a new host and the admin's program that made its join token. Nodes cannot read them, and
//! keep them for seconds: both sides ask repeatedly.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::MutexGuard;
use unibus_proto::v1::{AttendEnrollmentRequest, AttendEnrollmentResponse, EnrollRequest, EnrollResponse, Letter};
use unibus_raft_store::env::{Env, Instant, InstantOf, now};

use crate::service::{Caller, Failure, Outcome, Service};

/// Time for which a token stays usable after its maker last asked.
const ATTENDED: Duration = Duration::from_secs(10);
/// Most tokens in use at the same time; more is a mistake in a script.
const TOKENS_MAX: usize = 16;
const APPLICATION_BYTES_MAX: usize = 16 << 10;
const ADMISSION_BYTES_MAX: usize = 256 << 10;

/// The tokens in use, by id.
pub(in crate::service) struct Enrollments<E: Env>(BTreeMap<[u8; 16], Enrollment<E>>);

struct Enrollment<E: Env> {
    attended: InstantOf<E>,
    application: Option<Letter>,
    admission: Option<Letter>,
}

impl<E: Env> Default for Enrollments<E> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<E: Env> Service<E> {
    /// Stores a host's letter, and returns the answer once there is one. The newest letter counts: the maker of the
    /// token checks who sent it, and that the token makes only one node.
    pub fn enroll(&self, request: EnrollRequest) -> Outcome<EnrollResponse> {
        let application = letter("application", request.application, APPLICATION_BYTES_MAX)?;
        let mut enrollments = self.enrollments();
        let attended = token_id(&request.token_id).ok().and_then(|id| enrollments.0.get_mut(&id));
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

    /// Returns the host's letter to the maker of a token, and stores the maker's answer.
    pub async fn attend_enrollment(
        &self,
        caller: &Caller,
        request: AttendEnrollmentRequest,
    ) -> Outcome<AttendEnrollmentResponse> {
        self.admin_permit(caller, "serve a join token").await?;
        let id = token_id(&request.token_id)?;
        let admission = request.admission.map(|admission| letter("admission", Some(admission), ADMISSION_BYTES_MAX));
        let admission = admission.transpose()?;
        let mut enrollments = self.enrollments();
        if enrollments.0.len() >= TOKENS_MAX && !enrollments.0.contains_key(&id) {
            return Err(Failure::invalid(format!(
                "create a join token: this node has reached its limit of {TOKENS_MAX} active tokens; stop the \
                 `unibusctl node join-token create` commands that are still waiting for hosts"
            )));
        }
        let attended = now::<E>();
        let enrollment = enrollments.0.entry(id).or_insert(Enrollment { attended, application: None, admission: None });
        (enrollment.attended, enrollment.admission) = (attended, admission);
        Ok(AttendEnrollmentResponse { application: enrollment.application.clone() })
    }

    /// The tokens in use; expired ones are removed first.
    fn enrollments(&self) -> MutexGuard<'_, Enrollments<E>> {
        let mut enrollments = self.inner.enrollments.lock();
        enrollments.0.retain(|_, enrollment| enrollment.attended.elapsed() < ATTENDED);
        enrollments
    }
}

fn token_id(bytes: &[u8]) -> Outcome<[u8; 16]> {
    let wrong = |_| Failure::invalid(format!("token_id: found {} bytes, expected 16", bytes.len()));
    bytes.try_into().map_err(wrong)
}

fn letter(what: &str, letter: Option<Letter>, bytes_max: usize) -> Outcome<Letter> {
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
