//! The gRPC surface: thin adapters from `unibus.v1` to [`Service`]. No sockets here: production serves
//! the routes over TLS and on the Unix socket, the simulator feeds them requests in process.
//!
//! The caller comes from the metadata entry `authorization: Unibus <base64 of the encoded Token>`, or from the
//! [`LocalCaller`] extension, which only the Unix socket's server sets.

mod access;
mod attention;
mod auth;
mod backup;
mod cluster;
pub mod connection;
mod consumers;
mod deferral;
mod devices;
mod erasure;
mod gate;
mod grants;
mod invitations;
mod items;
mod keyrings;
mod keys;
mod messages;
mod opening;
mod order;
mod policy;
mod progress;
mod reflection;
mod restores;
mod rooms;
mod space;
mod spares;
mod state;
mod status;
mod succession;
mod trust;
mod users;
mod work;

use axum::middleware::from_fn_with_state;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use unibus_proto::limits::DECODE_BYTES_MAX;
use unibus_proto::v1::access_service_server::AccessServiceServer;
use unibus_proto::v1::attention_service_server::AttentionServiceServer;
use unibus_proto::v1::auth_service_server::AuthServiceServer;
use unibus_proto::v1::backup_service_server::BackupServiceServer;
use unibus_proto::v1::cluster_service_server::ClusterServiceServer;
use unibus_proto::v1::consumer_service_server::ConsumerServiceServer;
use unibus_proto::v1::device_service_server::DeviceServiceServer;
use unibus_proto::v1::erasure_service_server::ErasureServiceServer;
use unibus_proto::v1::grant_service_server::GrantServiceServer;
use unibus_proto::v1::invitation_service_server::InvitationServiceServer;
use unibus_proto::v1::key_service_server::KeyServiceServer;
use unibus_proto::v1::keyring_service_server::KeyringServiceServer;
use unibus_proto::v1::message_service_server::MessageServiceServer;
use unibus_proto::v1::opening_service_server::OpeningServiceServer;
use unibus_proto::v1::policy_service_server::PolicyServiceServer;
use unibus_proto::v1::restore_service_server::RestoreServiceServer;
use unibus_proto::v1::room_service_server::RoomServiceServer;
use unibus_proto::v1::space_service_server::SpaceServiceServer;
use unibus_proto::v1::spare_service_server::SpareServiceServer;
use unibus_proto::v1::state_service_server::StateServiceServer;
use unibus_proto::v1::succession_service_server::SuccessionServiceServer;
use unibus_proto::v1::trust_service_server::TrustServiceServer;
use unibus_proto::v1::user_service_server::UserServiceServer;
use unibus_proto::v1::work_service_server::WorkServiceServer;
use unibus_raft_store::env::Env;

use crate::service::{Caller, Failure, Outcome, Service};
pub use reflection::with_reflection;
pub use status::to_status;

/// Maximum size in bytes of a request to the services that have calls without a token. A user's first device list fits,
/// with the bundles of all devices.
const SIGN_IN_BYTES_MAX: usize = 512 << 10;

/// Marks a request that came through the node's Unix socket.
#[derive(Clone, Copy, Debug)]
pub struct LocalCaller;

/// Builds the gRPC routes for all services of `unibus.v1`, behind the middleware that authenticates requests.
pub fn routes<E: Env>(service: Service<E>) -> Routes {
    macro_rules! limited {
        ($server:ident) => {
            $server::new(Api { service: service.clone() })
                .max_decoding_message_size(DECODE_BYTES_MAX)
                .max_encoding_message_size(DECODE_BYTES_MAX)
        };
    }
    let routes = Routes::new(limited!(AuthServiceServer).max_decoding_message_size(SIGN_IN_BYTES_MAX))
        .add_service(limited!(InvitationServiceServer).max_decoding_message_size(SIGN_IN_BYTES_MAX))
        .add_service(limited!(AccessServiceServer))
        .add_service(limited!(PolicyServiceServer))
        .add_service(limited!(SpaceServiceServer))
        .add_service(limited!(SpareServiceServer))
        .add_service(limited!(AttentionServiceServer))
        .add_service(limited!(SuccessionServiceServer))
        .add_service(limited!(UserServiceServer))
        .add_service(limited!(GrantServiceServer))
        .add_service(limited!(DeviceServiceServer))
        .add_service(limited!(KeyServiceServer))
        .add_service(limited!(KeyringServiceServer))
        .add_service(limited!(WorkServiceServer))
        .add_service(limited!(OpeningServiceServer))
        .add_service(limited!(RestoreServiceServer))
        .add_service(limited!(RoomServiceServer))
        .add_service(limited!(ErasureServiceServer))
        .add_service(limited!(StateServiceServer))
        .add_service(limited!(TrustServiceServer))
        .add_service(limited!(MessageServiceServer))
        .add_service(limited!(ConsumerServiceServer))
        .add_service(limited!(ClusterServiceServer))
        .add_service(limited!(BackupServiceServer));
    routes.into_axum_router().layer(from_fn_with_state(service, gate::admit_request::<E>)).into()
}

/// Implements the generated gRPC service traits by calling the node's [`Service`].
struct Api<E: Env> {
    service: Service<E>,
}

/// Returns the authenticated caller, which the middleware in [`gate`] has put into the request's extensions.
fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    let unknown = || {
        Failure::unauthenticated(
            "internal error: the node did not authenticate this request before handling it, so the caller is \
                 unknown and the request was refused; please report this bug",
        )
    };
    request.extensions().get::<Caller>().cloned().ok_or_else(|| to_status(unknown()))
}

/// Converts a result of the service layer to a gRPC response or status.
fn answer<T>(outcome: Outcome<T>) -> Result<Response<T>, Status> {
    outcome.map(Response::new).map_err(to_status)
}
