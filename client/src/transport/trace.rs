//! Propagates the caller's W3C trace context with each call, so that the nodes' spans join the caller's trace.

use std::sync::Arc;

use futures::future::BoxFuture;

/// The maximum number of trace contexts (`traceparent`s) that one request carries for its messages. Nodes ignore
/// further ones.
const TRACES_PER_REQUEST_MAX: usize = 16;
/// The offsets of the dashes in a `traceparent`, which has the form `00-<trace id>-<span id>-<flags>`.
const DASH_OFFSETS: [usize; 3] = [2, 35, 52];
const TRACEPARENT_BYTES: usize = 55;

tokio::task_local! {
    static TRACEPARENT: Option<Arc<str>>;
}

/// Runs a future so that its calls belong to the trace that a W3C `traceparent` names. Nodes that export traces then
/// add their spans to that trace. A malformed `traceparent` is ignored. Tasks that the future spawns need
/// [`in_same_trace`].
///
/// With the feature `otlp`, calls outside of such a future belong to the current context of the crate `opentelemetry`.
///
/// ```no_run
/// # async fn tour(bus: unibus_client::Unibus) -> Result<(), unibus_client::Error> {
/// let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
/// unibus_client::in_trace(traceparent, async { bus.publisher("ops.jobs").await?.send("build").await }).await?;
/// # Ok(())
/// # }
/// ```
pub async fn in_trace<F: Future>(traceparent: &str, calls: F) -> F::Output {
    let traceparent = is_well_formed(traceparent).then(|| traceparent.into());
    TRACEPARENT.scope(traceparent, calls).await
}

/// Wraps a future so that its calls belong to the caller's current trace, even if the future is spawned as a task of
/// its own.
pub fn in_same_trace<F: Future>(calls: F) -> impl Future<Output = F::Output> {
    TRACEPARENT.scope(current(), calls)
}

/// Wraps a future so that its calls belong to `traceparent`, which [`current`] has returned in another task.
pub(crate) fn with_traceparent<F: Future>(traceparent: Option<Arc<str>>, calls: F) -> impl Future<Output = F::Output> {
    TRACEPARENT.scope(traceparent, calls)
}

/// Wraps a handler so that its calls continue the trace of the message that it handles, if that message has one.
pub(crate) fn continue_in_handler<T: 'static>(
    traceparent: Option<Arc<str>>,
    handler: BoxFuture<'static, T>,
) -> BoxFuture<'static, T> {
    match traceparent {
        Some(traceparent) => run_as_child_of(traceparent, handler),
        None => handler,
    }
}

#[cfg(not(feature = "otlp"))]
fn run_as_child_of<T: 'static>(traceparent: Arc<str>, handler: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    Box::pin(with_traceparent(Some(traceparent), handler))
}

/// Runs a handler as a child of `traceparent`. Only the context of `opentelemetry` is set, so that calls belong to the
/// spans that the handler starts.
#[cfg(feature = "otlp")]
fn run_as_child_of<T: 'static>(traceparent: Arc<str>, handler: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    use opentelemetry::trace::{FutureExt, SpanContext, SpanId, TraceContextExt, TraceFlags, TraceId, TraceState};

    let fields: Vec<&str> = traceparent.split('-').collect();
    let trace = TraceId::from_hex(fields[1]).unwrap_or(TraceId::INVALID);
    let span = SpanId::from_hex(fields[2]).unwrap_or(SpanId::INVALID);
    let flags = TraceFlags::new(u8::from_str_radix(fields[3], 16).unwrap_or(0));
    let parent = SpanContext::new(trace, span, flags, true, TraceState::default());
    Box::pin(with_traceparent(
        None,
        handler.with_context(opentelemetry::Context::current().with_remote_span_context(parent)),
    ))
}

pub(crate) fn is_well_formed(traceparent: &str) -> bool {
    let fits =
        |(at, byte): (usize, u8)| if DASH_OFFSETS.contains(&at) { byte == b'-' } else { byte.is_ascii_hexdigit() };
    traceparent.len() == TRACEPARENT_BYTES && traceparent.bytes().enumerate().all(fits)
}

/// Returns the `traceparent` of the current task, if the task is traced.
pub(crate) fn current() -> Option<Arc<str>> {
    TRACEPARENT.try_with(Clone::clone).ok().flatten().or_else(from_opentelemetry_context)
}

#[cfg(not(feature = "otlp"))]
fn from_opentelemetry_context() -> Option<Arc<str>> {
    None
}

#[cfg(feature = "otlp")]
fn from_opentelemetry_context() -> Option<Arc<str>> {
    use opentelemetry::trace::TraceContextExt;

    let context = opentelemetry::Context::current();
    let span = context.span().span_context().clone();
    let flags = span.trace_flags().to_u8();
    span.is_valid().then(|| format!("00-{}-{}-{flags:02x}", span.trace_id(), span.span_id()).into())
}

/// Returns the distinct `traceparent`s of messages that are sent in one request, at most [`TRACES_PER_REQUEST_MAX`].
pub(crate) fn distinct_traceparents<'a>(of_messages: impl Iterator<Item = &'a Option<Arc<str>>>) -> Vec<String> {
    let mut traceparents: Vec<String> = Vec::new();
    for traceparent in of_messages.flatten() {
        if traceparents.len() < TRACES_PER_REQUEST_MAX && !traceparents.iter().any(|known| **known == **traceparent) {
            traceparents.push(traceparent.to_string());
        }
    }
    traceparents
}
