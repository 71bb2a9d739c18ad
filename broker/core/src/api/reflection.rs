//! gRPC reflection: tools such as `grpcurl` list and call the API without its `.proto` files. It reveals only the
//! contents of these files and nothing of the node, so it needs no sign-in.

use axum::middleware::from_fn;
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use unibus_proto::API_DESCRIPTORS;

use super::gate;

/// Adds both versions of the gRPC reflection service to `routes`. They describe the API and the health service, which
/// `routes` must already contain.
pub fn with_reflection(routes: Routes) -> Routes {
    let builder = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(API_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let newest = builder().build_v1().expect("descriptors of this build");
    let widespread = builder().build_v1alpha().expect("descriptors of this build");
    let routes = routes.add_service(newest).add_service(widespread);
    routes.into_axum_router().layer(from_fn(gate::admit_public_request)).into()
}
