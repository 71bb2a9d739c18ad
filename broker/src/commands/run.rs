//! `unibus-node run`: runs a node in the production environment, and serves all its ports.
#![allow(clippy::disallowed_methods)] // Production only: sockets, signals, tokio's tasks and time.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::{HealthReporter, health_reporter};
use unibus_proto::v1::ListAttentionResponse;
use unibus_raft_store::env::Net;
use unibus_raft_store::{RaftTiming, StoreConfig};

use super::bundled;
use crate::api;
use crate::api::admin::{self, AdminPortSecurity, Probe, Probed};
use crate::api::local::LocalSocket;
use crate::api::metrics::Sample;
use crate::api::server::{self, ClientPort, ConnectionCount};
use crate::cluster::healing::Provisions;
use crate::cluster::peer::quic::QuicNet;
use crate::env::{align_ticks, descriptors, listen, supervisor};
use crate::node::{self, Fault, Node, NodeConfig, ProductionEnv, formation};
use crate::setup::config::AdminSection;
use crate::setup::plan::Plan;
use crate::setup::resolve::Resolved;
use crate::setup::tls::ClientTls;
use crate::setup::{bundle, renewal};

/// Time that open requests get to finish during a shutdown, after their streams were told to end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for which a starting node waits for DNS look-ups of its peers. It is just above the 10 s after which
/// glibc asks the third and last name server.
const DNS_TIMEOUT: Duration = Duration::from_secs(12);
const SIGN_KEY_REGISTRATION_INTERVAL: Duration = Duration::from_secs(1);
const HEALTH_REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Everything that is needed to start a node.
pub(super) struct LaunchConfig {
    pub resolved: Resolved,
    /// The `[admin]` section, which names the files from which the admin port's credentials are reloaded.
    pub admin: AdminSection,
    /// Maximum number of connections per user.
    pub user_connections: usize,
    /// The spare node identities and the first admin, as listed in the node bundle; `None` if the node does not run
    /// from a bundle.
    pub provisions: Option<Provisions>,
    pub holds_feature_level: bool,
}

impl LaunchConfig {
    /// Returns the TLS certificate and credentials of the admin port, which are reloaded when their files change.
    /// Returns `None` if callers need no credentials.
    pub fn watch_admin_security(&self, tls: ClientTls) -> Option<AdminPortSecurity> {
        let first = self.resolved.admin_access.clone()?;
        let dir = self.resolved.certificate_source.dir.clone();
        Some((renewal::watch_admin_access(first, self.admin.clone(), dir), tls))
    }
}

/// Runs a node until it is told to stop (`Ok`) or must stop (`Err`, with the reason). The caller must have disabled core
/// dumps.
pub(super) async fn run(
    launch: LaunchConfig,
    is_development: bool,
    stop: impl Future<Output = ()>,
) -> Result<(), Fault> {
    descriptors::raise_limit();
    let data_dir = launch.resolved.data_dir.clone();
    let never_run = !data_dir.join(unibus_raft_store::identity::WAL_DIR).exists();
    let ports = TcpListeners::open(&launch.resolved, launch.user_connections).await?;
    let guard = launch.watch_admin_security(ports.client.tls());
    let LaunchConfig { resolved, provisions, holds_feature_level, .. } = launch;
    let net = resolved.bind_peer_port()?;
    let (stopping, stopped) = watch::channel(false);
    let probed = Probed::default();
    let mut admin =
        tokio::spawn(admin::serve_guarded(ports.admin, probed.clone(), guard, wait_until_stopped(stopped.clone())));
    let env = ProductionEnv::new(net.0.clone()).map_err(|error| format!("start the I/O threads: {error}"))?;
    if let Some(provisions) = &provisions {
        net.0.set_peers(provisions.addresses(&net.1, resolved.node));
    }
    if provisions.is_some() || formation::is_edited(&env, &data_dir, &net.1).await {
        net.0.keep_peers_as_fallbacks();
    }
    let name = resolved.name.clone();
    tracing::info!(
        node = %resolved.node, %name, cluster = %net.1.cluster, peer = %resolved.listen_peer,
        client = %resolved.listen_client, admin = %resolved.listen_admin, data = %data_dir.display(), "starting"
    );
    // While it opens, the store gives its peers little time to say whether its directory is an old copy.
    drop(tokio::time::timeout(DNS_TIMEOUT, net.0.look_up_peers()).await);
    let config = node_config(&resolved, net.1);
    align_ticks(config.store.raft.heartbeat / 2);
    let started = node::launch(env, config, resolved.sign_key, provisions, holds_feature_level);
    let node = started.await.map_err(|error| error.to_string())?;
    node.service().set_config(resolved.effective);
    node.service().set_quota(resolved.quota);
    node.service().set_watched_rooms(resolved.watched_rooms);
    if is_development {
        node.service().set_development();
    }
    let used = node.service().certificates();
    used.take_keys(&resolved.certificates);
    used.set(resolved.certificates.told);
    used.set_source(&resolved.certificate_source);
    if used.is_bundled() {
        tokio::spawn(register_sign_keys(node.clone()));
    }
    let (source, client_tls) = (resolved.certificate_source, ports.client.tls());
    let report = bundle_reporter(&source.dir, &node, net.0.clone());
    tokio::spawn(renewal::watch(source, node.identity().cluster, net.0.clone(), client_tls, used, report));
    tokio::spawn(install_probe(
        probed.clone(),
        NodeProbe { node: node.clone(), connections: ports.client.connections() },
    ));
    let local = open_local_socket(&data_dir)?;
    let (health, health_service) = health_reporter();
    // The reporter starts with "serving".
    health.set_service_status("", ServingStatus::NotServing).await;
    let watched = node.clone();
    tokio::spawn(report_health(move || watched.wants_clients(), health));
    let told = node.clone();
    tokio::spawn(async move {
        told.looked().await;
        supervisor::tell(|| told.not_ready(), never_run).await;
    });
    let router =
        server::limited().add_routes(api::with_reflection(api::routes(node.service()).add_service(health_service)));
    let local_pages = admin::health_and_metrics_routes(probed).merge(api::local::local_only_routes(name));
    let local_routes = api::routes(node.service()).into_axum_router().merge(local_pages);
    let local_router = server::limited().accept_http1(true).add_routes(local_routes.into());
    let mut local = tokio::spawn(local.serve(local_router, wait_until_stopped(stopped.clone())));
    let mut client = tokio::spawn(ports.client.serve(router, wait_until_stopped(stopped)));
    let outcome = tokio::select! {
        biased;
        fault = node.fault() => Err(fault),
        () = stop => Ok(()),
        // A node without one of its ports is half dead and must not appear healthy.
        _ = &mut client => Err(Fault::Failed("the client listener failed; the process exits so that it can be restarted".into())),
        _ = &mut local => Err(Fault::Failed("the local socket failed; the process exits so that it can be restarted".into())),
        _ = &mut admin => Err(Fault::Failed("the admin listener failed; the process exits so that it can be restarted".into())),
    };
    if outcome.is_ok() {
        tracing::info!("stopping");
        supervisor::tell_stopping();
        node.shutdown().await;
        stopping.send(true).ok();
        let served = async { (local.await.ok(), client.await.ok()) };
        if tokio::time::timeout(DRAIN_TIMEOUT, served).await.is_err() {
            tracing::info!("requests were still open after {} s", DRAIN_TIMEOUT.as_secs());
        }
        net.0.close().await;
        tracing::info!("stopped");
    }
    outcome
}

