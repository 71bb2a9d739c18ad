//! The gate, an HTTP API for programs without an SDK. It runs outside the nodes and signs in with its own device, so it
//! can read and write encrypted rooms although the nodes cannot.
//!
//! - [`config`] parses the configuration, [`reload`] applies changes, and [`contents`] covers transient read errors.
//! - [`request`] checks requests, [`encoding`] decodes their bodies, and [`problem`] renders errors.
//! - [`publish`] stores messages, and [`read`] returns them as pages or as [`events`].
//! - [`server`] sets up TLS and the connection limit, [`routes`] lists the paths, and [`browser`] adds CORS.
//! - [`crate::operations::open_rooms`] has the state of each room that all requests share.
//! - [`hook`] receives webhooks. [`forward`] renders outgoing ones in a [`mod@format`] and posts them to a
//!   [`receiver`].
//! - [`work`] serves requests and consumers, whose jobs each have a [`handle`].
//! - [`mod@file`] serves files, and [`metrics`] serves monitoring.
//! - [`state`] serves keys, locks and schedules, [`watch`] lists and watches them, and [`condition`] handles entity
//!   tags.

mod browser;
mod condition;
pub mod config;
mod contents;
mod encoding;
mod events;
mod file;
mod format;
mod forward;
mod handle;
mod hook;
mod metrics;
mod problem;
mod publish;
mod read;
mod receiver;
mod reload;
mod request;
mod routes;
mod secret;
mod server;
mod state;
pub mod token;
mod watch;
mod work;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use unibus_client::Unibus;

use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::stop::ShutdownSignal;
use crate::base::warning::Warning;
use crate::operations::open_rooms::room::Rooms;
use crate::session::Global;
use crate::session::bus;
use crate::session::waits::OutageReporter;
use config::{Config, LoadedConfig};
use contents::FileCache;
use forward::Forwarders;
use metrics::{Metrics, ReadinessCache};
use request::BodyMemory;
use watch::SnapshotLimits;

/// Time that outgoing webhooks get to finish when the gate shuts down. It is above the 15 s that a post may take, and
/// below the 20 s after which the systemd unit kills the gate.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(18);
/// The schema of the lines of the log under `--json`.
const LOG_SCHEMA: &str = "unibus.gate.v1.log";

/// The state of a running gate, which all requests share.
pub struct Gate {
    bus: Unibus,
    rooms: Rooms,
    memory: BodyMemory,
    snapshots: SnapshotLimits,
    config: RwLock<Arc<Config>>,
    /// The TLS acceptor with the current certificate. `None` if the gate does not use TLS.
    tls: RwLock<Option<TlsAcceptor>>,
    /// Time for which the gate retries a request while the cluster cannot serve it.
    patience: Duration,
    /// True if the gate listens on a loopback address.
    is_local: bool,
    metrics: Metrics,
    probe: ReadinessCache,
    stop: ShutdownSignal,
    out: Output,
}

impl Gate {
    /// Returns the most recently loaded configuration.
    fn config(&self) -> Arc<Config> {
        self.config.read().clone()
    }

    /// Writes a line of the gate's log.
    fn log(&self, text: impl AsRef<str>) {
        let text = text.as_ref();
        if self.out.json {
            self.out.notify(json!({ "schema": LOG_SCHEMA, "message": text }).to_string());
        } else {
            self.out.notify(text);
        }
    }

    /// Writes a warning to the gate's log.
    fn log_warning(&self, warning: Warning) {
        self.out.warn_with_details(warning, json!({ "schema": LOG_SCHEMA }));
    }
}

/// Runs the gate with the configuration file at `path`, until a shutdown signal arrives.
pub async fn serve(path: PathBuf, global: &Global, out: Output) -> Result<()> {
    let mut contents = FileCache::default();
    let config = Config::load(&path, &mut contents)?;
    let tls = config.tls.as_ref().map(server::build_tls_acceptor).transpose()?;
    // A request is answered within the gate's `patience`, not the `--timeout` of other commands.
    let (client, _waits) = OutageReporter::open(&Global { timeout: config.patience, ..global.clone() }, out)?;
    let failed = |error| {
        Failure::local(format!("listen on {}: {error}", config.listen))
            .remedy(format!("choose another port: listen = \"...\" in {}", path.display()))
    };
    let listener = TcpListener::bind(config.listen).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let url = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
    let bus = bus(client)?;
    let gate = Arc::new(Gate {
        bus: bus.clone(),
        rooms: Rooms::new(bus),
        memory: BodyMemory::default(),
        snapshots: SnapshotLimits::default(),
        config: RwLock::new(Arc::new(config.clone())),
        tls: RwLock::new(tls),
        patience: config.patience,
        is_local: address.ip().is_loopback(),
        metrics: Metrics::new(),
        probe: ReadinessCache::default(),
        stop: ShutdownSignal::listen(),
        out,
    });
    out.json_or_text("gate", || json!({ "url": url }), || url.clone())?;
    if gate.config().token.is_empty() {
        out.hint("nobody has a token yet\nnext: unibusctl gate token NAME --publish FILTER --subscribe FILTER");
    }

    let forwarding = async {
        let mut forwarders = Forwarders::default();
        forwarders.update(&gate, &config.forward);
        let first = LoadedConfig { config, failures: Vec::new() };
        tokio::select! {
            () = reload::keep_reloading_config(&gate, path, first, contents, &mut forwarders) => {}
            () = gate.stop.requested() => {}
        }
        // A post that its receiver has accepted is sent again after a restart, unless its forwarder acknowledges it.
        drop(tokio::time::timeout(DRAIN_TIMEOUT, forwarders.drain()).await);
    };
    tokio::join!(crate::http::serve(gate.clone(), routes::router(gate.clone()), listener), forwarding);
    Ok(())
}
