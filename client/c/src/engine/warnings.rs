//! The warnings of workers, services and fetches, which go to the host program's log.

use serde_json::{Value, json};
use unibus_client::proto::warning::{Warning, WarningCode};
use unibus_client::{Error, Notice};

use super::reply::{Frame, Replies, describe_error};

/// Queues `error` as a warning for the host program's log.
pub fn queue_warning(replies: &Replies, code: WarningCode, error: &Error) {
    replies.push_item(Frame::of(&json!({ "warning": describe_warning(code.with(&error.message), error) })));
}

/// Queues a worker's notice as a warning for the host program's log.
pub fn queue_notice_warning(replies: &Replies, notice: Notice) {
    replies.push_item(Frame::of(&json!({ "warning": describe_notice(notice) })));
}

/// Describes a worker's notice as JSON, in the format of an error.
pub fn describe_notice(notice: Notice) -> Value {
    let warning = notice.warning();
    describe_warning(warning, &notice.into())
}

/// Describes `error` as JSON with the message of `warning`, and with its code in the field `warning`.
fn describe_warning(warning: Warning, error: &Error) -> Value {
    let mut described = describe_error(error);
    described["warning"] = warning.code.as_str().into();
    described["message"] = warning.message.into();
    described
}
