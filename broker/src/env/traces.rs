//! Exports the spans of [`spans`](crate::spans) by OTLP, if the environment names a collector.

use std::env;
use std::time::Duration;

use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::TracerProvider;
use opentelemetry::{ContextGuard, KeyValue};
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use tokio::runtime::Runtime;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use crate::spans::TARGET;

const ENDPOINT_VARIABLES: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
const PROTOCOL_VARIABLES: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];

/// Time limit for sending the last spans when the process ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// A running export of traces. Dropping it sends the last spans.
pub struct TraceExport {
    provider: SdkTracerProvider,
    /// A separate runtime for the connection to the collector, so that a slow collector delays nothing else.
    _runtime: Runtime,
}

impl Drop for TraceExport {
    fn drop(&mut self) {
        if let Err(error) = self.provider.shutdown_with_timeout(FLUSH_TIMEOUT) {
            tracing::info!(%error, "the last spans were not exported");
        }
    }
}

/// Returns the name and value of the first of these environment variables that is set and not empty.
fn first_set_variable(names: [&'static str; 2]) -> Option<(&'static str, String)> {
    names.into_iter().find_map(|name| Some((name, env::var(name).ok().filter(|value| !value.is_empty())?)))
}

/// Returns a tracing layer that sends the spans of the node `name` to the OTLP collector, and the guard of that export.
/// Returns `None` if no environment variable names a collector.
pub fn start_trace_export<S>(name: &str) -> Result<Option<(impl Layer<S> + use<S>, TraceExport)>, String>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
{
    let Some((variable, endpoint)) = first_set_variable(ENDPOINT_VARIABLES) else { return Ok(None) };
    if let Some((variable, found)) = first_set_variable(PROTOCOL_VARIABLES).filter(|(_, found)| found != "grpc") {
        return Err(format!("export traces: {variable}: found {found:?}, expected \"grpc\""));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.map_err(|error| format!("export traces: start the runtime: {error}"))?;
    let exporter = {
        let _entered = runtime.enter();
        SpanExporter::builder().with_tonic().build().map_err(|error| {
            format!(
                "export traces: {variable}: found {endpoint:?}, expected the gRPC port of a collector without TLS, such as \
                 http://127.0.0.1:4317: {error}"
            )
        })?
    };
    let provider = SdkTracerProvider::builder()
        .with_resource(build_node_resource(name))
        // The caller decides; a span that belongs to no trace comes from a malformed `traceparent`.
        .with_sampler(Sampler::ParentBased(Box::new(Sampler::AlwaysOff)))
        .with_batch_exporter(exporter)
        .build();
    let spans = tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("unibus"))
        .with_location(false)
        .with_threads(false)
        .with_target(false);
    let only_ours = Targets::new().with_target(TARGET, Level::DEBUG);
    Ok(Some((RemoteParentLayer(spans).with_filter(only_ours), TraceExport { provider, _runtime: runtime })))
}

/// Returns the OpenTelemetry resource that identifies the node `name`. The `OTEL_*` environment variables override its
/// attributes.
fn build_node_resource(name: &str) -> Resource {
    let own = Resource::builder_empty()
        .with_service_name("unibus-node")
        .with_attribute(KeyValue::new("service.instance.id", name.to_owned()))
        .with_detectors(&[Box::new(TelemetryResourceDetector), Box::new(EnvResourceDetector::new())]);
    match env::var("OTEL_SERVICE_NAME") {
        Ok(service) if !service.is_empty() => own.with_service_name(service).build(),
        _ => own.build(),
    }
}

/// A tracing layer that makes each span with a `traceparent` field a child of the remote span that the field names.
struct RemoteParentLayer<L>(L);

impl<S: Subscriber, L: Layer<S>> Layer<S> for RemoteParentLayer<L> {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut found = Traceparent::default();
        attributes.record(&mut found);
        let _parent: Option<ContextGuard> =
            found.0.is_some().then(|| TraceContextPropagator::new().extract(&found).attach());
        self.0.on_new_span(attributes, id, context);
    }

    fn on_record(&self, span: &Id, values: &Record<'_>, context: Context<'_, S>) {
        self.0.on_record(span, values, context);
    }

    fn on_follows_from(&self, span: &Id, follows: &Id, context: Context<'_, S>) {
        self.0.on_follows_from(span, follows, context);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        self.0.on_event(event, context);
    }

    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        self.0.on_enter(id, context);
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        self.0.on_exit(id, context);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        self.0.on_close(id, context);
    }
}

#[derive(Default)]
struct Traceparent(Option<String>);

impl Visit for Traceparent {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "traceparent" {
            self.0 = Some(value.to_owned());
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn std::fmt::Debug) {}
}

impl Extractor for Traceparent {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.as_deref().filter(|_| key == "traceparent")
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent"]
    }
}
