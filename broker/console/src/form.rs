//! Fields of forms and queries.

use std::fmt::Display;
use std::str::FromStr;

use logmill_model::{Error, StartPosition};

use crate::Refusal;

/// Returns the trimmed field, unless it is empty.
pub(crate) fn filled(text: &str) -> Option<&str> {
    Some(text.trim()).filter(|text| !text.is_empty())
}

/// The value of a field; None if it was left empty.
pub(crate) fn parse<T: FromStr<Err: Display>>(
    name: &str,
    text: &str,
) -> Result<Option<T>, Refusal> {
    let parse = |text: &str| {
        text.parse().map_err(|error| Refusal::bad(format!("bad {name} {text:?}: {error}")))
    };
    filled(text).map(parse).transpose()
}

/// The same for a position. A time may also be written as pages show it: in UTC.
pub(crate) fn position(text: &str) -> Result<Option<StartPosition>, Refusal> {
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

/// The same, for a field that can't be empty.
pub(crate) fn required<T: FromStr<Err: Display>>(name: &str, text: &str) -> Result<T, Refusal> {
    parse(name, text)?.ok_or_else(|| Refusal::bad(format!("no {name}; fill it in")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_can_be_copied_from_a_page() {
        let at = |text: &str| position(text).unwrap().map(|it| it.to_string());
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
