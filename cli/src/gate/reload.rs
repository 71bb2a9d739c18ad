//! Reloads the gate's configuration file, and the files that it refers to, while the gate runs.
//!
//! An unusable file may have been edited to withdraw a token or a secret, so its previous content no longer grants
//! access. The previous content stays in force only after a transient error, which no edit can cause.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::config::{Config, LoadedConfig};
use super::contents::FileCache;
use super::forward::Forwarders;
use super::{Gate, server};
use crate::base::exit::{Failure, Result};
use crate::base::output::count;
use crate::base::warning::WarningCode;

/// Interval at which the configuration files are read again to detect changes. Checking only their modification times
/// would miss a new owner, mode or link target.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between noticing a change and reading the files again, so that a half-written file is not applied.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(200);

/// Polls the configuration files and applies their changes. `first` is the configuration at startup. Never returns.
pub async fn keep_reloading_config(
    gate: &Arc<Gate>,
    path: PathBuf,
    first: LoadedConfig,
    mut contents: FileCache,
    forwarders: &mut Forwarders,
) {
    let started = first.config.clone();
    started.warnings(&path).into_iter().for_each(|warning| gate.log_warning(warning));
    let mut applied = Ok(first);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut found = read_config(&path, &mut contents).await;
        if found == applied {
            continue;
        }
        tokio::time::sleep(DEBOUNCE_DELAY).await;
        // A file that keeps changing must not put off a withdrawal, so the second reading counts in any case.
        found = read_config(&path, &mut contents).await;
        if found == applied {
            continue;
        }

        match &found {
            Ok(loaded) => {
                apply_config(gate, &path, loaded, &started);
                forwarders.update(gate, &loaded.config.forward);
            }
            Err(failure) => mark_config_unusable(gate, failure),
        }
        applied = found;
    }
}

async fn read_config(path: &Path, contents: &mut FileCache) -> Result<LoadedConfig> {
    let path = path.to_owned();
    let mut lent = std::mem::take(contents);
    let read = tokio::task::spawn_blocking(move || (Config::read(&path, &mut lent), lent)).await;
    let (found, returned) = read.map_err(|error| Failure::local(format!("read the configuration: {error}")))?;
    *contents = returned;
    found
}

fn apply_config(gate: &Gate, path: &Path, LoadedConfig { config, failures }: &LoadedConfig, started: &Config) {
    let mut errors: Vec<_> = failures.iter().map(Failure::to_text).collect();
    // A certificate grants no access, and the earlier one is better than none.
    if let Some(tls) = config.tls.as_ref().filter(|tls| started.tls.is_some() && tls.is_read()) {
        match server::build_tls_acceptor(tls) {
            Ok(acceptor) => *gate.tls.write() = Some(acceptor),
            Err(failure) => errors.push(failure.to_text()),
        }
    }
    *gate.config.write() = Arc::new(config.clone());
    gate.metrics.config_errors.set(errors.len() as i64);

    gate.log(format!(
        "{} was reloaded: {}, {}, {}",
        path.display(),
        count(config.token.len() as u64, "token"),
        count(config.hook.len() as u64, "hook"),
        count(config.forward.len() as u64, "forward")
    ));
    errors.into_iter().for_each(|text| gate.log(text));
    config.warnings(path).into_iter().for_each(|warning| gate.log_warning(warning));
    let fixed = |config: &Config| (config.listen, config.patience, config.connections_max, config.tls.is_some());
    if fixed(config) != fixed(started) {
        let message = "restart the gate to apply `listen`, `patience`, `connections_max`, or an added or removed [tls]";
        gate.log_warning(WarningCode::KeptExisting.with(message));
    }
}

fn mark_config_unusable(gate: &Gate, failure: &Failure) {
    let config = Config { token: Vec::new(), is_unusable: true, ..(*gate.config()).clone() };
    *gate.config.write() = Arc::new(config);
    gate.metrics.config_errors.set(1);
    gate.log(format!("{}\n  all tokens and hooks are refused until the file is repaired", failure.to_text()));
}
