//! The gate's HTTP routes and middleware.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_request};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post, put};
use serde_json::Value;
use unibus_client::in_trace;
use unibus_client::state::StateKind;
use unibus_proto::code::ErrorCode;

use super::problem::Problem;
use super::{Gate, browser, encoding, events, file, hook, metrics, publish, read, request, state, watch, work};
use crate::base::output::with_schema;

/// The result of a request handler: a response, or an error that is rendered as one.
pub type HandlerResult = Result<Response, Problem>;

/// The OpenAPI document of the gate. A test checks that it matches the routes.
const OPENAPI: &str = include_str!("openapi.json");

/// The path of incoming webhooks.
const HOOK_PATH: &str = "/hooks/{name}";

/// Returns each URL path of the gate, other than [`HOOK_PATH`], with the handlers for its HTTP methods.
fn routes() -> [(&'static str, MethodRouter<Arc<Gate>>); 16] {
    [
        ("/livez", get(serve_liveness)),
        ("/readyz", get(metrics::serve_readiness)),
        ("/metrics", get(metrics::serve_metrics)),
        ("/openapi.json", get(|| async { raw_json_response(OPENAPI) })),
        ("/rooms/{subject}", get(read::read_messages).post(publish::publish)),
        ("/rooms/{subject}/ask", post(work::ask_replier)),
        ("/rooms/{subject}/consumers/{name}", put(work::create_consumer)),
        ("/rooms/{subject}/consumers/{name}/fetch", post(work::fetch_jobs)),
        ("/rooms/{subject}/consumers/{name}/settle", post(work::settle_jobs)),
        ("/rooms/{subject}/files/{file}", get(file::download_file).put(file::upload_file)),
        ("/rooms/{subject}/keys", watch::list_or_watch_route(StateKind::Key)),
        ("/rooms/{subject}/keys/{*name}", get(state::get_key).put(state::put_key).delete(state::delete_key)),
        ("/rooms/{subject}/locks", watch::list_or_watch_route(StateKind::Lock)),
        (
            "/rooms/{subject}/locks/{*name}",
            post(state::acquire_lock).put(state::renew_lock).delete(state::release_lock),
        ),
        ("/rooms/{subject}/schedules", watch::list_or_watch_route(StateKind::Schedule)),
        (
            "/rooms/{subject}/schedules/{*name}",
            get(state::get_schedule).put(state::put_schedule).delete(state::delete_schedule),
        ),
    ]
}

/// Builds the gate's router, with all routes and middleware.
pub fn router(gate: Arc<Gate>) -> Router {
    let router = routes().into_iter().fold(Router::new(), |router, (path, does)| router.route(path, does));
    router
        .route_layer(from_fn(encoding::decode_body))
        // A hook decodes its body itself, after it has verified the signature of the bytes as they were sent.
        .route(HOOK_PATH, post(hook::handle_delivery))
        .fallback(unknown_path_problem)
        .method_not_allowed_fallback(wrong_method_problem)
        .layer(from_fn(refuse_partial_put))
        .layer(map_request(request::move_token_to_header))
        .layer(from_fn(propagate_trace_context))
        .layer(from_fn_with_state(gate.clone(), browser::handle_cors))
        .layer(from_fn_with_state(gate.clone(), metrics::count_response))
        .layer(from_fn(events::keep_event_source_open))
        .with_state(gate)
}

/// Builds the router for the connections that exceed the gate's connection limit. It answers 503, except that `/livez`
/// still succeeds so that a busy gate is not restarted.
pub fn router_when_full(gate: Arc<Gate>) -> Router {
    Router::new()
        .route("/livez", get(serve_liveness))
        .fallback(too_many_connections_problem)
        .layer(from_fn_with_state(gate.clone(), browser::handle_cors))
        .layer(from_fn_with_state(gate.clone(), metrics::count_response))
        .layer(from_fn(events::keep_event_source_open))
        .with_state(gate)
}

async fn serve_liveness() -> &'static str {
    "ok\n"
}

async fn too_many_connections_problem() -> Problem {
    let message = "all connections of the gate are taken (connections_max)";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Overloaded, message)
}

/// Middleware that handles a request within the trace that its `traceparent` header names.
async fn propagate_trace_context(request: Request, next: Next) -> Response {
    let traceparent = request.headers().get("traceparent").and_then(|value| value.to_str().ok());
    let traceparent = traceparent.unwrap_or_default().to_owned();
    in_trace(&traceparent, next.run(request)).await
}

/// Refuses a PUT of a byte range, which would otherwise be stored as the whole content (RFC 9110, section 14.5).
async fn refuse_partial_put(request: Request, next: Next) -> HandlerResult {
    if request.method() == Method::PUT && request.headers().contains_key(header::CONTENT_RANGE) {
        return Err(Problem::invalid("found the header Content-Range, expected the whole content in one request"));
    }
    Ok(next.run(request).await)
}

/// Returns a JSON response with `value` and the schema name `unibus.gate.v1.<thing>`.
pub fn json_response_with_schema(thing: &str, value: Value) -> Response {
    let mut value = with_schema(thing, value);
    value["schema"] = format!("unibus.gate.v1.{thing}").into();
    raw_json_response(format!("{value}\n"))
}

/// Returns a response with the body `text` and the content type `application/json`.
pub fn raw_json_response(text: impl IntoResponse) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

async fn unknown_path_problem(uri: Uri) -> Problem {
    let path: String = uri.path().chars().take(80).collect();
    let message =
        format!("path {path:?} is not known here, expected one of the paths in /openapi.json, such as /rooms/SUBJECT");
    Problem::new(StatusCode::NOT_FOUND, ErrorCode::Invalid, message)
}

async fn wrong_method_problem(method: Method, uri: Uri) -> Problem {
    let path: String = uri.path().chars().take(80).collect();
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, ErrorCode::Invalid, format!("{path} does not take {method} requests"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_description_names_every_path_and_no_other() {
        let description: Value = serde_json::from_str(OPENAPI).unwrap();
        let described: BTreeSet<_> = description["paths"].as_object().unwrap().keys().cloned().collect();
        let served = routes().map(|(path, _)| path).into_iter().chain([HOOK_PATH]);
        assert_eq!(described, served.map(|path| path.replace("{*", "{")).collect());
    }
}
