//! The middleware that every gRPC request passes before its message is read. It refuses the users of a closed cluster,
//! authenticates the caller, and enforces the deadline, the connection's limits and the limit on a request's items. New
//! RPCs are covered automatically.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::middleware::Next;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic_types::StatusExt;
use tracing::Instrument;
use tracing::field::Empty;
use unibus_proto::code::ErrorCode;
use unibus_proto::progress::{CALL_DURATION_MAX, HEADER};
use unibus_raft_store::env::{Env, sleep};

use super::connection::{Connection, SignInPermit};
use super::items::limit_items;
use super::progress::{CallActivity, ProgressSchedule, ResponseKind, with_progress_frames};
use super::status::with_api_error_details;
use super::{LocalCaller, to_status};
use crate::service::{Caller, Failure, Outcome, Service};
use crate::spans;

/// Maximum size of the `authorization` header in bytes: a token of 4 KiB in base64.
const AUTHORIZATION_BYTES_MAX: usize = 6 << 10;
/// The authentication scheme that precedes the token in the `authorization` header.
const AUTHORIZATION_SCHEME: &str = "Unibus ";
/// A unary call fails if its request is incomplete and no byte has arrived for this long, which allows for several
/// retransmissions on a bad link. The handling of a complete request has timeouts of its own.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for calls that need no sign-in token. It is shorter than that of authenticated calls.
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size in bytes of a call of the opening once the cluster is open. A notice has a few hundred.
const OPEN_CLUSTER_BYTES_MAX: usize = 16 << 10;

/// The kind of a gRPC call, which decides whether the call needs a sign-in token, and which timeout applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RpcKind {
    /// A call that needs no token, such as the sign-in itself.
    SignIn,
    /// A call of a closed cluster's opening. Its message carries a signature in place of a token.
    Opening,
    /// A streaming call. It has no deadline, and stays open for as long as the caller wants.
    Stream(ResponseKind),
    Unary,
}

impl RpcKind {
    fn of(path: &str) -> Self {
        match path {
            "/unibus.v1.AuthService/Challenge"
            | "/unibus.v1.AuthService/SignIn"
            | "/unibus.v1.InvitationService/AcceptInvitation" => Self::SignIn,
            "/unibus.v1.OpeningService/HandIn"
            | "/unibus.v1.OpeningService/InspectClosed"
            | "/unibus.v1.OpeningService/Open" => Self::Opening,
            "/unibus.v1.MessageService/PublishStream" => Self::Stream(ResponseKind::AnswerStream),
            "/unibus.v1.MessageService/Subscribe" | "/unibus.v1.BackupService/CreateBackup" => {
                Self::Stream(ResponseKind::ServerStream)
            }
            _ => Self::Unary,
        }
    }

    fn default_timeout(self) -> Option<Duration> {
        match self {
            Self::SignIn => Some(SIGN_IN_TIMEOUT),
            Self::Stream(_) => None,
            Self::Opening | Self::Unary => Some(CALL_DURATION_MAX),
        }
    }

    /// Returns the timeout of a request; `None` for a stream. The header `grpc-timeout` can shorten the server's
    /// timeout, but not extend it.
    fn request_timeout(self, headers: &HeaderMap) -> Outcome<Option<Duration>> {
        let Some(patience) = self.default_timeout() else { return Ok(None) };
        let Some(asked) = headers.get("grpc-timeout") else { return Ok(Some(patience)) };
        let asked = asked.to_str().ok().and_then(parse_timeout).ok_or_else(|| {
            Failure::invalid(
                "grpc-timeout: malformed header, expected a number of at most 8 digits followed by a unit (H, M, \
                     S, m, u or n), such as 30S for 30 seconds",
            )
        })?;
        if asked.is_zero() {
            return Err(Failure::invalid(
                "grpc-timeout: found 0 in this header, so the request's deadline has already passed; nothing was \
                 done; send the request again with a longer timeout",
            ));
        }
        // Slightly less, so that the answer arrives before the caller gives up.
        Ok(Some((asked - asked / 20).min(patience)))
    }
}

fn parse_timeout(text: &str) -> Option<Duration> {
    let unit = text.chars().last()?;
    let digits = text.strip_suffix(unit)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        'H' => Duration::from_secs(amount * 3600),
        'M' => Duration::from_secs(amount * 60),
        'S' => Duration::from_secs(amount),
        'm' => Duration::from_millis(amount),
        'u' => Duration::from_micros(amount),
        'n' => Duration::from_nanos(amount),
        _ => return None,
    })
}

