//! JSON for the values of records, the bodies of HTTP requests and responses, and stored state,
//! with serde.

mod nulls;

use std::ops::{Deref, DerefMut};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::http::{Request, Response};
use crate::stream::Codec;
use crate::{Context, Message, Output, Result};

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
}

impl Message {
    /// Parses the record's value as JSON. Needs the feature `json`.
    ///
    /// # Errors
    /// If the record has no value, or the value is not the JSON of a `T`.
    #[track_caller]
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        serde_json::from_slice(self.value_bytes()?).context("invalid value")
    }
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
    /// Parses the response's body as JSON. Needs the feature `json`.
    ///
    /// # Errors
    /// If the body is not the JSON of a `T`.
    #[track_caller]
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        let status = self.status;
        serde_json::from_slice(&self.body)
            .context(format_args!("invalid body in a response with status {status}"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fmt::Debug;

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
