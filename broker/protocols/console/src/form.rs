//! Fields of forms and queries.

use std::fmt::Display;
use std::str::FromStr;

use bytes::Bytes;
use logmill_model::{Error, StartPosition, parse_key};

use crate::ErrorResponse;

/// Returns the trimmed field, unless it is empty.
pub(crate) fn filled(text: &str) -> Option<&str> {
    Some(text.trim()).filter(|text| !text.is_empty())
}

/// The value of a field; None if it was left empty.
pub(crate) fn parse<T: FromStr<Err: Display>>(
    name: &str,
    text: &str,
) -> Result<Option<T>, ErrorResponse> {
    let parse = |text: &str| {
        text.parse()
            .map_err(|error| ErrorResponse::bad(format!("invalid {name} {text:?}: {error}")))
    };
    filled(text).map(parse).transpose()
}

/// Parses a key field; None if it was left empty. A key may begin or end with spaces.
pub(crate) fn key(text: &str) -> Result<Option<Bytes>, ErrorResponse> {
    (!text.is_empty()).then(|| any_key(text)).transpose()
}

/// Parses a key, which may be empty.
pub(crate) fn any_key(text: &str) -> Result<Bytes, ErrorResponse> {
    parse_key(text).map_err(|error| ErrorResponse::bad(error.to_string()))
}

/// Parses a position field. Also accepts times as pages display them, in UTC.
pub(crate) fn position(text: &str) -> Result<Option<StartPosition>, ErrorResponse> {
    let Some(text) = filled(text) else { return Ok(None) };
    let time = text.strip_prefix('@').unwrap_or(text).split_once([' ', 'T']);
    let position = match time.filter(|(day, _)| day.len() == 10) {
        Some((day, time)) => {
            let seconds = if time.len() == 5 { ":00" } else { "" };
            let zone = if time.contains(['Z', '+', '-']) { "" } else { "Z" };
            format!("@{day}T{time}{seconds}{zone}").parse()
        }
        None => text.parse(),
    };
    position.map(Some).map_err(|_: Error| Error::Position(text.to_owned()).into())
}

/// Parses a required field.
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