/// Disables core dumps, which would contain the node's keys and its users' messages. The limit covers plain files and
/// is inherited by child processes. A handler to which the kernel pipes dumps may ignore it, so the process is also
/// made undumpable: attaching a debugger or `strace -p` then needs root.
pub(super) fn forbid_core_dumps() -> Result<(), String> {
    let limited = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }).map_err(io::Error::from);
    limited.and_then(|()| crate::os::make_undumpable()).map_err(|error| format!("switch core dumps off: {error}"))
}

/// Returns a function that tells the node's service about the bundle in which its folder `dir` lies, if there is one.
fn bundle_reporter(dir: &Path, node: &Node<ProductionEnv>, net: QuicNet) -> impl Fn() + Send + Sync + use<> {
    let file = bundle::containing(dir).map(Path::to_owned);
    let service = node.service();
    move || {
        if let Some((edition, identities)) = file.as_deref().and_then(bundled::read_edition_and_identities) {
            net.set_fallback_addresses(identities.iter().map(|node| (node.id, node.peer_address.clone())).collect());
            service.set_bundle(edition, identities);
        }
    }
}

/// Periodically registers the node's current signing key with the cluster. After a new bundle is deployed, the old key
/// would otherwise stay valid until the next sign-in.
async fn register_sign_keys(node: Node<ProductionEnv>) {
    loop {
        if node.not_ready().is_empty()
            && let Err(error) = node.service().sign_key().await
        {
            tracing::debug!(?error, "register the signing key");
        }
        tokio::time::sleep(SIGN_KEY_REGISTRATION_INTERVAL).await;
    }
}

struct TcpListeners {
    client: ClientPort,
    admin: TcpListener,
}

impl TcpListeners {
    async fn open(resolved: &Resolved, user_connections: usize) -> Result<Self, String> {
        let (at, tls) = (resolved.listen_client, resolved.certificates.client.clone());
        let client = ClientPort::bind(at, tls).await.map_err(|error| describe_bind_error("client", at, error))?;
        let admin = bind_admin(resolved).await?;
        Ok(Self { client: client.with_user_connections(user_connections), admin })
    }
}

pub(super) async fn bind_admin(resolved: &Resolved) -> Result<TcpListener, String> {
    admin::bind(resolved.listen_admin).await.map_err(|error| describe_bind_error("admin", resolved.listen_admin, error))
}

fn describe_bind_error(what: &str, address: SocketAddr, error: io::Error) -> String {
    format!("open the {what} port {address} (TCP): {error}; {}", listen::remedy(&error))
}

