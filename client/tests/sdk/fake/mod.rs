//! An in-process cluster: real gRPC bytes through tonic's router, a model of the rules behind it, and faults on
//! demand. Time is tokio's, paused: an hour of timeouts passes in a moment.

#![allow(dead_code, reason = "each test binary uses a part of it")]
#![allow(clippy::disallowed_methods, reason = "the tests own the runtime; its clock is virtual")]

mod consumers;
mod feed;
mod platform;
mod service;
mod state;
mod trust;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

pub use platform::FakePlatform;
use state::State;
#[allow(unused_imports, reason = "each test binary uses a part of it")]
pub use state::{Fault, SubscribeFault};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tower::Service as _;
use unibus_client::proto::files::Identity;
use unibus_client::proto::id::{ClusterId, RoomId};
use unibus_client::proto::limits::REQUESTS_PER_CONNECTION_MAX;
use unibus_client::proto::v1::DeviceKind;
use unibus_client::{Client, ClientConfig};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
pub const ROOM: RoomId = RoomId([9; 16]);

/// A cluster of three nodes "n1", "n2", "n3" at "n1:1", "n2:1", "n3:1", with a room "ops.log".
#[derive(Clone)]
pub struct Cluster {
    state: Arc<Mutex<State>>,
    started: tokio::time::Instant,
}

impl Cluster {
    pub fn new() -> Self {
        let cluster = Self { state: Arc::new(Mutex::new(State::new())), started: tokio::time::Instant::now() };
        cluster.lock().add_room(ROOM, "ops.log");
        cluster
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn now_ms(&self) -> u64 {
        1_700_000_000_000 + self.started.elapsed().as_millis() as u64
    }

    /// A client that starts at n1 and learns the others from it.
    pub async fn client(&self) -> Client {
        self.client_with(|config| config).await.unwrap()
    }

    pub async fn client_with(
        &self,
        change: impl FnOnce(ClientConfig) -> ClientConfig,
    ) -> Result<Client, unibus_client::Error> {
        let config = change(ClientConfig::new(["n1:1"]));
        Client::connect(FakePlatform::new(self.clone()), config, alice()).await
    }

    /// Serves node 1 on a port of this machine, as strict as the first release and with a short delay for each
    /// answer. Returns the address.
    pub async fn listen(&self) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let slowly = tower::layer::layer_fn(|routes: Routes| {
            tower::service_fn(move |request| {
                let mut routes = routes.clone();
                async move {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    routes.call(request).await
                }
            })
        });
        let server = Server::builder()
            .max_concurrent_streams(100)
            .concurrency_limit_per_connection(REQUESTS_PER_CONNECTION_MAX)
            .load_shed(true)
            .layer(slowly)
            .add_routes(service::routes(self.clone(), 1));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        address
    }

    /// Bodies of the room, by sequence.
    pub fn bodies(&self) -> Vec<String> {
        self.lock().rooms[&ROOM].messages().map(|message| String::from_utf8_lossy(&message.body).into_owned()).collect()
    }
}

pub fn alice() -> Identity {
    let mut next = 0;
    Identity::generate("alice".parse().unwrap(), DeviceKind::Person, 7, |bytes| {
        next += 1;
        bytes.fill(next);
    })
}
