//! Parses and writes a room's keys as one JSON object. A value that is not UTF-8 is written as `{"base64": "..."}`.
//!
//! Names and values are checked while they are parsed, so that serde_json adds the line to each error.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, Visitor};
use serde_json::{Map, Value, json};

use super::{EXPORT_SCHEMA, Values, validate_prefixed_key, validate_value_size};
use crate::base::output::with_schema;

/// Parses an object of keys, or the output of `kv export --json`.
pub fn parse(text: &str, prefix: &str) -> Result<Values, String> {
    let whole: Value = serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?;
    let is_wrapped = whole["schema"] == with_schema(EXPORT_SCHEMA, json!({}))["schema"] && whole["keys"].is_object();
    let parsed = match is_wrapped {
        true => (&whole["keys"]).deserialize_map(KeysVisitor { prefix }),
        false => serde_json::Deserializer::from_str(text).deserialize_map(KeysVisitor { prefix }),
    };
    parsed.map_err(|error| error.to_string())
}

/// Returns a JSON object with one member for each key and its value.
pub fn render(values: &Values) -> Value {
    let member = |(name, value): (&String, &Vec<u8>)| {
        let value = std::str::from_utf8(value).map_or_else(|_| json!({ "base64": BASE64.encode(value) }), Value::from);
        (name.clone(), value)
    };
    Value::Object(values.iter().map(member).collect::<Map<_, _>>())
}

struct KeysVisitor<'a> {
    prefix: &'a str,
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
        let bytes = map.next_value::<Value>()?.as_str().and_then(|text| BASE64.decode(text).ok());
        let bytes = bytes.ok_or_else(|| A::Error::custom("invalid base64"))?;
        if map.next_key::<String>()?.is_some() {
            return Err(nested());
        }
        validate_value_size(&bytes).map_err(A::Error::custom)
    }
}
