//! Implements the gRPC service `EnrollmentService` by passing each call to the service layer.

use tonic::{Request, Response, Status, async_trait};
use unibus_proto::v1::enrollment_service_server::EnrollmentService;
use unibus_proto::v1::{AttendEnrollmentRequest, AttendEnrollmentResponse, EnrollRequest, EnrollResponse};
use unibus_raft_store::env::Env;

use super::{Api, answer, caller};

#[async_trait]
impl<E: Env> EnrollmentService for Api<E> {
    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollResponse>, Status> {
        answer(self.service.enroll(request.into_inner()))
    }

    async fn attend_enrollment(
        &self,
        request: Request<AttendEnrollmentRequest>,
    ) -> Result<Response<AttendEnrollmentResponse>, Status> {
        let caller = caller(&request)?;
        answer(self.service.attend_enrollment(&caller, request.into_inner()).await)
    }
}
