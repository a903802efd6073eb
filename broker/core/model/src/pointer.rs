//! JSON pointers (RFC 6901), which find a value in a JSON document without changing its bytes.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use bytes::Bytes;
use serde::de::{Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::Error;

/// A JSON pointer such as `/payload/repository/full_name`, stored as its unescaped reference
/// tokens.
#[derive(Debug, Clone, PartialEq, Eq, SerializeDisplay, DeserializeFromStr)]
pub struct Pointer(Vec<String>);

impl FromStr for Pointer {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.is_empty() {
            return Ok(Self(Vec::new()));
        }
        let path = text.strip_prefix('/').ok_or_else(|| Error::PointerStart(text.to_owned()))?;
        let tokens = path.split('/').map(unescaped).collect::<Option<_>>();
        tokens.map(Self).ok_or_else(|| Error::PointerEscape(text.to_owned()))
    }
}

impl fmt::Display for Pointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escaped = |token: &String| token.replace('~', "~0").replace('/', "~1");
        self.0.iter().try_for_each(|token| write!(f, "/{}", escaped(token)))
    }
}

/// Replaces the escapes `~0` and `~1` in a reference token, or returns `None` if it has any other
/// `~`.
fn unescaped(token: &str) -> Option<String> {
    let mut parts = token.split('~');
    let mut plain = parts.next()?.to_owned();
    for part in parts {
        plain.push(match part.chars().next()? {
            '0' => '~',
            '1' => '/',
            _ => return None,
        });
        plain.push_str(&part[1..]);
    }
    Some(plain)
}

impl Pointer {
    /// Returns the value at the pointer: the text of a string, and the exact source bytes of any
    /// other value. Returns `None` if the value is missing or null.
    ///
    /// # Errors
    /// If the document is not valid JSON.
    pub fn bytes(&self, document: &RawValue) -> Result<Option<Bytes>, serde_json::Error> {
        let Some(found) = self.find(document)? else { return Ok(None) };
        let source = found.get();
        if source == "null" {
            return Ok(None);
        }
        if source.starts_with('"') {
            return serde_json::from_str::<String>(source).map(|text| Some(text.into()));
        }
        Ok(Some(Bytes::copy_from_slice(source.as_bytes())))
    }

    /// Returns the byte range of the value at the pointer in the document's text, or `None` if the
    /// value is missing.
    ///
    /// # Errors
    /// If the document is not valid JSON.
    pub fn range(&self, document: &RawValue) -> Result<Option<Range<usize>>, serde_json::Error> {
        let Some(found) = self.find(document)? else { return Ok(None) };
        // The value is a slice of the document's text, so its address gives its position.
        let start = found.get().as_ptr() as usize - document.get().as_ptr() as usize;
        Ok(Some(start..start + found.get().len()))
    }

    /// Returns the source text of the value at the pointer, or `None` if the value is missing.
    fn find<'a>(&self, document: &'a RawValue) -> Result<Option<&'a RawValue>, serde_json::Error> {
        let mut current = document;
        for token in &self.0 {
            if !current.get().starts_with(['{', '[']) {
                return Ok(None);
            }
            let mut source = serde_json::Deserializer::from_str(current.get());
            let Some(child) = source.deserialize_any(Child(token))? else { return Ok(None) };
            current = child;
        }
        Ok(Some(current))
    }
}

/// Parses a reference token as an array index, which has only digits and no leading zero.
fn index(token: &str) -> Option<usize> {
    let digits = token.bytes().all(|byte| byte.is_ascii_digit());
    if digits && (token == "0" || !token.starts_with('0')) { token.parse().ok() } else { None }
}

/// A serde visitor that finds the member with this name in an object, or the element with this
/// index in an array. If a name repeats, the last member counts, as in other JSON parsers.
struct Child<'n>(&'n str);

impl<'de> Visitor<'de> for Child<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(Text(name)) = map.next_key()? {
            if name == self.0 {
                found = Some(map.next_value()?);
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let index = index(self.0);
        let mut at = 0;
        let mut found = None;
        while let Some(item) = items.next_element()? {
            if index == Some(at) {
                found = Some(item);
            }
            at += 1;
        }
        Ok(found)
    }
}

