//! The console: a web interface on loopback that acts as the device of the user's profile. Secret keys never leave this
//! process.
//!
//! - [`guard`] admits requests, [`assets`] has the stylesheet and the scripts;
//! - [`monitor`] observes the cluster in the background, and [`history`] keeps the figures for [`chart`];
//! - [`page`] is a request for a page, [`layout`] the frame around it, and [`ui`] has the parts that pages share;
//! - [`permission`] finds out what the user may do;
//! - [`action`] turns forms into commands and runs them, [`pages`] has the pages and their actions.

mod action;
mod assets;
mod chart;
mod command;
mod guard;
mod history;
mod layout;
mod monitor;
mod page;
mod pages;
mod permission;
mod route;
mod state;
mod ui;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::{Router, middleware};
use tokio::net::TcpListener;

use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::stop::ShutdownSignal;
use crate::base::warning::Warning;
use crate::http::{self, HttpServer};
use crate::session::waits::OutageReporter;
use crate::session::{Global, Session, bus};
use guard::Guard;
use state::Console;

/// Maximum number of open HTTP connections. A browser opens six to a host, so this is enough for twenty browsers.
const CONNECTIONS_MAX: usize = 128;
/// Maximum time that a request to the cluster may take, so that a page soon says what is wrong.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The options with which the console starts.
pub struct Options {
    /// The port on 127.0.0.1, or 0 for a free one.
    pub port: u16,
    /// Whether the console refuses every action that changes something (`--read-only`).
    pub is_read_only: bool,
    /// Whether the console hides message bodies, values and files (`--no-bodies`).
    pub hides_bodies: bool,
}

/// Runs the console's web server until the process is asked to stop.
pub async fn serve(options: &Options, global: &Global, out: Output) -> Result<()> {
    let global = Global { timeout: global.timeout.min(REQUEST_TIMEOUT), ..global.clone() };
    let (client, _waits) = OutageReporter::open(&global, out)?;
    let failed = |error| {
        Failure::local(format!("console: listen on 127.0.0.1:{}: {error}", options.port))
            .remedy("choose another port with --port, or leave the option out to get a free one")
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port)).await.map_err(failed)?;
    let port = listener.local_addr().map_err(failed)?.port();

    let console = Arc::new(Console {
        session: Session::of(client.clone(), &global)?,
        bus: bus(client)?,
        guard: Arc::new(Guard::new(port, out)),
        monitor: monitor::Monitor::default(),
        submissions: action::Submissions::default(),
        is_read_only: options.is_read_only,
        hides_bodies: options.hides_bodies,
        stop: ShutdownSignal::listen(),
        global,
    });
    console.guard.print_link()?;
    out.hint("open this link in a browser; it works once. Ctrl-C stops the console");

    let routes = pages::routes().merge(action::routes(pages::actions())).merge(assets::routes());
    let router = Router::new()
        .nest(&console.guard.root(), routes)
        .fallback(route::not_found)
        .layer(middleware::from_fn_with_state(console.guard.clone(), guard::authenticate_request))
        .with_state(console.clone());
    tokio::select! {
        () = http::serve(console.clone(), router, listener) => {}
        () = console.monitor.poll_cluster(console.bus.client()) => {}
    }
    Ok(())
}

impl HttpServer for Console {
    fn stop(&self) -> &ShutdownSignal {
        &self.stop
    }

    fn connections_max(&self) -> usize {
        CONNECTIONS_MAX
    }

    fn router_when_full(self: Arc<Self>) -> Router {
        let text = "All connections of the console are taken. Close some tabs.\n";
        let refusal = move || async move { (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], text) };
        Router::new().fallback(refusal)
    }

    fn warn(&self, warning: Warning) {
        self.guard.out.warn(warning);
    }
}
