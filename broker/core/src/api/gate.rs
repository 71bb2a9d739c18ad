//! The gate that every request passes before its message is read: it checks the caller, the deadline and the
//! connection. New RPCs are covered automatically.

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
use super::progress::{Activity, Beat, Shape, report};
use super::status::explained;
use super::{LocalCaller, to_status};
use crate::service::{Caller, Failure, Outcome, Service};
use crate::spans;

/// Largest `authorization` entry in bytes: a token of 4 KiB in base64.
const AUTHORIZATION_BYTES_MAX: usize = 6 << 10;
/// The scheme before the token.
const SCHEME: &str = "Unibus ";
/// Time without a byte of an incomplete request after which a unary call fails: several retransmissions on a bad line.
/// The steps of a call that was received have limits of their own.
const UPLOAD_SILENCE: Duration = Duration::from_secs(15);
/// Deadline of calls before the sign-in, which get less time.
const SIGN_IN_PATIENCE: Duration = Duration::from_secs(10);

/// Classes of RPCs with different rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rpc {
    /// Needs no token.
    SignIn,
    /// Has no deadline: it lives as long as the caller wants.
    Stream(Shape),
    Unary,
}

impl Rpc {
    fn of(path: &str) -> Self {
        match path {
            "/unibus.v1.AuthService/Challenge"
            | "/unibus.v1.AuthService/SignIn"
            | "/unibus.v1.InvitationService/AcceptInvitation"
            | "/unibus.v1.EnrollmentService/Enroll" => Self::SignIn,
            "/unibus.v1.MessageService/PublishStream" => Self::Stream(Shape::Answers),
            "/unibus.v1.MessageService/Subscribe" | "/unibus.v1.BackupService/CreateBackup" => {
                Self::Stream(Shape::Feed)
            }
            _ => Self::Unary,
        }
    }

    fn patience(self) -> Option<Duration> {
        match self {
            Self::SignIn => Some(SIGN_IN_PATIENCE),
            Self::Stream(_) => None,
            Self::Unary => Some(CALL_DURATION_MAX),
        }
    }

