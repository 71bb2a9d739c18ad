//! The gate: HTTP for programs without an SDK. It signs in with a device of its own, outside the nodes, so it reads
//! and writes encrypted rooms while the nodes cannot.
//!
//! - [`config`] is its file, [`reload`] follows it, and [`contents`] bridges transient errors in reading it;
//! - [`request`] checks requests, and [`problem`] renders errors;
//! - [`server`] has TLS and the limit of connections, [`routes`] lists the paths, [`browser`] adds CORS;
//! - [`crate::operations::open_rooms`] has the state of each room that all requests share;
//! - [`hook`] receives webhooks; [`forward`] sends them, in a [`mod@format`], to a [`receiver`];
//! - [`work`] has consumers and requests, [`mod@file`] files, and [`metrics`] the state for operators;
//! - [`state`] has keys, locks and schedules, [`watch`] their lists and events, and [`condition`] entity tags.

mod browser;
mod condition;
pub mod config;
mod contents;
mod file;
mod format;
mod forward;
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
use unibus_proto::files::data_dir;

use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::stop::Stop;
use crate::operations::open_rooms::keys::Keys;
use crate::operations::open_rooms::room::Rooms;
use crate::session::Global;
use crate::session::bus;
use crate::session::waits::Waits;
use config::{Config, Loaded};
use contents::Contents;
use forward::Forwarders;
use metrics::{Metrics, Probe};
use request::Memory;
use watch::Snapshots;

/// Time that forwarders have to finish when the gate ends. A post may take 15 s and must then be acknowledged, and the
/// systemd unit kills the gate after 20 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(18);

/// State that all requests share.
pub struct Gate {
    bus: Unibus,
    rooms: Rooms,
    memory: Memory,
    snapshots: Snapshots,
    config: RwLock<Arc<Config>>,
    /// The current certificate; `None` without TLS.
    tls: RwLock<Option<TlsAcceptor>>,
    /// Time limit of a request that the cluster cannot serve.
    patience: Duration,
    /// The gate listens on loopback.
    is_local: bool,
    metrics: Metrics,
    probe: Probe,
    stop: Stop,
    out: Output,
}

impl Gate {
    /// The file as it was last read.
    fn config(&self) -> Arc<Config> {
        self.config.read().clone()
    }

    /// Writes a line of the gate's log.
    fn log(&self, text: impl AsRef<str>) {
        let text = text.as_ref();
        if self.out.json {
            self.out.talk(json!({ "schema": "unibus.gate.v1.log", "message": text }).to_string());
        } else {
            self.out.talk(text);
        }
    }
}

/// Serves until the program should end.
pub async fn serve(path: PathBuf, global: &Global, out: Output) -> Result<()> {
    let mut contents = Contents::default();
    let config = Config::load(&path, &mut contents)?;
    let tls = config.tls.as_ref().map(server::acceptor).transpose()?;
    // A request is answered within the gate's `patience`, not the `--timeout` of other commands.
    let (client, _waits) = Waits::open(&Global { timeout: config.patience, ..global.clone() }, out)?;
    let failed = |error| {
        Failure::local(format!("listen on {}: {error}", config.listen))
            .remedy(format!("choose another port: listen = \"...\" in {}", path.display()))
    };
    let listener = TcpListener::bind(config.listen).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let url = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
    let bus = bus(client)?;
    let keys = open_keys(&bus, out);
    let gate = Arc::new(Gate {
        bus: bus.clone(),
        rooms: Rooms::new(bus, config.patience).remember(keys),
        memory: Memory::default(),
        snapshots: Snapshots::default(),
        config: RwLock::new(Arc::new(config.clone())),
        tls: RwLock::new(tls),
        patience: config.patience,
        is_local: address.ip().is_loopback(),
        metrics: Metrics::new(),
        probe: Probe::default(),
        stop: Stop::listen(),
        out,
    });
    out.either("gate", || json!({ "url": url }), || url.clone())?;
    if gate.config().token.is_empty() {
        out.hint("nobody has a token yet\nnext: unibusctl gate token NAME --publish FILTER --subscribe FILTER");
    }

    let forwarding = async {
        let mut forwarders = Forwarders::default();
        forwarders.update(&gate, &config.forward);
        let first = Loaded { config, failures: Vec::new() };
        tokio::select! {
            () = reload::follow(&gate, path, first, contents, &mut forwarders) => {}
            () = gate.stop.wanted() => {}
        }
        // A post that its receiver has accepted is sent again after a restart, unless its forwarder acknowledges it.
        drop(tokio::time::timeout(DRAIN_TIMEOUT, forwarders.drain()).await);
    };
    tokio::join!(crate::http::serve(gate.clone(), routes::router(gate.clone()), listener), forwarding);
    Ok(())
}

/// Opens the file of idempotency keys. The gate works without it, as long as nodes can remember all keys.
fn open_keys(bus: &Unibus, out: Output) -> Option<Keys> {
    let path = data_dir()?.join(format!("gate/{}.keys", bus.identity().device_id()));
    match Keys::open(&path) {
        Ok(keys) => Some(keys),
        Err(error) => {
            out.talk(format!(
                "cannot open {}, the file in which the gate records idempotency keys: {error}\n  the gate runs \
                 without that file, but a room that gets more than 250,000 keys a day then forgets them sooner",
                path.display()
            ));
            None
        }
    }
}
