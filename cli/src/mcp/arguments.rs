//! The arguments of the tools. Their schemas are derived from these types, and the comments on the fields are the
//! descriptions that a model reads.

use rmcp::handler::server::common::schema_for_input;
use rmcp::model::JsonObject;
use rmcp::schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::letter::truncate_argument;
use super::value_count::{VALUES_MAX, ValueCount};
use crate::base::exit::{Failure, Result};

/// Maximum time that a tool call may wait for a message or a lock, in seconds.
pub const WAIT_SECONDS_MAX: u64 = 600;
/// Maximum number of messages, rooms or entries in the result of a tool call.
pub const LIMIT_MAX: u32 = 100;

/// Arguments of `send`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct SendArguments {
    /// Name of an agent (scout), or subject of a room (ops.alerts)
    pub to: String,
    /// The message
    pub text: String,
    /// Name of the conversation; omit it to start a new one
    pub thread: Option<String>,
    /// Ids of files that were sent with the `files` tool
    pub files: Option<Vec<String>>,
    /// Idempotency key: of the messages that are sent with the same key within the room's id window (by default a day), only
    /// the first is stored.
    /// Another text with that key fails, and is not sent
    pub key: Option<String>,
}

/// Arguments of `ask`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct AskArguments {
    /// Name of an agent (scout), or subject of a room (ops.alerts)
    pub to: String,
    /// The question
    pub text: String,
    /// Name of the conversation; omit it to start a new one
    pub thread: Option<String>,
    /// Ids of files that were sent with the `files` tool
    pub files: Option<Vec<String>>,
    /// Seconds to wait; default 45
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    pub wait_seconds: Option<u64>,
}

/// Arguments of `inbox`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct InboxArguments {
    /// Seconds to wait if there is no message; default 0
    #[schemars(range(max = WAIT_SECONDS_MAX))]
    pub wait_seconds: Option<u64>,
    /// Maximum number of messages; default 20
    #[schemars(range(max = LIMIT_MAX))]
    pub limit: Option<u32>,
}

/// Arguments of `done`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct DoneArguments {
    /// The message's id, as `inbox` shows it
    pub id: String,
    /// The message's position, as `inbox` shows it. Always give it: a later message may get the same id
    pub position: Option<String>,
    /// The answer to its sender
    pub reply: Option<String>,
    /// Ids of files for its sender, which were sent with the `files` tool
    pub files: Option<Vec<String>>,
    /// done (default); failed: nobody should try again; later: it is delivered again
    #[serde(default)]
    pub outcome: Outcome,
}

/// The result of a task.
#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(crate = "rmcp::schemars", inline)]
pub enum Outcome {
    #[default]
    Done,
    Failed,
    Later,
}

/// Arguments of `history`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct HistoryArguments {
    /// Subject of the room; not needed with `id`
    pub room: Option<String>,
    /// Begin with this message
    pub id: Option<String>,
    /// With `id`: show its text from this character on
    #[schemars(range(max = u32::MAX))]
    pub offset: Option<u32>,
    /// Maximum number of messages; default 20
    #[schemars(range(max = LIMIT_MAX))]
    pub limit: Option<u32>,
}

/// Arguments of `files`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct FilesArguments {
    /// Name of a file in your directory
    pub send: Option<String>,
    /// With `send`: subject of the room that gets it
    pub room: Option<String>,
    /// Id of a file, as messages show it
    pub fetch: Option<String>,
    /// With `fetch`: the name to give it
    pub name: Option<String>,
}

/// Arguments of `rooms`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(crate = "rmcp::schemars")]
pub struct RoomsArguments {
    /// Subject filter such as ops.>: * matches one word, a final > the rest
    pub filter: Option<String>,
}

/// Returns the JSON schema of a tool's arguments. Each argument gets a single type and no format, because several MCP
/// hosts reject lists of types and formats such as `uint64`.
pub fn build_input_schema<T: JsonSchema + 'static>() -> JsonObject {
    let mut schema = JsonObject::clone(&schema_for_input::<T>().expect("arguments are an object"));
    let properties = schema.get_mut("properties").and_then(Value::as_object_mut);
    for property in properties.into_iter().flat_map(JsonObject::values_mut).filter_map(Value::as_object_mut) {
        property.remove("format");
        if let Some(first) = property.get("type").and_then(|types| types.get(0)).cloned() {
            property.insert("type".into(), first);
        }
    }
    schema
}

