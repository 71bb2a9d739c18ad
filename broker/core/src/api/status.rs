//! Converts a [`Failure`] to a gRPC status, in this one place.

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use unibus_proto::code::ErrorCode;

use crate::service::Failure;

/// The map type that `tonic_types` requires for error metadata. No code here depends on its iteration order.
#[allow(clippy::disallowed_types, reason = "the type of a field of ErrorInfo")]
type Metadata = std::collections::HashMap<String, String>;

/// The `domain` in the `ErrorInfo` of every error of this API.
const ERROR_DOMAIN: &str = "unibus";
/// Number of bytes that are kept at each end of a long error message. A status travels in headers, of which gRPC
/// libraries accept 8 to 16 KiB, and holds its message twice.
const MESSAGE_END_BYTES: usize = 1 << 10;

/// Converts a failure to a status with an `ErrorInfo` (reason, domain, metadata `outcome`, `retry` and facts) and,
/// where waiting helps, a `RetryInfo`.
pub fn to_status(failure: Failure) -> Status {
    let facts = failure.facts.iter().map(|(name, value)| ((*name).to_string(), value.clone()));
    let outcome = ("outcome".to_string(), failure.code.outcome().as_str().to_string());
    let retry = ("retry".to_string(), failure.code.retry().as_str().to_string());
    let metadata = facts.chain([outcome, retry]).collect::<Metadata>();
    let mut details = ErrorDetails::new();
    details.set_error_info(failure.code.as_str(), ERROR_DOMAIN, metadata);
    if let Some(wait) = failure.retry_after {
        details.set_retry_info(Some(wait));
    }
    Status::with_error_details(Code::from(failure.code.grpc() as i32), shorten(failure.message), details)
}

/// Leaves out the middle of a message that quotes a long value. Its beginning has the step, and its end the remedy.
fn shorten(message: String) -> String {
    if message.len() <= 2 * MESSAGE_END_BYTES {
        return message;
    }
    let head = &message[..message.floor_char_boundary(MESSAGE_END_BYTES)];
    let tail = &message[message.ceil_char_boundary(message.len() - MESSAGE_END_BYTES)..];
    format!("{head}[...]{tail}")
}

/// Converts an error status from tonic, which has no details, to a status with this API's error details.
pub(super) fn with_api_error_details(status: Status) -> Status {
    let message = status.message();
    let is_too_large = message.contains("length too large");
    match status.code() {
        _ if status.get_details_error_info().is_some() => status,
        Code::OutOfRange if is_too_large && message.contains("decoded") => to_status(Failure::invalid(format!(
            "request: {}; send smaller requests",
            message.trim_start_matches("Error, ")
        ))),
        Code::OutOfRange if is_too_large => {
            let message = format!("answer: {}; request less data per call", message.trim_start_matches("Error, "));
            to_status(Failure::new(ErrorCode::Internal, message))
        }
        Code::Internal => {
            to_status(Failure::invalid(format!("request: {message}; the request must match the .proto files")))
        }
        // Programs in all languages know this status as that of an unknown method.
        Code::Unimplemented => {
            let what = if message.is_empty() { "the method is not known" } else { message };
            let message = format!("{what}; call a method from the .proto files, or upgrade the node");
            let details = to_status(Failure::new(ErrorCode::VersionSkew, "")).get_error_details();
            Status::with_error_details(Code::Unimplemented, message, details)
        }
        _ => status,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use unibus_proto::reason::Reason;
    use unibus_proto::v1::Reject;

    use super::*;

    #[test]
    fn every_code_keeps_its_reason_and_outcome() {
        for &code in ErrorCode::ALL {
            let status = to_status(Failure::new(code, "why").fact("head", 7));
            assert_eq!(status.code() as i32, code.grpc() as i32);
            assert_eq!(status.message(), "why");
            let info = status.get_details_error_info().expect("an ErrorInfo");
            assert_eq!((info.reason.as_str(), info.domain.as_str()), (code.as_str(), "unibus"));
            assert_eq!(info.metadata["outcome"], code.outcome().as_str());
            assert_eq!(info.metadata["retry"], code.retry().as_str());
            assert_eq!(info.metadata["head"], "7");
            assert!(status.get_details_retry_info().is_none());
        }
    }

    #[test]
    fn a_cause_is_named_in_a_status_and_on_a_stream() {
        for reason in Reason::OF_NODES {
            let failure = Failure::from(Reject::new(ErrorCode::Forbidden, format!("step: {}", reason.phrase())));
            assert_eq!(failure.to_message().cause, reason.name());
            let info = to_status(failure).get_details_error_info().expect("an ErrorInfo");
            assert_eq!(info.metadata["cause"], reason.name());
        }
        let plain = Failure::from(Reject::new(ErrorCode::Forbidden, "why"));
        assert_eq!((plain.to_message().cause, plain.facts), (String::new(), Vec::new()));
    }

    #[test]
    fn a_message_that_quotes_a_long_value_keeps_its_step_and_its_remedy() {
        let status = to_status(Failure::invalid(format!("drain: no node {}; list the nodes", "€".repeat(1 << 20))));
        let message = status.message();
        assert!(message.starts_with("drain: no node €") && message.ends_with("€; list the nodes"));
        assert!(message.len() < 3 * MESSAGE_END_BYTES);
    }

    #[test]
    fn a_hint_becomes_a_retry_info() {
        let status = to_status(Failure::new(ErrorCode::Overloaded, "full").after(Duration::from_millis(100)));
        let retry = status.get_details_retry_info().expect("a RetryInfo");
        assert_eq!(retry.retry_delay, Some(Duration::from_millis(100)));
    }
}
