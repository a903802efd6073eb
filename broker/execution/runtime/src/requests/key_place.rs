//! Puts the idempotency key of an HTTP request where its host reads it, and finds one that the
//! module has put there itself. Performs no IO.

use std::collections::BTreeMap;

use bytes::Bytes;
use logmill_model::{HttpHeaderValue, HttpOutput, KeyPlace};
use serde_json::value::RawValue;

/// Returns the key that the module has set in the header which the host reads, if any. A key in the
/// body needs no such care, since the body of a pinned call cannot change.
///
/// # Errors
/// The reason why the request cannot have a key in that place.
pub(crate) fn supplied_key(
    request: &HttpOutput,
    place: &KeyPlace,
) -> Result<Option<Bytes>, String> {
    match place {
        KeyPlace::Header(name) => {
            let named = request.headers.iter().filter(|(own, _)| own.eq_ignore_ascii_case(name));
            match Vec::from_iter(named.map(|(_, value)| value))[..] {
                [] => Ok(None),
                [HttpHeaderValue::Text(key)] if !key.trim_ascii().is_empty() => {
                    Ok(Some(key.clone()))
                }
                _ => Err(format!(
                    "the header {name} must have one key as text; leave it out to have the broker set it"
                )),
            }
        }
        KeyPlace::Json(name) => {
            let no_object = || {
                format!(
                    "its host reads the idempotency key from the field {name:?}, but its body is no JSON object"
                )
            };
            match fields(&request.body).ok_or_else(no_object)?.get(name).map(|value| value.get()) {
                Some("null" | "\"\"") => Err(format!(
                    "the field {name:?} has no key; leave it out to have the broker set it"
                )),
                _ => Ok(None),
            }
        }
        KeyPlace::Own => Ok(None),
    }
}

/// Returns a JSON object with `key` in the new field `name`, and all other bytes unchanged. An object
/// that has this field stays as it is. Returns `None` if `body` is no JSON object.
pub(crate) fn with_key_field(body: &Bytes, name: &str, key: &str) -> Option<Bytes> {
    let fields = fields(body)?;
    if fields.contains_key(name) {
        return Some(body.clone());
    }
    let (open, rest) = body.split_at(memchr::memchr(b'{', body)? + 1);
    let [name, key] = [name, key].map(serde_json::Value::from);
    let field = format!("{name}:{key}{}", if fields.is_empty() { "" } else { "," });
    Some([open, field.as_bytes(), rest].concat().into())
}

fn fields(body: &[u8]) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_slice(body).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_added_to_a_json_object_whose_other_bytes_stay() {
        for (body, expected) in [
            (
                r#" { "b": 1.10, "a": {"k": 2} }"#,
                Some(r#" {"k":"key", "b": 1.10, "a": {"k": 2} }"#),
            ),
            ("{ }", Some(r#"{"k":"key" }"#)),
            (r#"{"k":"own"}"#, Some(r#"{"k":"own"}"#)),
            ("[{}]", None),
            ("a=1", None),
        ] {
            assert_eq!(
                with_key_field(&body.into(), "k", "key"),
                expected.map(Bytes::from),
                "{body}"
            );
        }
    }

    #[test]
    fn a_request_that_cannot_have_a_key_is_rejected() {
        let supplied = |place: KeyPlace, keys: &[&'static str], body: &'static str| {
            let header =
                |key: &&'static str| ("X-Key".to_owned(), HttpHeaderValue::Text((*key).into()));
            let headers = keys.iter().map(header).collect();
            supplied_key(
                &HttpOutput { headers, body: body.into(), ..HttpOutput::default() },
                &place,
            )
            .ok()
        };
        let header = || KeyPlace::Header("x-key".to_owned());
        assert_eq!(supplied(header(), &[], ""), Some(None));
        assert_eq!(supplied(header(), &["a"], ""), Some(Some("a".into())));
        assert_eq!(supplied(header(), &[" "], ""), None);
        assert_eq!(supplied(header(), &["a", "b"], ""), None);
        for (body, expected) in [("{}", Some(None)), (r#"{"k": null}"#, None), ("", None)] {
            assert_eq!(supplied(KeyPlace::Json("k".to_owned()), &[], body), expected, "{body}");
        }
    }
}
