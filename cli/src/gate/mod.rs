//! The gate: HTTP for programs without an SDK. It signs in with a device of its own, outside the nodes, so it reads
//! and writes encrypted rooms while the nodes cannot.
//!
//! - [`config`] is its file, [`request`] checks requests, [`problem`] renders errors;
//! - [`server`] accepts and limits connections, [`routes`] lists the paths;
//! - [`crate::rooms`] has the state of each room that all requests share;
//! - [`hook`] receives webhooks and [`forward`] sends them, [`work`] has consumers and requests, [`mod@file`] files.

pub mod config;
mod file;
mod forward;
mod hook;
mod post;
mod problem;
mod publish;
mod read;
mod request;
mod routes;
mod secret;
mod server;
mod work;

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::RwLock;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use unibus_client::Unibus;
use unibus_proto::files::data_dir;

use crate::args::Global;
use crate::exit::{Failure, Result};
use crate::output::Output;
use crate::rooms::keys::Keys;
use crate::rooms::room::Rooms;
use crate::session::bus;
use crate::stop::Stop;
use crate::waits::Waits;
use config::Config;
use request::Memory;

/// Interval between checks whether the file has changed.
const LOOK: Duration = Duration::from_secs(1);
/// Time that forwarders have to finish when the gate ends. A post may take 15 s and must then be acknowledged, and the
/// systemd unit kills the gate after 20 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(18);

/// State that all requests share.
pub struct Gate {
    rooms: Rooms,
    memory: Memory,
    config: RwLock<Arc<Config>>,
    stop: Stop,
}

impl Gate {
    /// The file as it was last read.
    fn config(&self) -> Arc<Config> {
        self.config.read().clone()
    }
}

/// Serves until the program should end.
pub async fn serve(path: PathBuf, global: &Global, out: Output) -> Result<()> {
    let seen = changed_at(&path);
    let config = Config::load(&path)?;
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
        rooms: Rooms::new(bus, config.patience).remember(keys),
        memory: Memory::default(),
        stop: Stop::listen(),
        config: RwLock::new(Arc::new(config)),
    });
    out.either("gate", || json!({ "url": url }), || url.clone())?;
    if gate.config().token.is_empty() {
        out.hint("nobody has a token yet\nnext: unibusctl gate token NAME --publish FILTER --subscribe FILTER");
    }
    let mut forwarders = JoinSet::new();
    for forward in gate.config().forward.clone() {
        forwarders.spawn(forward.run(gate.clone(), out));
    }
    let following = tokio::spawn(follow_file(gate.clone(), path, seen, out));

    // A post that its receiver has accepted is sent again after a restart, unless its forwarder acknowledges it.
    let drain = async {
        gate.stop.wanted().await;
        drop(tokio::time::timeout(DRAIN_TIMEOUT, async { while forwarders.join_next().await.is_some() {} }).await);
    };
    tokio::join!(server::serve(gate.clone(), listener, tls), drain);
    following.abort();
    Ok(())
}

/// Opens the file of idempotency keys. The gate works without it, as long as nodes can remember all keys.
fn open_keys(bus: &Unibus, out: Output) -> Option<Keys> {
    let dir = data_dir()?.join("gate");
    let path = dir.join(format!("{}.keys", bus.identity().device_id()));
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(|error| error.to_string());
    match made.and_then(|()| Keys::open(&path).map_err(|error| error.to_string())) {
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

/// Applies the tokens and hooks of the file when it changes. A file with an error changes nothing.
async fn follow_file(gate: Arc<Gate>, path: PathBuf, mut seen: Option<SystemTime>, out: Output) {
    loop {
        tokio::time::sleep(LOOK).await;
        let changed = changed_at(&path);
        if changed == seen {
            continue;
        }
        seen = changed;
        match Config::load(&path) {
            Ok(config) => {
                let (before, after) = (gate.config(), config.token.len());
                let Config { token, hook, .. } = config;
                let config = Config { token, hook, ..(*before).clone() };
                *gate.config.write() = Arc::new(config);
                out.hint(format!(
                    "{} has changed: the gate has reloaded its access tokens ({after} in total) and webhooks; changes \
                     to other settings take effect when you restart the gate",
                    path.display()
                ));
            }
            Err(failure) => out.talk(format!("{}\n  the previous configuration stays in effect", failure.to_text())),
        }
    }
}

fn changed_at(path: &PathBuf) -> Option<SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}
