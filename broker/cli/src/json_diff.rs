//! Lists the fields in which two JSON documents differ.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use serde_json::Value;
use serde_json::value::RawValue;

/// The maximum number of changed fields that are listed for one JSON value.
const FIELDS_MAX: usize = 20;
/// 2^53, from which on a double stands for several integers.
const EXACT_END: f64 = 9_007_199_254_740_992.0;

/// A JSON value without its layout. Unlike a [`Value`], it keeps all digits of a number, so a program
/// that has rounded an amount or a long ID is seen to have changed it.
#[derive(PartialEq)]
enum Json {
    Object(BTreeMap<String, Self>),
    Array(Vec<Self>),
    /// The JSON text of any other value: a number as it was written, a string with standard escapes.
    Scalar(String),
}

impl Json {
    fn parse(bytes: &[u8]) -> Option<Self> {
        // Parsing a `Value` rejects nesting that would overflow the stack of `from_raw`.
        serde_json::from_slice::<Value>(bytes).ok()?;
        Self::from_raw(serde_json::from_slice(bytes).ok()?)
    }

    fn from_raw(raw: &RawValue) -> Option<Self> {
        let text = raw.get();
        Some(match text.as_bytes().first()? {
            b'{' => {
                let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
                let fields =
                    fields.into_iter().map(|(name, raw)| Some((name, Self::from_raw(raw)?)));
                Self::Object(fields.collect::<Option<_>>()?)
            }
            b'[' => {
                let items: Vec<&RawValue> = serde_json::from_str(text).ok()?;
                Self::Array(items.into_iter().map(Self::from_raw).collect::<Option<_>>()?)
            }
            b'"' => Self::Scalar(serde_json::from_str::<Value>(text).ok()?.to_string()),
            _ => Self::Scalar(text.to_owned()),
        })
    }

    /// Returns the text of each scalar at any depth, without the quotes of a string.
    fn scalars(&self) -> BTreeSet<&str> {
        let mut scalars = BTreeSet::new();
        let mut pending = vec![self];
        while let Some(json) = pending.pop() {
            match json {
                Self::Object(fields) => pending.extend(fields.values()),
                Self::Array(items) => pending.extend(items),
                Self::Scalar(text) => _ = scalars.insert(text.trim_matches('"')),
            }
        }
        scalars
    }
}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Object(fields) => {
                let fields =
                    fields.iter().map(|(name, json)| format!("{}:{json}", Value::from(&**name)));
                write!(f, "{{{}}}", Vec::from_iter(fields).join(","))
            }
            Self::Array(items) => {
                write!(f, "[{}]", Vec::from_iter(items.iter().map(Self::to_string)).join(","))
            }
            Self::Scalar(text) => f.write_str(text),
        }
    }
}

/// Whether both values are JSON, and differ at most in whitespace, escapes and the order of fields.
pub(crate) fn is_same_json(old: &[u8], new: &[u8]) -> bool {
    Json::parse(old).is_some_and(|old| Some(old) == Json::parse(new))
}

/// Finds an integer of `old` that `new` has only as a double would print it, in any field. Returns
/// both texts.
pub(crate) fn rounded_integer(old: &[u8], new: &[u8]) -> Option<(String, String)> {
    let (old, new) = (Json::parse(old)?, Json::parse(new)?);
    let (old, new) = (old.scalars(), new.scalars());
    let is_integer = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    let large = |text: &str| text.parse::<f64>().ok().filter(|double| double.abs() >= EXACT_END);

    let mut doubles = HashMap::new();
    for &text in &new {
        let Some(double) = large(text) else { continue };
        // Any other integer is the result of exact arithmetic.
        if !is_integer(text) || text == double.to_string() || text == format!("{double:.0}") {
            doubles.insert(double.to_bits(), text);
        }
    }
    let mut lost = old.difference(&new).filter(|text| is_integer(text));
    lost.find_map(|&text| {
        Some((text.to_owned(), (*doubles.get(&large(text)?.to_bits())?).to_owned()))
    })
}

/// Returns one line for each field that differs between two JSON objects or two JSON arrays.
/// Returns `None` for other values, and if no field differs.
pub(crate) fn changed_fields(old: &[u8], new: &[u8]) -> Option<Vec<String>> {
    let (old, new) = (Json::parse(old)?, Json::parse(new)?);
    let have_fields = matches!(
        (&old, &new),
        (Json::Object(_), Json::Object(_)) | (Json::Array(_), Json::Array(_))
    );
    if !have_fields || old == new {
        return None;
    }

    let mut parts = Vec::new();
    compare("", &old, &new, &mut parts);
    if parts.len() > FIELDS_MAX {
        let more = parts.len() - FIELDS_MAX;
        parts.truncate(FIELDS_MAX);
        parts.push(format!("and {more} more"));
    }
    Some(parts)
}

/// Compares two JSON values recursively, and adds a line to `parts` for each difference. `path` is
/// their location in the document, such as `/items/0`.
fn compare(path: &str, old: &Json, new: &Json, parts: &mut Vec<String>) {
    match (old, new) {
        (Json::Object(old), Json::Object(new)) => {
            for (name, value) in old {
                let path = format!("{path}/{name}");
                match new.get(name) {
                    Some(after) => compare(&path, value, after, parts),
                    None => parts.push(format!("- {path}: {value}")),
                }
            }
            let added = new.iter().filter(|(name, _)| !old.contains_key(*name));
            parts.extend(added.map(|(name, value)| format!("+ {path}/{name}: {value}")));
        }
        (Json::Array(old), Json::Array(new)) => {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                compare(&format!("{path}/{index}"), old, new, parts);
            }
            for (index, value) in old.iter().enumerate().skip(new.len()) {
                parts.push(format!("- {path}/{index}: {value}"));
            }
            for (index, value) in new.iter().enumerate().skip(old.len()) {
                parts.push(format!("+ {path}/{index}: {value}"));
            }
        }
        (old, new) if old == new => {}
        (old, new) => parts.push(format!("{path}: {old} → {new}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rounded_number_is_a_change_but_an_escape_is_not() {
        let old = br#"{"id": 123456789012345678901, "name": "\u00e9"}"#;
        let new = r#"{"id":123456789012345680000,"name":"é","tags":[{"a": 1.50}]}"#;
        assert_eq!(
            changed_fields(old, new.as_bytes()).unwrap(),
            ["/id: 123456789012345678901 → 123456789012345680000", r#"+ /tags: [{"a":1.50}]"#]
        );
    }
}