    /// The deadline of a request: the caller may shorten the server's, but not extend it.
    fn deadline(self, headers: &HeaderMap) -> Outcome<Option<Duration>> {
        let Some(patience) = self.patience() else { return Ok(None) };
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

/// Lets a request through, with its [`Caller`] in the extensions, or answers it.
pub(super) async fn pass<E: Env>(State(service): State<Service<E>>, request: Request<Body>, next: Next) -> Response {
    let rpc = Rpc::of(request.uri().path());
    let wants_progress = request.headers().contains_key(HEADER);
    let activity = Activity::default();
    let mut request = request.map(|body| activity.observe(body));
    request.extensions_mut().insert(activity.clone());
    let connection = request.extensions().get::<Connection>().filter(|_| rpc == Rpc::Stream(Shape::Feed));
    let beat = connection.map(|connection| Beat::of_age(connection.note_feed(service.shards().since_boot())));

    let response = Box::pin(respond(service, rpc, activity.clone(), request, next));
    match rpc {
        _ if !wants_progress => response.await,
        Rpc::Stream(shape) => report::<E>(shape, beat, activity, response).await,
        Rpc::SignIn | Rpc::Unary => report::<E>(Shape::Unary, None, activity, response).await,
    }
}

async fn respond<E: Env>(
    service: Service<E>,
    rpc: Rpc,
    activity: Activity,
    request: Request<Body>,
    next: Next,
) -> Response {
    let response = match rpc.deadline(request.headers()) {
        Ok(Some(deadline)) => tokio::select! {
            biased;
            answered = answer(&service, rpc, request, next) => answered,
            failure = time_out::<E>(deadline, &activity) => Err(failure),
        },
        Ok(None) => answer(&service, rpc, request, next).await,
        Err(failure) => Err(failure),
    };
    let response = response.unwrap_or_else(|failure| to_status(failure).into_http());
    let response = with_details(response);
    if let Some(code) = response.extensions().get().and_then(code_of) {
        service.counters().rejected(code);
    }
    response
}

async fn answer<E: Env>(service: &Service<E>, rpc: Rpc, mut request: Request<Body>, next: Next) -> Outcome<Response> {
    let connection = request.extensions().get::<Connection>().cloned();
    if rpc == Rpc::SignIn {
        let _permit = begin_sign_in(connection)?;
        return Ok(next.run(request).await);
    }
    let is_local = request.extensions().get::<LocalCaller>().is_some();
    let caller = match is_local {
        true => Caller::Local,
        false => {
            let token = token(request.headers())?;
            signed_in(service, &token, connection.clone()).await?
        }
    };
    request.extensions_mut().insert(caller);
    match (rpc, connection) {
        (Rpc::Stream(_), None) => Ok(next.run(request).await),
        (_, None) => Ok(traced(request, next).await),
        (Rpc::Stream(_), Some(connection)) => {
            let permit = connection.begin_stream()?;
            Ok(next.run(request).await.map(|answers| holding(permit, answers)))
        }
        (_, Some(connection)) => {
            let permit = connection.begin_reading().await;
            Ok(traced(request.map(|message| holding(permit, message)), next).await)
        }
    }
}

/// Answers a call within the trace that its metadata names.
async fn traced(request: Request<Body>, next: Next) -> Response {
    let traceparent = request.headers().get("traceparent").and_then(|value| value.to_str().ok());
    let Some(traceparent) = traceparent else { return next.run(request).await };
    let call = tracing::debug_span!(
        target: spans::TARGET, "call", traceparent, otel.name = request.uri().path(), otel.kind = "server",
        otel.status_code = Empty, error.type = Empty
    );
    let response = next.run(request).instrument(call.clone()).await;
    if let Some(code) = response.extensions().get().and_then(code_of) {
        spans::fail(&call, code.as_str());
    }
    response
}

/// Adds the details of this API's errors to a refusal of the gRPC library, which may be in the headers alone.
fn with_details(response: Response) -> Response {
    let status = response.extensions().get::<Status>().cloned();
    match status.or_else(|| Status::from_header_map(response.headers())) {
        Some(status) if status.get_details_error_info().is_none() => explained(status).into_http(),
        _ => response,
    }
}

/// Limits the open requests of a connection that need no sign-in: health and reflection.
pub(super) async fn pass_public(request: Request<Body>, next: Next) -> Response {
    let connection = request.extensions().get::<Connection>().filter(|_| request.uri().path().starts_with("/grpc."));
    match connection.map(Connection::begin_public) {
        None => next.run(request).await,
        Some(Ok(permit)) => next.run(request).await.map(|answers| holding(permit, answers)),
        Some(Err(failure)) => to_status(failure).into_http(),
    }
}

/// A body that keeps a value until it ends.
struct Holding<T> {
    held: Option<T>,
    body: Body,
}

fn holding<T: Send + Unpin + 'static>(held: T, body: Body) -> Body {
    Body::new(Holding { held: Some(held), body })
}

impl<T: Unpin> http_body::Body for Holding<T> {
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

/// In-process requests have no connection.
fn begin_sign_in(connection: Option<Connection>) -> Outcome<Option<SignInPermit>> {
    connection.map(|connection| connection.begin_sign_in()).transpose()
}

async fn signed_in<E: Env>(service: &Service<E>, token: &[u8], connection: Option<Connection>) -> Outcome<Caller> {
    let caller = service.authenticate(token).await?;
    if let (Some(connection), Caller::User { handle, .. }) = (connection, &caller) {
        connection.used_by(handle)?;
    }
    Ok(caller)
}

/// Resolves at the deadline of a call, or when its request has stopped arriving.
async fn time_out<E: Env>(deadline: Duration, activity: &Activity) -> Failure {
    let mut remaining = deadline;
    let mut seen = 0;
    while remaining > UPLOAD_SILENCE {
        sleep::<E>(UPLOAD_SILENCE).await;
        remaining -= UPLOAD_SILENCE;
        if !activity.is_progressing(&mut seen) {
            let message =
                format!("the request is incomplete, and no byte arrived for {UPLOAD_SILENCE:?}; send it again");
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

fn code_of(status: &Status) -> Option<ErrorCode> {
    status.get_details_error_info()?.reason.parse().ok()
}

/// The encoded token of a request.
fn token(headers: &HeaderMap) -> Outcome<Vec<u8>> {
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
    let encoded = entry.strip_prefix(SCHEME).and_then(|encoded| STANDARD.decode(encoded.trim()).ok());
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
        let with = |value: &str| token(&headers("authorization", value));
        assert_eq!(with("Unibus AQID"), Ok(vec![1, 2, 3]));
        for wrong in ["Bearer AQID", "Unibus !", "", &"a".repeat(AUTHORIZATION_BYTES_MAX + 1)] {
            assert_eq!(with(wrong).expect_err("malformed").code, ErrorCode::Unauthenticated);
        }
        assert_eq!(token(&HeaderMap::new()).expect_err("missing").code, ErrorCode::Unauthenticated);
    }

    #[test]
    fn the_caller_may_shorten_the_deadline_and_not_lengthen_it() {
        let with = |value| Rpc::Unary.deadline(&headers("grpc-timeout", value));
        assert_eq!(Rpc::Unary.deadline(&HeaderMap::new()), Ok(Some(CALL_DURATION_MAX)));
        assert_eq!(with("1S"), Ok(Some(Duration::from_millis(950))));
        assert_eq!(with("200m"), Ok(Some(Duration::from_millis(190))));
        assert_eq!(with("99999999H"), Ok(Some(CALL_DURATION_MAX)));
        for wrong in ["", "S", "1", "1s", "-1S", "+1S", "123456789S", "0S"] {
            assert_eq!(with(wrong).expect_err("refused").code, ErrorCode::Invalid, "{wrong:?}");
        }
        assert_eq!(Rpc::Stream(Shape::Feed).deadline(&headers("grpc-timeout", "1S")), Ok(None));
    }
}
