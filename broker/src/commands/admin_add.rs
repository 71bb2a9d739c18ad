//! `unibus-node admin add`: adds the first admin of a cluster, through the local socket of one of its nodes. `dev` also
//! uses these functions, to add its admin, to look up its root and its access log, and to get the status of its nodes.
#![allow(clippy::disallowed_methods)] // A tool for operators: sockets and time.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use unibus_host::files::PublicCard;
use unibus_proto::id::Handle;
use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::access_service_client::AccessServiceClient;
use unibus_proto::v1::cluster_service_client::ClusterServiceClient;
use unibus_proto::v1::inspect_closed_response::Answer;
use unibus_proto::v1::opening_service_client::OpeningServiceClient;
use unibus_proto::v1::trust_service_client::TrustServiceClient;
use unibus_proto::v1::user_service_client::UserServiceClient;
use unibus_proto::v1::{
    AccessChange, AccessEntry, AddUserRequest, AddUserResponse, ClusterRoot, GetCertificatesRequest, GetStatusRequest,
    GetStatusResponse, GetUserRequest, InspectClosedRequest, ReadAccessRequest, Signed, User, UserRole, UserStatus,
};
use unibus_raft_store::env::Rng;

use super::args::AdminAdd;
use super::install::ROOT_FILE;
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
    let socket = folder.join(&file.data_dir).join(SOCKET_NAME);
    let answer = add_admin(&socket, &card, None).await?;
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
    let has_root = find_root(&socket).await?.is_some();
    if is_closed(&socket).await? {
        eprintln!(
            "the cluster was restored or recovered, and is still closed; first open it with `unibusctl trust open`"
        );
    }
    eprintln!("{}", describe_next_steps(&card, &args.config, &file, has_root));
    Ok(())
}

fn describe_next_steps(card: &PublicCard, config: &Path, file: &NodeFile, has_root: bool) -> String {
    let handle = &card.handle;
    let ca = match bundle::containing(config) {
        Some(_) => Path::new("plan").join(&file.name).join(&file.tls.client_ca),
        None => config.with_file_name(&file.tls.client_ca),
    };
    let nodes: Vec<String> = file.cluster.node.iter().map(|node| format!("--node {}", node.client)).collect();
    let signing = match has_root {
        false => format!("  unibusctl --profile {handle} trust init"),
        true => format!(
            "Before {handle} can add users or create rooms, another admin runs `unibusctl trust init`.\n\
             If there is none, run that with UNIBUS_CREDENTIALS_FILE={ROOT_FILE}. If that file is lost \
             too, {handle} runs `unibusctl trust init --replace`."
        ),
    };
    format!(
        "next, on the machine that has {handle}.identity and a copy of {}, run:\n  \
         unibusctl profile add {handle} --identity {handle}.identity --ca {} {}\n  \
         unibusctl --profile {handle} status\n{signing}",
        ca.display(),
        file.tls.client_ca.file_name().unwrap_or_default().display(),
        nodes.join(" "),
    )
}

/// Looks up a user through a node's local socket; `None` if there is none with this handle.
pub(crate) async fn find_user(socket: &Path, handle: &Handle) -> Result<Option<User>, String> {
    let request = GetUserRequest { handle: handle.to_string() };
    let call = |channel: Channel, request: GetUserRequest| async move {
        UserServiceClient::new(channel).get_user(request).await
    };
    match call_with_retries(socket, request, call).await {
        Ok(answer) => Ok(answer.user),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        Err(status) => Err(describe_failure(&format!("look up user {handle}"), socket, &status)),
    }
}

/// Looks up the cluster's root of trust through a node's local socket; `None` if it has none.
pub(crate) async fn find_root(socket: &Path) -> Result<Option<ClusterRoot>, String> {
    let call = |channel: Channel, request: GetCertificatesRequest| async move {
        TrustServiceClient::new(channel).get_certificates(request).await
    };
    let answer = call_with_retries(socket, GetCertificatesRequest::default(), call).await;
    Ok(answer.map_err(|status| describe_failure("look up the root of trust", socket, &status))?.root)
}

/// Returns true if an entry of the access log adds `user_key`. It takes the word of the node at the local `socket`.
pub(crate) async fn is_in_access_log(socket: &Path, user_key: &[u8]) -> Result<bool, String> {
    let call = |channel: Channel, request: ReadAccessRequest| async move {
        AccessServiceClient::new(channel).read_access(request).await
    };
    let adds_key = |change: AccessChange| match change.change {
        Some(Change::User(user)) => user.user_key == user_key,
        Some(Change::Accept(accepted)) => accepted.user_key == user_key,
        _ => false,
    };
    let mut from_height = 1;
    loop {
        let page = call_with_retries(socket, ReadAccessRequest { from_height, is_brief: true }, call).await;
        let records = page.map_err(|status| describe_failure("read the access log", socket, &status))?.records;
        if records.is_empty() {
            return Ok(false);
        }
        from_height += records.len() as u64;
        let entries = records.into_iter().filter_map(|record| AccessEntry::decode(record.entry).ok());
        if entries.flat_map(|entry| entry.changes).any(adds_key) {
            return Ok(true);
        }
    }
}

/// Returns true if the cluster of the node at the local `socket` is closed after a restore or a recovery.
pub(crate) async fn is_closed(socket: &Path) -> Result<bool, String> {
    let call = |channel: Channel, request: InspectClosedRequest| async move {
        OpeningServiceClient::new(channel).inspect_closed(request).await
    };
    // An empty query asks for the status.
    let answer = call_with_retries(socket, InspectClosedRequest::default(), call).await;
    let answer =
        answer.map_err(|status| describe_failure("ask whether the cluster is closed", socket, &status))?.answer;
    Ok(matches!(answer, Some(Answer::Status(status)) if status.is_closed))
}

fn describe_failure(step: &str, socket: &Path, status: &Status) -> String {
    format!("{step} through {}: {}", socket.display(), status.message())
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
    let call = |channel: Channel, request: AddUserRequest| async move {
        UserServiceClient::new(channel).add_user(request).await
    };
    call_with_retries(socket, request, call).await.map_err(|status| {
        let hint = if is_transient(&status) { "; a new cluster forms once all its nodes run" } else { "" };
        format!("add admin {} through {}: {}{hint}", card.handle, socket.display(), status.message())
    })
}

/// Makes a call to the node at the local `socket`, and repeats it after transient errors for up to [`RETRY_TIMEOUT`].
async fn call_with_retries<Q: Clone, A, F: Future<Output = Result<Response<A>, Status>>>(
    socket: &Path,
    request: Q,
    call: impl Fn(Channel, Q) -> F,
) -> Result<A, Status> {
    let begun = tokio::time::Instant::now();
    let channel = channel(socket);
    loop {
        match call(channel.clone(), request.clone()).await {
            Err(status) if is_transient(&status) && begun.elapsed() < RETRY_TIMEOUT => {}
            answer => return answer.map(Response::into_inner),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Fetches the cluster's status from the node that listens on the local `socket`.
///
/// # Errors
/// The reason why the node did not answer.
pub async fn status(socket: &Path) -> Result<GetStatusResponse, String> {
    let answer = ClusterServiceClient::new(channel(socket)).get_status(GetStatusRequest {}).await;
    answer.map(Response::into_inner).map_err(|status| status.message().to_owned())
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