/// The name of an object's member, which is borrowed from the document if it has no escapes.
#[derive(serde::Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

#[cfg(test)]
mod tests {
    use super::*;

    fn found(pointer: &str, document: &str) -> Option<String> {
        let document: &RawValue = serde_json::from_str(document).unwrap();
        let bytes = pointer.parse::<Pointer>().unwrap().bytes(document).unwrap();
        bytes.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[test]
    fn a_string_returns_its_text_and_other_values_their_source() {
        for (pointer, document, expected) in [
            ("/a", r#"{"a":"x\u00e9\n"}"#, Some("xé\n")),
            ("/a", r#"{"a":""}"#, Some("")),
            ("/a", r#"{"a": 1.50e+2 }"#, Some("1.50e+2")),
            ("/a", r#"{"a":{ "z" : 1,"b":"\u0041" }}"#, Some(r#"{ "z" : 1,"b":"\u0041" }"#)),
            ("/a", r#"{"a":[1, 2]}"#, Some("[1, 2]")),
            ("/a", r#"{"a":false}"#, Some("false")),
            ("/a", r#"{"a":null}"#, None),
            ("/b", r#"{"a":1}"#, None),
            ("/a/b/c", r#"{"a":{"b":{"c":7}}}"#, Some("7")),
            ("/a/b", r#"{"a":"b"}"#, None),
            ("/a/1", r#"{"a":[1,"two"]}"#, Some("two")),
            ("/a/2", r#"{"a":[1,2]}"#, None),
            ("/a/01", r#"{"a":[1,2]}"#, None),
            ("/a/-", r#"{"a":[1,2]}"#, None),
            ("/1", r#"{"1":"as a name"}"#, Some("as a name")),
            ("", r#" {"a":1} "#, Some(r#"{"a":1}"#)),
            ("", r#""text""#, Some("text")),
            ("/", r#"{"":"empty name"}"#, Some("empty name")),
            ("/a~1b/m~0n", r#"{"a/b":{"m~n":"escaped"}}"#, Some("escaped")),
            ("/x~01", r#"{"x~1":"in this order"}"#, Some("in this order")),
            ("/\u{e9}", "{\"\\u00e9\":\"escaped name\"}", Some("escaped name")),
            ("/a", r#"{"a":1,"a":2}"#, Some("2")),
        ] {
            assert_eq!(found(pointer, document).as_deref(), expected, "{pointer} in {document}");
        }
    }

    #[test]
    fn a_range_covers_the_exact_bytes() {
        let text = r#"{"a": {"b" : [1, "two" ] }}"#;
        let document: &RawValue = serde_json::from_str(text).unwrap();
        let place = |pointer: &str| pointer.parse::<Pointer>().unwrap().range(document).unwrap();
        assert_eq!(place("/a/b/1").map(|place| &text[place]), Some("\"two\""));
        assert_eq!(place("/a/c"), None);
    }

    #[test]
    fn a_number_keeps_digits_that_a_float_would_lose() {
        let number = "123456789012345678901234567890.000";
        assert_eq!(found("/n", &format!("{{\"n\":{number}}}")).as_deref(), Some(number));
    }

    #[test]
    fn a_pointer_round_trips_through_text() {
        for text in ["", "/", "/a/0/b", "/a~1b/m~0n", "/~01"] {
            assert_eq!(text.parse::<Pointer>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn a_pointer_begins_with_a_slash_and_has_known_escapes() {
        for bad in ["a", "a/b", "#/a", "/~2", "/a~"] {
            assert!(bad.parse::<Pointer>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_string_with_a_lone_surrogate_is_an_error() {
        let document: &RawValue = serde_json::from_str(r#"{"a":"\ud800"}"#).unwrap();
        assert!("/a".parse::<Pointer>().unwrap().bytes(document).is_err());
    }
}
