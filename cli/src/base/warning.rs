//! The forms in which a [`Warning`] reaches a program, and the refusal that `--strict` makes of it.

use serde_json::{Value, json};
use unibus_host::warning::Topic;
pub use unibus_host::warning::{Warning, WarningCode};

use crate::base::exit::{Failure, Result};

/// Fails if `is_strict` is set and one of `warnings` is about the input. Call it before anything changes.
pub fn refuse_if_strict(is_strict: bool, warnings: &[Warning]) -> Result<()> {
    let Some(warning) = warnings.iter().find(|warning| is_strict && warning.code.topic() == Topic::Input) else {
        return Ok(());
    };
    let message = format!("nothing was changed, because --strict refuses this warning: {}", warning.message);
    let refusal = Failure { code: warning.code.as_str().into(), ..Failure::usage(message) };
    Err(refusal.remedy("correct the input; if it is meant as it is, run without --strict and with UNIBUS_STRICT=0"))
}

/// Returns whether `failure` is a warning that [`refuse_if_strict`] has refused.
pub fn is_refusal(failure: &Failure) -> bool {
    WarningCode::ALL.iter().any(|code| code.as_str() == failure.code)
}

/// Adds the fields `warning`, with the code, and `message` to the JSON object `details`.
pub fn describe(warning: &Warning, mut details: Value) -> Value {
    details["warning"] = warning.code.as_str().into();
    details["message"] = warning.message.as_str().into();
    details
}

/// Appends the messages of `warnings` to the array `field` of a JSON answer, and their codes to the array
/// `warning_codes`. Missing arrays are created.
pub fn attach(answer: &mut Value, field: &str, warnings: &[Warning]) {
    let mut append = |field: &str, added: Vec<&str>| {
        let mut items = answer[field].as_array().cloned().unwrap_or_default();
        items.extend(added.into_iter().map(|text| json!(text)));
        answer[field] = items.into();
    };
    append(field, warnings.iter().map(|warning| warning.message.as_str()).collect());
    append("warning_codes", warnings.iter().map(|warning| warning.code.as_str()).collect());
}
