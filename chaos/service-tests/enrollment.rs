//! Letters between a new host and the maker of its join token.

use unibus_broker_core::service::Caller;
use unibus_proto::code::ErrorCode;
use unibus_proto::files::JoinToken;
use unibus_proto::v1::{AttendEnrollmentRequest, EnrollRequest, NodeAdmission, NodeApplication};

use crate::cluster::Cluster;
use crate::simulation::simulate;

fn token(seed: u8) -> JoinToken {
    JoinToken::generate("CA".into(), vec!["n1:7400".into()], |bytes| bytes.fill(seed))
}

#[test]
fn letters_pass_while_the_tokens_maker_attends_and_no_others() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let service = cluster.service(1);
        let (token, other) = (token(1), token(2));
        let application = NodeApplication { host: "10.0.0.4".into(), ..NodeApplication::default() };
        let ask = |token: &JoinToken| {
            let application = Some(token.write(&application));
            service.enroll(EnrollRequest { token_id: token.id.to_vec().into(), application })
        };
        let attend = async |admission: Option<&NodeAdmission>| {
            let admission = admission.map(|admission| token.write(admission));
            let request = AttendEnrollmentRequest { token_id: token.id.to_vec().into(), admission };
            service.attend_enrollment(&Caller::Local, request).await.expect("the local socket may").application
        };
        assert_eq!(ask(&token).expect_err("nobody attends yet").code, ErrorCode::Unauthenticated);
        assert_eq!(attend(None).await, None);
        assert_eq!(ask(&token).expect("somebody attends").admission, None);
        assert_eq!(ask(&other).expect_err("not to this one").code, ErrorCode::Unauthenticated);
        let left = attend(None).await.expect("the host left a letter");
        assert_eq!(token.read(&left), Some(application.clone()));
        let admission = NodeAdmission { node_id: 4, ..NodeAdmission::default() };
        attend(Some(&admission)).await;
        let answer = ask(&token).expect("answered").admission.expect("with a letter");
        assert_eq!(token.read(&answer), Some(admission));
    });
}
