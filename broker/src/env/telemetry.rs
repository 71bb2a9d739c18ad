//! Sets up logging to standard error and the export of traces, and makes a panic in any task end the process.
#![allow(clippy::disallowed_methods)] // Production only.

use std::io::IsTerminal;
use std::panic;
use std::process;

use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

/// The default log filter. It hides the errors of openraft's API, because the caller receives them anyway and a
/// stopping node would log one for each open call. It hides the warnings of h2, because any host can cause one per
/// connection.
pub const DEFAULT_FILTER: &str = "info,openraft=error,openraft::raft=off,h2=error";

/// The format of logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Text for people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The dependencies that write logs. A filter may name one of them without a level, so these words are not reported as
/// misspelt levels.
const LOGGING_CRATES: &[&str] =
    &["axum", "h2", "hyper", "mio", "openraft", "quinn", "rustls", "sled", "tokio", "tonic", "tower"];

/// Checks a log filter.
///
/// # Errors
/// When it cannot be parsed or has a misspelt level; the error names what is expected.
pub fn check_filter(filter: Option<&str>) -> Result<(), String> {
    parse_filter(filter).map(drop)
}

/// Parses a log filter. `unibus_broker::MODULE` selects that module in both `unibus_broker` and `unibus_broker_core`.
fn parse_filter(filter: Option<&str>) -> Result<EnvFilter, String> {
    let text = filter.unwrap_or(DEFAULT_FILTER);
    check_levels(text)?;
    let for_core = text.replace("unibus_broker::", "unibus_broker_core::");
    let directives = if for_core == text { for_core } else { format!("{text},{for_core}") };
    EnvFilter::try_new(directives)
        .map_err(|error| format!("log: found {text:?}, expected a filter such as \"info\": {error}"))
}

/// Fails if a word in the log filter is probably a misspelt level. Such a word would be read as a module name, and
/// nothing else would be logged.
fn check_levels(filter: &str) -> Result<(), String> {
    let is_meant = |word: &str| {
        word.is_empty()
            || word.contains(['=', ':', '[', '_'])
            || LOGGING_CRATES.contains(&word)
            || word.parse::<tracing::level_filters::LevelFilter>().is_ok()
    };
    let Some(word) = filter.split(',').map(str::trim).find(|word| !is_meant(word)) else { return Ok(()) };
    Err(format!(
        "log: found {word:?}, which is not a log level; expected off, error, warn, \
         info, debug or trace, or a module with a level, such as unibus_broker=debug"
    ))
}

/// A guard that keeps the export of traces running. Dropping it sends the last spans.
#[must_use]
pub struct Telemetry {
    #[cfg(feature = "otlp")]
    _traces: Option<super::traces::TraceExport>,
}

/// Starts logging. If an environment variable names an OTLP collector, also exports the traces of the node `name`,
/// unless another one turns that off. Fails if the filter cannot be parsed or such a variable is invalid.
pub fn start(filter: Option<&str>, format: LogFormat, name: &str) -> Result<Telemetry, String> {
    let filter = parse_filter(filter)?;
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let lines = match format {
        LogFormat::Text => lines.with_ansi(std::io::stderr().is_terminal()).boxed(),
        LogFormat::Json => lines.json().boxed(),
    };
    let registry = tracing_subscriber::registry().with(lines.with_filter(filter));
    let may_export = allows_trace_export(|variable| std::env::var(variable).unwrap_or_default());
    #[cfg(feature = "otlp")]
    let (layer, traces) = if may_export { super::traces::start_trace_export(name)?.unzip() } else { (None, None) };
    #[cfg(feature = "otlp")]
    let registry = registry.with(layer);
    registry.try_init().map_err(|error| format!("start logging: {error}"))?;
    #[cfg(not(feature = "otlp"))]
    if may_export && std::env::var_os("OTEL_EXPORTER_OTLP_ENDPOINT").is_some() {
        tracing::info!(name, "OTEL_EXPORTER_OTLP_ENDPOINT is set, but this program was built without the feature otlp");
    }
    Ok(Telemetry {
        #[cfg(feature = "otlp")]
        _traces: traces,
    })
}

/// Returns false if OpenTelemetry's standard switches turn the export by OTLP off. `value_of` reads an environment
/// variable, and returns an empty text for one that is not set.
fn allows_trace_export(value_of: impl Fn(&str) -> String) -> bool {
    let is = |value: &str, word: &str| value.trim().eq_ignore_ascii_case(word);
    let exporters = value_of("OTEL_TRACES_EXPORTER");
    let is_chosen = exporters.trim().is_empty() || exporters.split(',').any(|exporter| is(exporter, "otlp"));
    is_chosen && !is(&value_of("OTEL_SDK_DISABLED"), "true")
}

/// Makes a panic in any task end the process: a node that has lost a task is worse than a stopped one.
pub fn abort_on_panic() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        report(info);
        tracing::error!("{info}: this is a bug in unibus-node, and the process exits");
        process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_is_found_in_both_crates_of_the_node() {
        let filter = parse_filter(Some("warn,unibus_broker::cluster=debug")).unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(tracing::enabled!(target: "unibus_broker::cluster::peer::quic", tracing::Level::DEBUG));
            assert!(tracing::enabled!(target: "unibus_broker_core::cluster::members", tracing::Level::DEBUG));
            assert!(!tracing::enabled!(target: "unibus_broker_core::shard", tracing::Level::INFO));
        });
    }

    #[test]
    fn the_switches_of_opentelemetry_turn_the_export_off() {
        for (variable, value, is_allowed) in [
            ("OTEL_SDK_DISABLED", "", true),
            ("OTEL_SDK_DISABLED", "false", true),
            ("OTEL_SDK_DISABLED", "true", false),
            ("OTEL_SDK_DISABLED", "TRUE", false),
            ("OTEL_TRACES_EXPORTER", "otlp", true),
            ("OTEL_TRACES_EXPORTER", "console, OTLP", true),
            ("OTEL_TRACES_EXPORTER", "none", false),
            ("OTEL_TRACES_EXPORTER", "zipkin", false),
        ] {
            let value_of = |asked: &str| if asked == variable { value.to_owned() } else { String::new() };
            assert_eq!(allows_trace_export(value_of), is_allowed, "{variable}={value}");
        }
    }

    #[test]
    fn a_misspelt_level_is_refused() {
        for good in
            [DEFAULT_FILTER, "info", "WARN", "off", "unibus_broker=debug", "quinn", "unibus_broker", "info,a::b"]
        {
            assert_eq!(check_filter(Some(good)), Ok(()), "{good}");
        }
        for bad in ["inof", "info,debgu", "warning", "verbose"] {
            assert!(check_filter(Some(bad)).is_err_and(|why| why.contains("expected off, error")), "{bad}");
        }
        assert!(check_filter(Some("unibus_broker=inof")).is_err());
    }
}
