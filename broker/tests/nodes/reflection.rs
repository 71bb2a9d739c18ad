//! gRPC reflection. Its library spawns tasks on tokio, so the simulator cannot run it.

use futures::{StreamExt, stream};
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};
use unibus_broker::api;

use crate::nodes::real::Cluster;

#[test]
fn reflection_tells_the_api_to_anybody_and_nothing_else() {
    let cluster = Cluster::plan_of(1);
    let running = cluster.start(1);
    running.runtime.as_ref().expect("running").block_on(async {
        let mut client = ServerReflectionClient::new(api::with_reflection(api::routes(running.node.service())));
        let questions = [
            MessageRequest::ListServices(String::new()),
            MessageRequest::FileContainingSymbol("unibus.v1.PublishRequest".into()),
            MessageRequest::FileContainingSymbol("unibus.row.v1.UserRow".into()),
        ];
        let questions =
            questions.map(|question| ServerReflectionRequest { host: String::new(), message_request: Some(question) });
        let answers = client.server_reflection_info(stream::iter(questions)).await.unwrap().into_inner();
        let answers: Vec<Result<ServerReflectionResponse, _>> = answers.collect().await;
        let answered = |at: usize| answers[at].as_ref().ok().and_then(|answer| answer.message_response.clone());
        let Some(MessageResponse::ListServicesResponse(services)) = answered(0) else { panic!("{answers:?}") };
        let services: Vec<_> = services.service.into_iter().map(|service| service.name).collect();
        assert!(services.iter().any(|name| name == "unibus.v1.MessageService"), "{services:?}");
        assert!(
            services.iter().all(|name| name.starts_with("unibus.v1.") || name.starts_with("grpc.")),
            "{services:?}"
        );
        assert!(matches!(answered(1), Some(MessageResponse::FileDescriptorResponse(_))));
        let stored = answers.get(2).and_then(|answer| answer.as_ref().ok()?.message_response.as_ref());
        assert!(
            !matches!(stored, Some(MessageResponse::FileDescriptorResponse(_))),
            "what nodes store is no part of the API"
        );
    });
}
