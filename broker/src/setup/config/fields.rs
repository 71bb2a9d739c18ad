//! Lists the keys of a configuration file from the type that holds it, so that a new field is a known key.

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};

/// Returns the keys of the file that `T` holds, in the order of its fields, such as "log" or "cluster.node[].id". The
/// names are never freed, so call it once for each type.
pub(crate) fn keys_of<T: DeserializeOwned>() -> Vec<&'static str> {
    let keys = Keys::default();
    T::deserialize(Probe { key: String::new(), keys: &keys }).expect("a type that accepts the values of the probe");
    keys.take()
}

type Keys = std::cell::RefCell<Vec<&'static str>>;

/// Poses as a file in which every key is set and every list has one item, and records the keys that are read.
struct Probe<'a> {
    key: String,
    keys: &'a Keys,
}

impl Probe<'_> {
    fn record(self) {
        // A list of plain values is one key.
        self.keys.borrow_mut().push(self.key.trim_end_matches("[]").to_owned().leak());
    }
}

impl IntoDeserializer<'_> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let dot = if self.key.is_empty() { "" } else { "." };
        let probe = |field: &str| Probe { key: format!("{}{dot}{field}", self.key), keys: self.keys };
        visitor.visit_map(MapDeserializer::new(fields.iter().map(|field| (*field, probe(field)))))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let item = Probe { key: self.key + "[]", keys: self.keys };
        visitor.visit_seq(SeqDeserializer::new(std::iter::once(item)))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record();
        visitor.visit_bool(false)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record();
        visitor.visit_str("")
    }

    /// All other values are numbers, and some must not be 0.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record();
        visitor.visit_u64(1)
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct
        map enum identifier ignored_any
    }
}
