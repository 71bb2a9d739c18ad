//! Tracing spans for calls that belong to a caller's trace. A node joins existing traces and never starts one: a call
//! without a `traceparent` has no span, and so no tracing overhead.

use tracing::Span;

use crate::failure::Failure;

/// The `tracing` target that selects these spans for export. The spans have the level `debug`.
pub const TARGET: &str = "unibus_trace";

/// Maximum number of traces that one request joins.
const TRACES_MAX: usize = 16;

/// The spans of one step of a request: one in each trace that the request belongs to.
#[derive(Clone, Debug)]
pub struct Spans(Vec<Span>);

impl Spans {
    /// Creates a span in each trace of `traceparents`, or else in the trace of the current call. `span` must create a
    /// span that has the field `traceparent`.
    pub fn join(traceparents: &[String], span: impl Fn(Option<&str>) -> Span) -> Self {
        let mut spans: Vec<_> = traceparents.iter().take(TRACES_MAX).map(|named| span(Some(named))).collect();
        if spans.is_empty() && Span::current().metadata().is_some_and(|current| current.target() == TARGET) {
            spans.push(span(None));
        }
        spans.retain(|span| !span.is_disabled());
        Self(spans)
    }

    /// Creates the child spans for a step of the request. `span` gets a parent span and returns its child.
    pub fn step(&self, span: impl Fn(&Span) -> Span) -> Self {
        Self(self.0.iter().map(span).collect())
    }

    /// Marks each of the tracing spans as failed, with the error code of `failure`.
    pub fn fail(&self, failure: &Failure) {
        self.0.iter().for_each(|span| fail(span, failure.code.as_str()));
    }
}

/// Marks a span as failed, with an error code of the API. The span must have the fields `otel.status_code` and
/// `error.type`.
pub fn fail(span: &Span, code: &str) {
    span.record("otel.status_code", "ERROR").record("error.type", code);
}
