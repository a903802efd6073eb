//! JSON for the values of records, the bodies of HTTP requests and responses, and stored state,
//! with serde.

mod nulls;
mod probe;

use std::ops::{Deref, DerefMut};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_path_to_error::Segment;

use crate::http::{Request, Response};
use crate::stream::Codec;
use crate::stream::layout::Layout;
use crate::{Context, Error, Message, Output, Result};

/// Stores a value as JSON. Needs the feature `json`.
///
/// Encoding fails for a value that could not be read back, or that JSON would turn into another: a
/// float that is not finite, or `Some` of a value that is written as `null`.
///
/// ```
/// use std::collections::BTreeMap;
///
/// use logmill_module::stream::{Codec, Json};
///
/// let cart = Json(BTreeMap::from([("apples".to_owned(), 3)]));
/// assert_eq!(cart.to_bytes()?, br#"{"apples":3}"#);
/// assert_eq!(cart["apples"], 3);
/// # Ok::<(), logmill_module::Error>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Json<T>(pub T);

impl<T> Deref for Json<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Json<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: Serialize + DeserializeOwned> Codec for Json<T> {
    #[track_caller]
    fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        nulls::check(&self.0)?;
        let start = out.len();
        serde_json::to_writer(&mut *out, &self.0)?;
        // An unreadable value would fail each later record of its key.
        serde_json::from_slice::<T>(&out[start..])
            .map(drop)
            .context("the value could not be read back")
    }

    #[track_caller]
    fn decode(bytes: &[u8]) -> Result<Self> {
        Ok(Self(serde_json::from_slice(bytes)?))
    }

    fn describe(layout: &mut Layout, path: &str) {
        probe::describe::<T>(layout, path);
    }
}

impl Message {
    /// Parses the record's value as JSON. Needs the feature `json`.
    ///
    /// # Errors
    /// An [`Error::invalid_record`] if the record has no value, or the value is not the JSON of a
    /// `T`. Its text begins with the field that does not fit, as in `customer.id: is missing`.
    #[track_caller]
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        let bytes = self.value_bytes()?;
        match serde_json::from_slice(bytes) {
            Ok(value) => Ok(value),
            Err(error) => Err(Error::invalid_record(describe(&error, path_of_error::<T>(bytes)))),
        }
    }
}

/// Returns the path to the field at which `bytes` fail to parse as a `T`. Tracking the path is slow,
/// so only a value that has been rejected is parsed in this way.
#[cold]
fn path_of_error<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Vec<Segment> {
    let mut parser = serde_json::Deserializer::from_slice(bytes);
    match serde_path_to_error::deserialize::<_, T>(&mut parser) {
        Ok(_) => Vec::new(),
        Err(error) => error.path().iter().cloned().collect(),
    }
}

/// Describes why a record's value was rejected at `path`, as in `lines[2].cents: PROBLEM`.
fn describe(error: &serde_json::Error, mut path: Vec<Segment>) -> String {
    let text = error.to_string();
    if !error.is_data() {
        return format!("invalid JSON: {text}");
    }

    let position = format!(" at line {} column {}", error.line(), error.column());
    let mut problem = text.strip_suffix(position.as_str()).unwrap_or(&text);
    // Serde reports a missing field at the path of its parent.
    if let Some(name) = problem.strip_prefix("missing field `") {
        path.push(Segment::Map { key: name.trim_end_matches('`').to_owned() });
        problem = "is missing";
    }

    let mut field = String::new();
    for segment in &path {
        if !field.is_empty() && !matches!(segment, Segment::Seq { .. }) {
            field.push('.');
        }
        field.push_str(&segment.to_string());
    }
    if field.is_empty() { problem.to_owned() } else { format!("{field}: {problem}") }
}

impl Output {
    /// Sets the output's value to the JSON of `value`. Needs the feature `json`.
    ///
    /// # Errors
    /// If `value` has no JSON form, such as a map whose keys are lists.
    #[track_caller]
    pub fn json(self, value: &impl Serialize) -> Result<Self> {
        Ok(self.value(serde_json::to_vec(value)?))
    }
}

impl Request {
    /// Sets the body to the JSON of `value`, and adds the header `content-type` unless the request
    /// has one. Needs the feature `json`.
    ///
    /// # Errors
    /// If `value` has no JSON form, such as a map whose keys are lists.
    #[track_caller]
    pub fn json(self, value: &impl Serialize) -> Result<Self> {
        let request = self.body(serde_json::to_vec(value)?);
        if request.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("content-type")) {
            return Ok(request);
        }
        Ok(request.header("content-type", "application/json"))
    }
}

impl Response {
    /// Parses the response's [text](Self::text) as JSON. Needs the feature `json`.
    ///
    /// # Errors
    /// If the body is not the JSON of a `T`.
    #[track_caller]
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        let status = self.status;
        serde_json::from_str(self.text()?)
            .context(format_args!("invalid body in a response with status {status}"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fmt::Debug;
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;

    /// Whether the value is accepted. If so, it must be read back equal.
    fn is_stored<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T) -> bool {
        let value = Json(value);
        let Ok(bytes) = value.to_bytes() else { return false };
        assert_eq!(Json::decode(&bytes), Ok(value));
        true
    }

    #[test]
    fn an_invalid_record_names_the_field_and_the_problem() {
        type Order = BTreeMap<String, Vec<BTreeMap<String, Duration>>>;
        for (value, expected) in [
            ("not JSON", "invalid JSON: expected ident at line 1 column 2"),
            ("{} x", "invalid JSON: trailing characters at line 1 column 4"),
            ("7", "invalid type: integer `7`, expected a map"),
            (r#"{"lines": 7}"#, "lines: invalid type: integer `7`, expected a sequence"),
            (r#"{"lines": [{}, {"wait": {"secs": 1}}]}"#, "lines[1].wait.nanos: is missing"),
        ] {
            let error = Message::new(value).json::<Order>().unwrap_err();
            assert_eq!(error.to_string(), expected);
            assert!(error.is_invalid_record(), "{error}");
        }
    }

    #[test]
    fn invalid_state_or_an_invalid_response_is_an_ordinary_error() {
        assert!(!Json::<u32>::decode(b"x").unwrap_err().is_invalid_record());
        assert!(!Response::new(200, "x").json::<u32>().unwrap_err().is_invalid_record());
    }

    #[test]
    fn a_response_is_parsed_in_its_charset() {
        let response = Response::new(200, *b"\"\xe9\"");
        let response = response.with_header("content-type", "application/json; charset=latin1");
        assert_eq!(response.json::<&str>().unwrap(), "é");
    }

    #[test]
    fn a_value_is_read_back_equal_or_rejected() {
        let floats =
            (0..5000_u64).map(|index| f64::from_bits(index.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
        for float in floats.chain([f64::NAN, f64::INFINITY]) {
            assert_eq!(is_stored(float), float.is_finite());
            let nested = BTreeMap::from([(404, vec![(u128::MAX, Ok::<_, ()>(Some(float)))])]);
            assert_eq!(is_stored(nested), float.is_finite());
        }
        assert!(is_stored([None, Some(Some(1))]) && is_stored(Some([()])));
        assert!(!is_stored(Some(None::<u32>)) && !is_stored(Some(Value::Null)));
        assert!(!is_stored((0..200).fold(Value::Null, |inner, _| json!([inner]))));
    }
}