/// The middleware of the API: passes a request on with its [`Caller`] in the extensions, or refuses it.
pub(super) async fn admit_request<E: Env>(
    State(service): State<Service<E>>,
    request: Request<Body>,
    next: Next,
) -> Response {
    let rpc = RpcKind::of(request.uri().path());
    let wants_progress = request.headers().contains_key(HEADER);
    let activity = CallActivity::default();
    let mut request = limit_items(request.map(|body| activity.observe_request_body(body)));
    request.extensions_mut().insert(activity.clone());
    let connection =
        request.extensions().get::<Connection>().filter(|_| rpc == RpcKind::Stream(ResponseKind::ServerStream));
    let beat = connection
        .map(|connection| ProgressSchedule::with_age(connection.record_server_stream(service.shards().since_boot())));

    let response = Box::pin(respond_within_timeout(service, rpc, activity.clone(), request, next));
    match rpc {
        _ if !wants_progress => response.await,
        RpcKind::Stream(shape) => with_progress_frames::<E>(shape, beat, activity, response).await,
        RpcKind::SignIn | RpcKind::Opening | RpcKind::Unary => {
            with_progress_frames::<E>(ResponseKind::Unary, None, activity, response).await
        }
    }
}

async fn respond_within_timeout<E: Env>(
    service: Service<E>,
    rpc: RpcKind,
    activity: CallActivity,
    request: Request<Body>,
    next: Next,
) -> Response {
    let response = match rpc.request_timeout(request.headers()) {
        Ok(Some(deadline)) => tokio::select! {
            biased;
            answered = authenticate_and_run(&service, rpc, request, next) => answered,
            failure = wait_for_timeout::<E>(deadline, &activity) => Err(failure),
        },
        Ok(None) => authenticate_and_run(&service, rpc, request, next).await,
        Err(failure) => Err(failure),
    };
    let response = response.unwrap_or_else(|failure| to_status(failure).into_http());
    let response = add_error_details_to_response(response);
    if let Some(code) = response.extensions().get().and_then(error_code_of) {
        service.counters().rejected(code);
    }
    response
}

async fn authenticate_and_run<E: Env>(
    service: &Service<E>,
    rpc: RpcKind,
    mut request: Request<Body>,
    next: Next,
) -> Outcome<Response> {
    let connection = request.extensions().get::<Connection>().cloned();
    if rpc == RpcKind::SignIn {
        let _permit = begin_sign_in(connection)?;
        return Ok(next.run(request).await);
    }
    if rpc == RpcKind::Opening {
        let _permit = begin_sign_in(connection)?;
        // Anybody can send these calls, so they may be large only while they have a use.
        let request = if service.is_closed() { request } else { read_small_request(request).await? };
        return Ok(next.run(request).await);
    }
    let is_local = request.extensions().get::<LocalCaller>().is_some();
    let caller = match is_local {
        true => Caller::Local,
        false => {
            service.check_open().await?;
            let token = token_from_headers(request.headers())?;
            authenticate_on_connection(service, &token, connection.clone()).await?
        }
    };
    request.extensions_mut().insert(caller);
    match (rpc, connection) {
        (RpcKind::Stream(_), None) => Ok(next.run(request).await),
        (_, None) => Ok(run_traced(request, next).await),
        (RpcKind::Stream(_), Some(connection)) => {
            let permit = connection.begin_stream()?;
            Ok(next.run(request).await.map(|answers| guarded_body(permit, answers)))
        }
        (_, Some(connection)) => {
            let permit = connection.begin_reading().await;
            Ok(run_traced(request.map(|message| guarded_body(permit, message)), next).await)
        }
    }
}

/// Reads the body of an opening's call to an open cluster, and fails if it is too large for a notice.
async fn read_small_request(request: Request<Body>) -> Outcome<Request<Body>> {
    let (parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, OPEN_CLUSTER_BYTES_MAX).await.map_err(|_| {
        Failure::invalid(format!(
            "request: the cluster is open, and takes only complete calls of at most {OPEN_CLUSTER_BYTES_MAX} bytes for \
             an opening; sign in instead"
        ))
    })?;
    Ok(Request::from_parts(parts, body.into()))
}

/// Runs the handler of a call, in a span of the trace that its `traceparent` header names, if it has that header.
async fn run_traced(request: Request<Body>, next: Next) -> Response {
    let traceparent = request.headers().get("traceparent").and_then(|value| value.to_str().ok());
    let Some(traceparent) = traceparent else { return next.run(request).await };
    let call = tracing::debug_span!(
        target: spans::TARGET, "call", traceparent, otel.name = request.uri().path(), otel.kind = "server",
        otel.status_code = Empty, error.type = Empty
    );
    let response = next.run(request).instrument(call.clone()).await;
    if let Some(code) = response.extensions().get().and_then(error_code_of) {
        spans::fail(&call, code.as_str());
    }
    response
}

/// Adds this API's error details to an error response from tonic, whose status may be only in the response headers.
fn add_error_details_to_response(response: Response) -> Response {
    let status = response.extensions().get::<Status>().cloned();
    match status.or_else(|| Status::from_header_map(response.headers())) {
        Some(status) if status.get_details_error_info().is_none() => with_api_error_details(status).into_http(),
        _ => response,
    }
}

/// Limits the open requests of a connection that need no sign-in: health and reflection.
pub(super) async fn admit_public_request(request: Request<Body>, next: Next) -> Response {
    let connection = request.extensions().get::<Connection>().filter(|_| request.uri().path().starts_with("/grpc."));
    match connection.map(Connection::begin_public) {
        None => next.run(request).await,
        Some(Ok(permit)) => next.run(request).await.map(|answers| guarded_body(permit, answers)),
        Some(Err(failure)) => to_status(failure).into_http(),
    }
}

