//! Parses and writes a room's keys as one JSON object. A value that is not UTF-8 is written as `{"base64": "..."}`.
//!
//! Names and values are checked while they are parsed, so that serde_json adds the line to each error. No tree of the
//! whole input is built, because it could take a hundred times the size of the input.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value, json};

use super::{EXPORT_SCHEMA, Values, check_key_count, validate_prefixed_key, validate_value_size};
use crate::base::output::with_schema;

/// Parses an object of keys, or the output of `kv export --json`.
pub fn parse(text: &str, prefix: &str) -> Result<Values, String> {
    serde_json::from_str::<IgnoredAny>(text).map_err(|error| format!("invalid JSON: {error}"))?;
    let mut input = serde_json::Deserializer::from_str(text);
    let parsed = match is_export(text) {
        true => input.deserialize_map(ExportVisitor { prefix }),
        false => input.deserialize_map(KeysVisitor { prefix }),
    };
    parsed.map_err(|error| error.to_string())
}

/// Returns whether `text` is the output of `kv export --json`.
fn is_export(text: &str) -> bool {
    #[derive(Deserialize)]
    struct AnyObject {}
    #[derive(Deserialize)]
    struct Export {
        schema: String,
        #[serde(rename = "keys")]
        _keys: AnyObject,
    }

    let expected = with_schema(EXPORT_SCHEMA, json!({}));
    serde_json::from_str::<Export>(text).is_ok_and(|export| expected["schema"] == export.schema)
}

/// Returns a JSON object with one member for each key and its value.
pub fn render(values: &Values) -> Value {
    let member = |(name, value): (&String, &Vec<u8>)| {
        let value = std::str::from_utf8(value).map_or_else(|_| json!({ "base64": BASE64.encode(value) }), Value::from);
        (name.clone(), value)
    };
    Value::Object(values.iter().map(member).collect::<Map<_, _>>())
}

/// Parses the member `keys` of the output of `kv export --json`, and skips the other members.
struct ExportVisitor<'a> {
    prefix: &'a str,
}

impl<'de> Visitor<'de> for ExportVisitor<'_> {
    type Value = Values;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Values, A::Error> {
        let mut values = Values::new();
        while let Some(name) = map.next_key::<String>()? {
            if name == "keys" {
                values = map.next_value_seed(KeysVisitor { prefix: self.prefix })?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(values)
    }
}

struct KeysVisitor<'a> {
    prefix: &'a str,
}

impl<'de> DeserializeSeed<'de> for KeysVisitor<'_> {
    type Value = Values;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Values, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for KeysVisitor<'_> {
    type Value = Values;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Values, A::Error> {
        let mut values = Values::new();
        while let Some(name) = map.next_key::<String>()? {
            let key = validate_prefixed_key(self.prefix, &name).map_err(A::Error::custom)?;
            if values.contains_key(&key) {
                return Err(A::Error::custom(format!("found the name {name:?} a second time")));
            }
            values.insert(key, map.next_value_seed(ValueVisitor)?);
            check_key_count(&values).map_err(A::Error::custom)?;
        }
        Ok(values)
    }
}

struct ValueVisitor;

impl<'de> DeserializeSeed<'de> for ValueVisitor {
    type Value = Vec<u8>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<u8>, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, an integer or a boolean")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<u8>, E> {
        validate_value_size(text.as_bytes()).map_err(E::custom)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Vec<u8>, E> {
        Ok(value.to_string().into())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Vec<u8>, E> {
        Ok(number.to_string().into())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Vec<u8>, E> {
        Ok(number.to_string().into())
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<Vec<u8>, E> {
        Err(E::custom("a fraction or a huge number could lose digits, so put quotes around the one"))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let nested = || A::Error::custom(r#"found a nested object, expected a string or {"base64": "..."}"#);
        if map.next_key::<String>()?.as_deref() != Some("base64") {
            return Err(nested());
        }
        let bytes = map.next_value::<String>().ok().and_then(|text| BASE64.decode(text).ok());
        let bytes = bytes.ok_or_else(|| A::Error::custom("invalid base64"))?;
        if map.next_key::<String>()?.is_some() {
            return Err(nested());
        }
        validate_value_size(&bytes).map_err(A::Error::custom)
    }
}
