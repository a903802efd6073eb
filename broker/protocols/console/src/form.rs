//! Parses the text fields of HTML forms and URL queries. An invalid field yields an error with the
//! status 400. Also gives each rendered form an ID, by which the server recognizes a double click.

use std::fmt::Display;
use std::hash::{BuildHasher as _, RandomState};
use std::str::FromStr;

use bytes::Bytes;
use bytesize::ByteSize;
use logmill_model::{Error, StartPosition, parse_key};

use crate::ErrorResponse;

/// The name of the field that has the ID of a rendered form.
pub(crate) const ONCE: &str = "once";
/// The HTML of that field, up to the ID. Escaped text cannot contain it.
const ONCE_HTML: &str = r#"<input type="hidden" name="once" value=""#;

/// Returns a hidden field with a new ID. The server performs a form with this field only once.
pub(crate) fn once() -> String {
    // Each `RandomState` has other keys.
    format!("{ONCE_HTML}{:016x}\">", RandomState::new().hash_one(ONCE))
}

/// Whether the body of a submitted form has the ID that its page has given it.
pub fn has_form_id(body: &[u8]) -> bool {
    form_urlencoded::parse(body).any(|(name, _)| name == ONCE)
}

/// Whether two renderings of a page differ at most in the IDs of their forms.
pub fn is_same_page(a: &str, b: &str) -> bool {
    fn without_ids(page: &str) -> impl Iterator<Item = &str> {
        page.split(ONCE_HTML).map(|part| part.trim_start_matches(|c: char| c.is_ascii_hexdigit()))
    }
    without_ids(a).eq(without_ids(b))
}

/// Returns the trimmed text of a field, or `None` if it is blank.
pub(crate) fn filled(text: &str) -> Option<&str> {
    let text = text.trim();
    if text.is_empty() { None } else { Some(text) }
}

/// Parses an optional field, and returns `None` if it is blank. `name` names the field in an error
/// message.
pub(crate) fn parse<T: FromStr<Err: Display>>(
    name: &str,
    text: &str,
) -> Result<Option<T>, ErrorResponse> {
    let Some(text) = filled(text) else { return Ok(None) };
    match text.parse() {
        Ok(value) => Ok(Some(value)),
        Err(error) => Err(ErrorResponse::bad(format!("invalid {name} {text:?}: {error}"))),
    }
}

/// Parses an optional record key, and returns `None` if the field is empty. It is not trimmed,
/// since a key may begin or end with spaces.
pub(crate) fn key(text: &str) -> Result<Option<Bytes>, ErrorResponse> {
    if text.is_empty() { Ok(None) } else { any_key(text).map(Some) }
}

/// Parses a record key, and treats an empty field as the empty key.
pub(crate) fn any_key(text: &str) -> Result<Bytes, ErrorResponse> {
    parse_key(text).map_err(|error| ErrorResponse::bad(error.to_string()))
}

/// Parses an optional partition number, and returns `None` if the field is blank or says `all`.
pub(crate) fn partition(text: &str) -> Result<Option<u32>, ErrorResponse> {
    if text.trim() == "all" { Ok(None) } else { parse("partition", text) }
}

/// Parses an optional amount of memory into bytes: a size as pages display it, such as `1.5 GiB`,
/// or a number of MiB.
pub(crate) fn memory(text: &str) -> Result<Option<u64>, ErrorResponse> {
    let Some(text) = filled(text) else { return Ok(None) };
    let unit = if text.ends_with(|last: char| last.is_ascii_digit()) { " MiB" } else { "" };
    match format!("{text}{unit}").parse() {
        Ok(ByteSize(bytes)) => Ok(Some(bytes)),
        Err(_) => Err(ErrorResponse::bad(format!(
            "invalid memory {text:?}; use a number of MiB, or a size such as 1.5 GiB"
        ))),
    }
}

/// Parses an optional position in a topic, in the notation of `--from`. Also accepts `now`, and a
/// UTC time as pages display it, such as `2026-01-31 14:02`.
pub(crate) fn position(text: &str) -> Result<Option<StartPosition>, ErrorResponse> {
    let Some(text) = filled(text) else { return Ok(None) };
    let time = text.strip_prefix('@').unwrap_or(text).split_once([' ', 'T']);
    let position = match time {
        Some((day, time)) if day.len() == "YYYY-MM-DD".len() => {
            let seconds = if time.len() == "HH:MM".len() { ":00" } else { "" };
            let zone = if time.contains(['Z', '+', '-']) { "" } else { "Z" };
            format!("@{day}T{time}{seconds}{zone}").parse()
        }
        _ if text == "now" => Ok(StartPosition::Ago(0)),
        _ => text.parse(),
    };
    position.map(Some).map_err(|_: Error| Error::Position(text.to_owned()).into())
}

/// Parses a field that must not be blank. `name` names the field in an error message.
pub(crate) fn required<T: FromStr<Err: Display>>(
    name: &str,
    text: &str,
) -> Result<T, ErrorResponse> {
    parse(name, text)?.ok_or_else(|| ErrorResponse::bad(format!("{name} is required")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_can_be_copied_from_a_page() {
        let at = |text: &str| position(text).unwrap().map(|position| position.to_string());
        assert_eq!(at("2026-01-31 14:02:09").as_deref(), Some("@2026-01-31T14:02:09Z"));
        assert_eq!(at("2026-01-31 14:02").as_deref(), Some("@2026-01-31T14:02:00Z"));
        assert_eq!(at("@2026-01-31T14:02:09Z").as_deref(), Some("@2026-01-31T14:02:09Z"));
        let east = at("2026-01-31T16:02:09+02:00");
        assert_eq!(east.as_deref(), Some("@2026-01-31T14:02:09Z"));
        assert_eq!(at("@2026-01-31T14:02:09").as_deref(), Some("@2026-01-31T14:02:09Z"));
        assert_eq!((at("-5m").as_deref(), at(" ")), (Some("-5m"), None));
        assert!(position("yesterday at noon").is_err());
    }

    #[test]
    fn memory_is_in_mib_unless_it_has_a_unit() {
        for (text, bytes) in [("64", 64 << 20), ("64.0 MiB", 64 << 20), ("1.5GiB", 3 << 29)] {
            assert_eq!(memory(text).unwrap(), Some(bytes), "{text}");
        }
        assert!(memory("-1").is_err() && memory("much").is_err());
    }

    #[test]
    fn a_new_form_id_is_no_change_of_a_page() {
        let page = |button: &str| format!("<form>{}<button>{button}</button></form>", once());
        assert_ne!(page("Purge 1"), page("Purge 1"));
        assert!(is_same_page(&page("Purge 1"), &page("Purge 1")));
        assert!(!is_same_page(&page("Purge 1"), &page("Purge 3")));
    }
}