/// An HTTP body that keeps a value, such as a permit, alive until the body ends.
struct GuardedBody<T> {
    held: Option<T>,
    body: Body,
}

fn guarded_body<T: Send + Unpin + 'static>(held: T, body: Body) -> Body {
    Body::new(GuardedBody { held: Some(held), body })
}

impl<T: Unpin> http_body::Body for GuardedBody<T> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            this.held = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Takes a sign-in permit from the request's connection. An in-process request has no connection, and needs no permit.
fn begin_sign_in(connection: Option<Connection>) -> Outcome<Option<SignInPermit>> {
    connection.map(|connection| connection.begin_sign_in()).transpose()
}

async fn authenticate_on_connection<E: Env>(
    service: &Service<E>,
    token: &[u8],
    connection: Option<Connection>,
) -> Outcome<Caller> {
    let caller = service.authenticate(token).await?;
    if let (Some(connection), Caller::User { handle, .. }) = (connection, &caller) {
        connection.used_by(handle)?;
    }
    Ok(caller)
}

/// Resolves at the deadline of a call, or when its request has stopped arriving.
async fn wait_for_timeout<E: Env>(deadline: Duration, activity: &CallActivity) -> Failure {
    let mut remaining = deadline;
    let mut seen = 0;
    while remaining > UPLOAD_IDLE_TIMEOUT {
        sleep::<E>(UPLOAD_IDLE_TIMEOUT).await;
        remaining -= UPLOAD_IDLE_TIMEOUT;
        if !activity.is_progressing(&mut seen) {
            let message =
                format!("the request is incomplete, and no byte arrived for {UPLOAD_IDLE_TIMEOUT:?}; send it again");
            return Failure::new(ErrorCode::Unreachable, message);
        }
    }
    sleep::<E>(remaining).await;
    let message = format!(
        "the request was not answered within the deadline of {deadline:?} and may have taken effect; retry with the \
         same ids (the request id, or the producer id and message numbers), so that the cluster can detect a \
         duplicate"
    );
    Failure::new(ErrorCode::OutcomeUnknown, message)
}

fn error_code_of(status: &Status) -> Option<ErrorCode> {
    status.get_details_error_info()?.reason.parse().ok()
}

/// Extracts the protobuf-encoded sign-in token from a request's `authorization` header.
fn token_from_headers(headers: &HeaderMap) -> Outcome<Vec<u8>> {
    let entry = headers.get("authorization").and_then(|value| value.to_str().ok());
    let entry = entry.ok_or_else(|| {
        Failure::unauthenticated(
            "authorization: not set; sign in to get a token, and send it in this header as \"Unibus <base64 of a \
                 token>\"",
        )
    })?;
    if entry.len() > AUTHORIZATION_BYTES_MAX {
        let found = entry.len();
        return Err(Failure::unauthenticated(format!(
            "authorization: found {found} bytes in this header, but at most {AUTHORIZATION_BYTES_MAX} are allowed; \
             send only the token that you received when you signed in"
        )));
    }
    let encoded = entry.strip_prefix(AUTHORIZATION_SCHEME).and_then(|encoded| STANDARD.decode(encoded.trim()).ok());
    encoded.ok_or_else(|| {
        Failure::unauthenticated(
            "authorization: malformed header, expected \"Unibus <base64 of a token>\"; sign in to get a token, \
                 and send it in that form",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: &'static str, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(http::HeaderName::from_static(name), value.parse().expect("a value"))])
    }

    #[test]
    fn the_token_is_taken_from_the_metadata() {
        let with = |value: &str| token_from_headers(&headers("authorization", value));
        assert_eq!(with("Unibus AQID"), Ok(vec![1, 2, 3]));
        for wrong in ["Bearer AQID", "Unibus !", "", &"a".repeat(AUTHORIZATION_BYTES_MAX + 1)] {
            assert_eq!(with(wrong).expect_err("malformed").code, ErrorCode::Unauthenticated);
        }
        assert_eq!(token_from_headers(&HeaderMap::new()).expect_err("missing").code, ErrorCode::Unauthenticated);
    }

    #[test]
    fn the_caller_may_shorten_the_deadline_and_not_lengthen_it() {
        let with = |value| RpcKind::Unary.request_timeout(&headers("grpc-timeout", value));
        assert_eq!(RpcKind::Unary.request_timeout(&HeaderMap::new()), Ok(Some(CALL_DURATION_MAX)));
        assert_eq!(with("1S"), Ok(Some(Duration::from_millis(950))));
        assert_eq!(with("200m"), Ok(Some(Duration::from_millis(190))));
        assert_eq!(with("99999999H"), Ok(Some(CALL_DURATION_MAX)));
        for wrong in ["", "S", "1", "1s", "-1S", "+1S", "123456789S", "0S"] {
            assert_eq!(with(wrong).expect_err("refused").code, ErrorCode::Invalid, "{wrong:?}");
        }
        assert_eq!(
            RpcKind::Stream(ResponseKind::ServerStream).request_timeout(&headers("grpc-timeout", "1S")),
            Ok(None)
        );
    }
}