/// Validates and deserialises the arguments of a tool call. An error names the argument, so that the model can correct
/// it.
pub fn parse_arguments<T: DeserializeOwned + JsonSchema + 'static>(tool: &str, mut given: JsonObject) -> Result<T> {
    let schema = Value::Object(build_input_schema::<T>());
    given.retain(|_, value| !value.is_null());
    for (name, value) in &mut given {
        let Some(property) = schema["properties"].get(name) else {
            return Err(Failure::usage(format!("{tool}: it takes no {:?}", truncate_argument(name)))
                .remedy("call it again with the arguments that its description names"));
        };
        *value = coerce_to_schema(value, property).map_err(|expected| {
            Failure::usage(format!("{name}: found {}, expected {expected}", truncate_argument(&value.to_string())))
                .remedy("call the tool again with a corrected argument")
        })?;
    }

    let mut required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if let Some(name) = required.find(|name| !given.contains_key(*name)) {
        return Err(Failure::usage(format!("{name}: it is missing")).remedy("call the tool again with this argument"));
    }
    serde_json::from_value(Value::Object(given)).map_err(|error| Failure::usage(format!("{tool}: {error}")))
}

/// Coerces `value` to the type that its schema `property` declares. The error describes the expected value. Some MCP
/// hosts send every value as a string, or integers with a decimal point, and a model cannot correct that.
fn coerce_to_schema(value: &Value, property: &Value) -> std::result::Result<Value, String> {
    let unquoted = || {
        let is_small = |text: &&str| matches!(serde_json::from_str(text), Ok(ValueCount(..=VALUES_MAX)));
        let parsed = value.as_str().filter(is_small).and_then(|text| serde_json::from_str(text).ok());
        parsed.unwrap_or_else(|| value.clone())
    };
    match (property["type"].as_str(), property["enum"].as_array()) {
        (Some("integer"), _) => {
            let max = property["maximum"].as_f64().unwrap_or_default();
            let number = unquoted().as_f64().filter(|number| number.fract() == 0.0 && (0.0..=max).contains(number));
            number.map(|number| Value::from(number as u64)).ok_or_else(|| format!("0 to {max}"))
        }
        (Some("array"), _) => {
            let is_list = |list: &Value| list.as_array().is_some_and(|items| items.iter().all(Value::is_string));
            Some(unquoted()).filter(is_list).ok_or_else(|| "a list of ids".to_owned())
        }
        (Some("boolean"), _) => Some(unquoted()).filter(Value::is_boolean).ok_or_else(|| "true or false".to_owned()),
        (_, Some(choices)) if !choices.contains(value) => Err(format!("one of {}", property["enum"])),
        _ if value.is_string() => Ok(value.clone()),
        _ => Err("a string".into()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read_json<T: DeserializeOwned + JsonSchema + 'static>(given: &Value) -> Result<T> {
        parse_arguments("tool", given.as_object().unwrap().clone())
    }

    #[test]
    fn numbers_and_lists_are_read_as_hosts_send_them() {
        for limit in [json!(5), json!("5"), json!(5.0), json!(" 5.0")] {
            let read: InboxArguments = read_json(&json!({ "limit": limit, "wait_seconds": null })).unwrap();
            assert_eq!((read.limit, read.wait_seconds), (Some(5), None));
        }
        let read: DoneArguments = read_json(&json!({ "id": "7", "files": "[\"a.b/1\"]" })).unwrap();
        assert_eq!((read.id, read.files), ("7".into(), Some(vec!["a.b/1".into()])));
    }

    #[test]
    fn a_wrong_argument_is_named() {
        for limit in [json!(101), json!(-1), json!(1.5), json!("five"), json!(true)] {
            let message = read_json::<InboxArguments>(&json!({ "limit": limit })).err().unwrap().message;
            assert_eq!(message, format!("limit: found {limit}, expected 0 to 100"));
        }
        let message = |given| read_json::<DoneArguments>(&given).err().unwrap().message;
        assert_eq!(message(json!({ "id": 7 })), "id: found 7, expected a string");
        assert_eq!(message(json!({ "id": "a", "files": [1] })), "files: found [1], expected a list of ids");
        assert_eq!(
            message(json!({ "id": "a", "outcome": "ok" })),
            r#"outcome: found "ok", expected one of ["done","failed","later"]"#
        );
    }
}
