//! `unibus-node admin add`: adds the first admin of a cluster, through the local socket of one of its nodes. `dev` also
//! uses these functions, to add its admin and to get the status of its nodes.
#![allow(clippy::disallowed_methods)] // A tool for operators: sockets and time.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use unibus_host::files::PublicCard;
use unibus_proto::id::Handle;
use unibus_proto::v1::cluster_service_client::ClusterServiceClient;
use unibus_proto::v1::user_service_client::UserServiceClient;
use unibus_proto::v1::{
    AddUserRequest, AddUserResponse, GetStatusRequest, GetStatusResponse, GetUserRequest, Signed, User, UserRole,
    UserStatus,
};
use unibus_raft_store::env::Rng;

use super::args::AdminAdd;
use crate::env::SystemRng;
use crate::env::listen::SOCKET_NAME;
use crate::setup::bundle;
use crate::setup::config::{self, NodeFile};

const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Runs `unibus-node admin add`: adds the owner of a public key file as an admin, through the node's local socket.
pub async fn run(args: &AdminAdd) -> Result<(), String> {
    let card = PublicCard::load(&args.key).map_err(|error| {
        format!("--key: {error}; `unibusctl identity new HANDLE` creates the public key file HANDLE.pub")
    })?;
    let overrides = config::own_overrides().map_err(|error| error.to_string())?;
    let file = config::load(&args.config, &overrides).map_err(|error| error.to_string())?;
    let folder = args.config.parent().unwrap_or(Path::new(""));
    let answer = add_admin(&folder.join(&file.data_dir).join(SOCKET_NAME), &card, None).await?;
    let user = answer.user.unwrap_or_default();
    if user.role() != UserRole::Admin || user.status() != UserStatus::Active {
        return Err(format!(
            "admin add: user {} exists already and is not an active admin; an admin can change that with `unibusctl \
             user role {0} admin` and `unibusctl user reinstate {0}`",
            card.handle
        ));
    }
    let what = if answer.created { "is an admin of the cluster now" } else { "was an admin already" };
    println!("{} {what}, key {}", card.handle, card.fingerprint());
    eprintln!("{}", describe_next_steps(&card, &args.config, &file));
    Ok(())
}

fn describe_next_steps(card: &PublicCard, config: &Path, file: &NodeFile) -> String {
    let ca = match bundle::containing(config) {
        Some(_) => Path::new("plan").join(&file.name).join(&file.tls.client_ca),
        None => config.with_file_name(&file.tls.client_ca),
    };
    let nodes: Vec<String> = file.cluster.node.iter().map(|node| format!("--node {}", node.client)).collect();
    format!(
        "next, on the machine that has {0}.identity and a copy of {1}, run:\n  \
         unibusctl profile add {0} --identity {0}.identity --ca {2} {3}\n  \
         unibusctl --profile {0} status",
        card.handle,
        ca.display(),
        file.tls.client_ca.file_name().unwrap_or_default().display(),
        nodes.join(" "),
    )
}

/// Looks up a user through a node's local socket; `None` if there is none with this handle.
pub(crate) async fn find_user(socket: &Path, handle: &Handle) -> Result<Option<User>, String> {
    let begun = tokio::time::Instant::now();
    let mut client = UserServiceClient::new(channel(socket));
    loop {
        match client.get_user(GetUserRequest { handle: handle.to_string() }).await {
            Ok(answer) => return Ok(answer.into_inner().user),
            Err(status) if status.code() == tonic::Code::NotFound => return Ok(None),
            Err(status) if is_transient(&status) && begun.elapsed() < RETRY_TIMEOUT => {
                tokio::time::sleep(RETRY_PAUSE).await
            }
            Err(status) => {
                return Err(format!("look up user {handle} through {}: {}", socket.display(), status.message()));
            }
        }
    }
}

/// Adds an admin through a node's local socket. `devices` holds the signed device list and device bundles; without it,
/// the admin's first sign-in registers them.
pub(crate) async fn add_admin(
    socket: &Path,
    card: &PublicCard,
    devices: Option<(Signed, Vec<Signed>)>,
) -> Result<AddUserResponse, String> {
    check_socket_reachable(socket)?;
    let (device_list, bundles) = devices.unzip();
    let mut request_id = [0; 16];
    SystemRng::default().fill(&mut request_id);
    let request = AddUserRequest {
        request_id: Bytes::copy_from_slice(&request_id),
        handle: card.handle.to_string(),
        user_key: Bytes::copy_from_slice(&card.user_key),
        role: UserRole::Admin.into(),
        device_list,
        bundles: bundles.unwrap_or_default(),
    };
    let begun = tokio::time::Instant::now();
    let mut client = UserServiceClient::new(channel(socket));
    loop {
        match client.add_user(request.clone()).await {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) if is_transient(&status) && begun.elapsed() < RETRY_TIMEOUT => {
                tokio::time::sleep(RETRY_PAUSE).await
            }
            Err(status) => {
                let (socket, why) = (socket.display(), status.message());
                let hint = if is_transient(&status) { "; a new cluster forms once all its nodes run" } else { "" };
                return Err(format!("add admin {} through {socket}: {why}{hint}", card.handle));
            }
        }
    }
}

/// Fetches the cluster's status from the node that listens on the local `socket`.
///
/// # Errors
/// The reason why the node did not answer.
pub async fn status(socket: &Path) -> Result<GetStatusResponse, String> {
    let answer = ClusterServiceClient::new(channel(socket)).get_status(GetStatusRequest {}).await;
    answer.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
}

/// Returns true if a retry may succeed, because an election may be under way or the response was lost. The request id
/// makes the retry safe.
fn is_transient(status: &Status) -> bool {
    matches!(status.code(), tonic::Code::Unavailable | tonic::Code::Unknown | tonic::Code::DeadlineExceeded)
}

/// Checks that the local socket can be opened. The error says why not, and what to do.
fn check_socket_reachable(socket: &Path) -> Result<(), String> {
    let remedy = match std::os::unix::net::UnixStream::connect(socket) {
        Ok(_) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            "run this as the node's user or as root".to_owned()
        }
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            "the node does not run here: start it. If it is still starting, its log and /readyz on its admin port say \
             what it is waiting for"
                .to_owned()
        }
        Err(error) => error.to_string(),
    };
    Err(format!("local socket {}: cannot be opened; {remedy}", socket.display()))
}

/// Returns a gRPC channel to a node's local socket, which connects on first use.
pub fn channel(socket: &Path) -> Channel {
    let socket = socket.to_owned();
    // The name is never resolved: the connector opens the socket.
    let endpoint = Endpoint::from_static("http://local").timeout(RETRY_TIMEOUT);
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    }))
}
