//! Parses the text fields of HTML forms and URL queries. An invalid field yields an error with the
//! status 400.

use std::fmt::Display;
use std::str::FromStr;

use bytes::Bytes;
use logmill_model::{Error, StartPosition, parse_key};

use crate::ErrorResponse;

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

/// Parses an optional position in a topic, in the notation of `--from`. Also accepts a UTC time as
/// pages display it, such as `2026-01-31 14:02`.
pub(crate) fn position(text: &str) -> Result<Option<StartPosition>, ErrorResponse> {
    let Some(text) = filled(text) else { return Ok(None) };
    let time = text.strip_prefix('@').unwrap_or(text).split_once([' ', 'T']);
    let position = match time {
        Some((day, time)) if day.len() == "YYYY-MM-DD".len() => {
            let seconds = if time.len() == "HH:MM".len() { ":00" } else { "" };
            let zone = if time.contains(['Z', '+', '-']) { "" } else { "Z" };
            format!("@{day}T{time}{seconds}{zone}").parse()
        }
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
}
