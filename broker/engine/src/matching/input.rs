//! A record as expressions see it: `key`, `headers`, `value` and `topic`.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::sync::OnceLock;

use cel::common::types::{
    CelBool, CelBytes, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString,
};
use cel::common::value::Val;
use logmill_model::RecordRef;
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::number::Number;

/// A record to match. Each field is converted lazily, and only once.
pub(crate) struct MatchInput<'r> {
    pub(super) record: RecordRef<'r>,
    key: OnceLock<Box<dyn Val + 'r>>,
    value: OnceLock<Box<dyn Val + 'r>>,
    headers: OnceLock<Box<dyn Val + 'r>>,
}

impl<'r> MatchInput<'r> {
    pub(crate) fn new(record: RecordRef<'r>) -> Self {
        let (key, value, headers) = Default::default();
        Self { record, key, value, headers }
    }

    /// A string; bytes if it isn't UTF-8; null if there is none.
    pub(super) fn key(&self) -> &(dyn Val + 'r) {
        &**self.key.get_or_init(|| self.record.key.map_or_else(|| Box::new(CelNull) as _, text))
    }

    /// The value as JSON; null if it isn't JSON.
    pub(super) fn value(&self) -> &(dyn Val + 'r) {
        let parse = || match self.record.value.map(serde_json::from_slice) {
            Some(Ok(Json(value))) => value,
            _ => Box::new(CelNull),
        };
        &**self.value.get_or_init(parse)
    }

    /// A map; of repeated headers, the first counts.
    pub(super) fn headers(&self) -> &(dyn Val + 'r) {
        let convert = || {
            let mut headers: HashMap<CelMapKey<'r>, Box<dyn Val + 'r>> = HashMap::new();
            for (name, value) in self.record.headers() {
                let name = CelMapKey::String(CelString::from(name));
                headers.entry(name).or_insert_with(|| text(value));
            }
            Box::new(CelMap::from(headers)) as _
        };
        &**self.headers.get_or_init(convert)
    }
}

fn text<'r>(bytes: &'r [u8]) -> Box<dyn Val + 'r> {
    match str::from_utf8(bytes) {
        Ok(text) => Box::new(CelString::from(text)),
        Err(_) => Box::new(CelBytes::from(bytes)),
    }
}

/// A JSON value. Strings without escapes are borrowed.
///
/// Converted without an intermediate `serde_json::Value`, which would use several times as much
/// memory. Recursion is bounded: the parser rejects more than 128 levels.
struct Json<'r>(Box<dyn Val + 'r>);

#[derive(Deserialize)]
struct Text<'r>(#[serde(borrow)] Cow<'r, str>);

impl<'r> Deserialize<'r> for Json<'r> {
    fn deserialize<D: Deserializer<'r>>(value: D) -> Result<Self, D::Error> {
        value.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'r> Visitor<'r> for JsonVisitor {
    type Value = Json<'r>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Json<'r>, E> {
        Ok(Json(Box::new(CelNull)))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json<'r>, E> {
        Ok(Json(Box::new(CelBool::from(value))))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Json<'r>, E> {
        Ok(Json(Box::new(CelInt::from(number))))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Json<'r>, E> {
        Ok(Json(Number::from(i128::from(number)).into_value()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Json<'r>, E> {
        Ok(Json(Number::from(number).into_value()))
    }

    fn visit_borrowed_str<E>(self, text: &'r str) -> Result<Json<'r>, E> {
        Ok(Json(Box::new(CelString::from(text))))
    }

    fn visit_str<E>(self, text: &str) -> Result<Json<'r>, E> {
        Ok(Json(Box::new(CelString::from(text.to_owned()))))
    }

    fn visit_seq<A: SeqAccess<'r>>(self, mut items: A) -> Result<Json<'r>, A::Error> {
        let mut list = Vec::new();
        while let Some(Json(item)) = items.next_element()? {
            list.push(item);
        }
        Ok(Json(Box::new(CelList::from(list))))
    }

    fn visit_map<A: MapAccess<'r>>(self, mut fields: A) -> Result<Json<'r>, A::Error> {
        let mut map = HashMap::new();
        while let Some((Text(name), Json(value))) = fields.next_entry()? {
            map.insert(CelMapKey::String(CelString::from(name)), value);
        }
        Ok(Json(Box::new(CelMap::from(map))))
    }
}
