//! CORS, which lets web pages from the origins in the gate's configuration call the gate.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use reqwest::Url;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use unibus_proto::code::ErrorCode;

use super::Gate;
use super::problem::Problem;

/// Seconds for which a browser may remember the answer to a preflight request.
const PREFLIGHT_LIFETIME: &str = "600";

/// Deserialises a list of origins, and normalises each to the form in which browsers send it.
pub fn origins<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let origin = |written: &String| {
        let url = Url::parse(written).ok().filter(|url| url.origin().is_tuple() && url.path() == "/");
        let origin = url.map(|url| url.origin().ascii_serialization()).filter(|origin| !origin.contains('*'));
        origin.ok_or_else(|| {
            D::Error::custom(format!(
                "origins: found {written:?}, expected a scheme and a host without a path or a wildcard, such as \
                 https://board.example.org"
            ))
        })
    };
    Vec::<String>::deserialize(deserializer)?.iter().map(origin).collect()
}

/// CORS middleware. It answers preflight requests, and lets pages from the configured origins read all other responses.
pub async fn handle_cors(State(gate): State<Arc<Gate>>, request: Request, next: Next) -> Response {
    let Some(origin) = request.headers().get(header::ORIGIN).cloned() else { return next.run(request).await };
    let is_named = gate.config().origins.iter().any(|named| origin == *named);
    let is_preflight =
        request.method() == Method::OPTIONS && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);

    let mut response = match (is_preflight, is_named) {
        (false, _) => next.run(request).await,
        (true, true) => answer_preflight(&request),
        (true, false) => {
            let problem = Problem::new(StatusCode::FORBIDDEN, ErrorCode::Forbidden, "the page's origin is not allowed");
            problem.remedy("add it to `origins` in the gate's configuration file").into_response()
        }
    };
    let headers = response.headers_mut();
    headers.append(header::VARY, HeaderValue::from_static("origin"));
    if is_named {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let exposed = HeaderValue::from_static("content-disposition, retry-after, etag");
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
    }
    response
}

fn answer_preflight(request: &Request) -> Response {
    let allowed = [
        (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, PUT, DELETE"),
        (header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_LIFETIME),
    ];
    let mut response = (StatusCode::NO_CONTENT, allowed).into_response();
    // Any header may be wanted, because `Message-NAME` has no fixed names.
    if let Some(wanted) = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_HEADERS, wanted.clone());
    }
    response
}