pub(super) fn node_config(resolved: &Resolved, plan: Plan) -> NodeConfig {
    let raft = resolved.timing.map_or_else(RaftTiming::default, |[heartbeat, election_min, election_max]| RaftTiming {
        heartbeat,
        election_min,
        election_max,
    });
    NodeConfig {
        node: resolved.node,
        plan,
        join: resolved.join,
        data_dir: resolved.data_dir.clone(),
        store: StoreConfig { raft, ..resolved.store.clone() },
        version: unibus_proto::version::VERSION.into(),
    }
}

fn open_local_socket(data_dir: &Path) -> Result<LocalSocket, String> {
    LocalSocket::bind(data_dir).map_err(|error| {
        let path = data_dir.join(listen::SOCKET_NAME);
        format!("open the local socket {}: {error}; the path of a socket is limited to 107 bytes", path.display())
    })
}

async fn wait_until_stopped(mut stopped: watch::Receiver<bool>) {
    // An error means that the sender is gone: stop as well.
    stopped.wait_for(|stopped| *stopped).await.ok();
}

/// Keeps the standard gRPC health service in step with `serves`; never returns. A drained node keeps serving but
/// reports "not serving", so that load balancers send clients elsewhere. Setting a status notifies all watchers, so it
/// is set only when it changes.
async fn report_health(serves: impl Fn() -> bool, health: HealthReporter) {
    let mut said = false;
    loop {
        let serves = serves();
        if serves != said {
            let status = if serves { ServingStatus::Serving } else { ServingStatus::NotServing };
            health.set_service_status("", status).await;
            said = serves;
        }
        tokio::time::sleep(HEALTH_REPORT_INTERVAL).await;
    }
}

/// Makes the admin port report the node's readiness and metrics from `probe`, once the node has checked its readiness
/// for the first time.
async fn install_probe(probed: Probed, probe: NodeProbe) {
    probe.node.looked().await;
    probed.set(probe);
}

struct NodeProbe {
    node: Node<ProductionEnv>,
    connections: ConnectionCount,
}

impl Probe for NodeProbe {
    fn not_ready(&self) -> Vec<String> {
        self.node.not_ready()
    }

    fn attention(&self) -> BoxFuture<'_, ListAttentionResponse> {
        Box::pin(async { self.node.service().scrape_attention().await })
    }

    fn sample(&self) -> BoxFuture<'_, Sample> {
        Box::pin(async {
            let (service, wal) = (self.node.service(), self.node.store().wal());
            let (figures, stats) = (service.figures().await, wal.stats());
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().cast_signed();
            let certificates = service.certificates().get().into_iter();
            let cluster = service.status();
            let (own, peers) = cluster.nodes.into_iter().partition(|node| node.node_id == cluster.node_id);
            Sample {
                status: Vec::pop(&mut { own }).unwrap_or_else(|| service.local_status()),
                state: service.state_sizes(),
                watchers: service.watchers() as u64,
                wal_rounds_total: stats.rounds,
                wal_bytes_total: stats.bytes,
                connections: self.connections.open() as u64,
                counted: service.counters().now(),
                certificates: certificates.map(|it| (it.port, (it.expires_ms / 1_000).cast_signed() - now)).collect(),
                fsyncs: wal.syncs(),
                disk_days_left: self.node.disk_days_left(),
                peers,
                cluster_feature_level: service.shards().feature_level(),
                is_closed: service.is_closed(),
                problems: cluster.problems.len() as u64,
                figures,
            }
        })
    }
}

/// Resolves on SIGTERM, on SIGINT, and, if `with_stdin` is set, when standard input ends.
pub async fn stop_requested(with_stdin: bool) -> io::Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let stdin_ends = async {
        if !with_stdin {
            return std::future::pending().await;
        }
        let (mut stdin, mut ignored) = (tokio::io::stdin(), [0; 64]);
        while stdin.read(&mut ignored).await.is_ok_and(|read| read > 0) {}
    };
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        () = stdin_ends => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::StreamExt;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_server::Health;
    use tonic_health::server::HealthService;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn health_speaks_to_who_watches_at_changes_only() {
        let (reporter, serves) = (HealthReporter::new(), Arc::new(AtomicBool::new(false)));
        reporter.set_service_status("", ServingStatus::NotServing).await;
        let service = HealthService::from_health_reporter(reporter.clone());
        let now = serves.clone();
        tokio::spawn(report_health(move || now.load(Ordering::Relaxed), reporter));
        let watch = service.watch(tonic::Request::new(HealthCheckRequest::default())).await.expect("known");
        let mut watch = watch.into_inner();
        for expected in [ServingStatus::NotServing, ServingStatus::Serving, ServingStatus::NotServing] {
            serves.store(expected == ServingStatus::Serving, Ordering::Relaxed);
            let said = watch.next().await.expect("it goes on").expect("a status").status;
            assert_eq!(said, i32::from(expected as u8), "{expected:?}");
            assert!(tokio::time::timeout(Duration::from_secs(60), watch.next()).await.is_err(), "nothing has changed");
        }
    }
}
