//! Converts a line of input to a record. A row of CSV, or a value in the format `json`, arrives here
//! as a line of JSON.
//!
//! A *pointer* is a JSON pointer, such as `/user/id`, that selects the record's key, value or a
//! header from a line of JSON.

use std::path::Path;

use anyhow::ensure;
use bytes::Bytes;
use logmill_model::{Header, Idempotency, Pointer, Record};
use serde_json::value::RawValue;

use crate::Result;
use crate::input::Delimiter;
use crate::pointer_misses::PointerMisses;

/// The format of an input file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum LineFormat {
    /// Each line is a value in UTF-8, without its line end (LF or CRLF). Blank lines are skipped.
    #[default]
    Text,
    /// The bytes before each LF are a value, whatever they are: also a CR, or none at all.
    Lines,
    /// Each line is a JSON value. Blank lines are skipped.
    Ndjson,
    /// The elements of a JSON array, or JSON values in any layout, without their whitespace.
    Json,
    /// Each row is a JSON object of strings, with the names in the first row. Blank rows are skipped.
    Csv,
    /// Each line is a record as `consume -o json` prints it. Blank lines are skipped.
    Record,
}

impl LineFormat {
    /// Returns the format that the user has `named` for a file, or else `default`. A file whose name
    /// says CSV has no default, since its header would pass for a record.
    pub(crate) fn choose(named: Option<Self>, default: Self, file: &Path) -> Result<Self> {
        let extension = file.extension().unwrap_or_default().to_ascii_lowercase();
        ensure!(
            named.is_some() || (extension != "csv" && extension != "tsv"),
            "{} is named like a table; read its rows with --format csv (in logmill.toml, format = \"csv\"), or its lines with --format text",
            file.display()
        );
        Ok(named.unwrap_or(default))
    }
}

/// The rules for converting input lines to records: their format, and pointers to the parts of a
/// record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Mapping {
    pub(crate) format: LineFormat,
    /// The separator of CSV fields, if the user has named one.
    pub(crate) delimiter: Option<Delimiter>,
    pub(crate) key: Option<Pointer>,
    /// The pointer to the record's value. With `None`, the whole line is the value.
    pub(crate) value: Option<Pointer>,
    /// The name of each header to take from the line, and the pointer to its value.
    pub(crate) headers: Vec<(String, Pointer)>,
    pub(crate) idempotency_key: Option<Pointer>,
    /// The headers that are added to every record, before those from the line.
    pub(crate) fixed_headers: Vec<Header>,
}

/// The reason why a line cannot be converted to a record. The message follows `line N`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadLine {
    #[error("is not JSON ({})", in_line(.0))]
    NotJson(#[from] serde_json::Error),
    #[error("is not a record as consume -o json prints it ({})", in_line(.0))]
    NotRecord(serde_json::Error),
    /// The pointer to the value has no match. This is an error, because a record without a value
    /// would delete its key from a compacted topic.
    #[error("has no value at {0}; correct the pointer, or write null there for a tombstone")]
    NoValue(Pointer),
    /// The pointer to the idempotency key has no match. This is an error, because producing the file
    /// again would store the record twice.
    #[error("has no idempotency key at {0}; correct the pointer, or write null there for none")]
    NoIdempotencyKey(Pointer),
}

/// Formats the error of parsing a single line of JSON, without the line number, which is always 1.
pub(crate) fn in_line(error: &serde_json::Error) -> String {
    error.to_string().replace(" at line 1 column ", " at column ")
}

impl Mapping {
    /// Checks that the format can be combined with the other rules.
    pub(crate) fn check(&self) -> Result<()> {
        ensure!(
            self.format != LineFormat::Record || !self.has_pointers(),
            "the format record cannot be combined with JSON pointers; remove them"
        );
        ensure!(
            self.format == LineFormat::Csv || self.delimiter.is_none(),
            "a delimiter requires the format csv"
        );
        Ok(())
    }

    /// Whether a pointer selects a part of the line, which must then be JSON.
    fn has_pointers(&self) -> bool {
        self.value.is_some() || self.idempotency_key.is_some() || self.has_optional_pointers()
    }

    /// Whether a pointer selects an optional part: the key or a header.
    pub(crate) fn has_optional_pointers(&self) -> bool {
        self.key.is_some() || !self.headers.is_empty()
    }

    /// Whether each line must be JSON.
    pub(crate) fn is_json(&self) -> bool {
        !matches!(self.format, LineFormat::Text | LineFormat::Lines) || self.has_pointers()
    }

    /// Converts a line, without its newline, to a record. Returns `None` for a blank line, unless
    /// the format keeps it.
    ///
    /// A record without a create time gets one when it is sent. Pointers to the key and headers
    /// that have no match are counted in `misses`.
    pub(crate) fn record(
        &self,
        line: &[u8],
        misses: &mut PointerMisses,
    ) -> Result<Option<Record>, BadLine> {
        let is_json = self.is_json();
        if (is_json || self.format == LineFormat::Text) && line.trim_ascii().is_empty() {
            return Ok(None);
        }
        let mut record = match self.format {
            LineFormat::Record => {
                logmill_wire::record_from_json(line).map_err(BadLine::NotRecord)?
            }
            _ if is_json => self.record_from_pointers(line, misses)?,
            _ => Record { value: Some(Bytes::copy_from_slice(line)), ..Record::default() },
        };
        record.headers.splice(0..0, self.fixed_headers.iter().cloned());
        Ok(Some(record))
    }

    /// Parses `line` as JSON, and builds a record from the parts that the pointers select.
    fn record_from_pointers(
        &self,
        line: &[u8],
        misses: &mut PointerMisses,
    ) -> Result<Record, BadLine> {
        let document: &RawValue = serde_json::from_slice(line)?;
        let value = match (&self.value, self.format) {
            (Some(pointer), _) => match pointer.bytes(document)? {
                // An explicit null is a tombstone, but a missing value is an error.
                None if pointer.range(document)?.is_none() => {
                    return Err(BadLine::NoValue(pointer.clone()));
                }
                value => value,
            },
            (None, LineFormat::Text | LineFormat::Lines) => Some(Bytes::copy_from_slice(line)),
            (None, _) => Some(Bytes::copy_from_slice(document.get().as_bytes())),
        };

        let mut missed = Vec::new();
        let mut find = |pointer| find_optional(pointer, document, &mut missed);
        let key = match &self.key {
            Some(pointer) => find(pointer)?,
            None => None,
        };
        let mut headers = Vec::with_capacity(self.headers.len() + 1);
        for (name, pointer) in &self.headers {
            headers.extend(find(pointer)?.map(|value| Header::new(name, value)));
        }
        if let Some(pointer) = &self.idempotency_key {
            match pointer.bytes(document)? {
                Some(key) => headers.push(Header::new(Idempotency::HEADER, key)),
                None if pointer.range(document)?.is_some() => {}
                None => return Err(BadLine::NoIdempotencyKey(pointer.clone())),
            }
        }
        misses.add_line(&missed);
        Ok(Record { key, value, headers, ..Record::default() })
    }
}

/// Returns the bytes that `pointer` selects in `document`, or `None` if the value is null or
/// missing. If it is missing, adds the pointer to `missed`.
fn find_optional<'p>(
    pointer: &'p Pointer,
    document: &RawValue,
    missed: &mut Vec<&'p Pointer>,
) -> Result<Option<Bytes>, serde_json::Error> {
    let found = pointer.bytes(document)?;
    if found.is_none() && pointer.range(document)?.is_none() {
        missed.push(pointer);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pointer(text: &str) -> Pointer {
        text.parse().unwrap()
    }

    fn record(mapping: &Mapping, line: &[u8]) -> Result<Option<Record>, BadLine> {
        mapping.record(line, &mut PointerMisses::default())
    }

    fn webhooks() -> Mapping {
        Mapping {
            format: LineFormat::Ndjson,
            delimiter: None,
            key: Some(pointer("/payload/repository/full_name")),
            value: Some(pointer("/payload")),
            headers: vec![("event".into(), pointer("/event"))],
            idempotency_key: Some(pointer("/delivery")),
            fixed_headers: vec![Header::new("from", "test")],
        }
    }

    #[test]
    fn pointers_choose_the_parts_of_a_record() {
        let line =
            br#"{"event":"push","delivery":"d1","payload":{"repository":{"full_name":"o/r"}}}"#;
        let record = record(&webhooks(), line).unwrap().unwrap();
        assert_eq!(
            record,
            Record {
                key: Some("o/r".into()),
                value: Some(r#"{"repository":{"full_name":"o/r"}}"#.into()),
                headers: vec![
                    Header::new("from", "test"),
                    Header::new("event", "push"),
                    Header::new("idempotency-key", "d1"),
                ],
                ..Record::default()
            }
        );
    }

    #[test]
    fn a_key_or_header_that_is_not_found_is_absent_and_counted() {
        let line = br#"{"event":null,"delivery":null,"payload":{"id":1}}"#;
        let mut misses = PointerMisses::default();
        let record = webhooks().record(line, &mut misses).unwrap().unwrap();
        assert_eq!(record.key, None);
        assert_eq!(record.value, Some(r#"{"id":1}"#.into()));
        assert_eq!(record.headers, vec![Header::new("from", "test")]);
        // An explicit null is a match.
        assert_eq!(misses.never_found(), ["/payload/repository/full_name"]);
    }

    #[test]
    fn a_tombstone_is_an_explicit_null() {
        let users = |format| Mapping {
            format,
            key: Some(pointer("/id")),
            value: Some(pointer("/profile")),
            ..Mapping::default()
        };
        for format in [LineFormat::Lines, LineFormat::Ndjson] {
            let gone = record(&users(format), br#"{"id":"u1","profile":null}"#).unwrap().unwrap();
            assert_eq!((gone.key, gone.value), (Some("u1".into()), None));
            for line in [&br#"{"id":"u1","profil":{}}"#[..], br#"{"id":"u1"}"#, b"7", b"null"] {
                let error = record(&users(format), line).unwrap_err().to_string();
                assert!(
                    error.starts_with("has no value at /profile; correct the pointer"),
                    "{error}"
                );
            }
        }
        let records = Mapping { format: LineFormat::Record, ..Mapping::default() };
        let gone = record(&records, br#"{"key":"u1","value":null}"#).unwrap().unwrap();
        assert_eq!((gone.key, gone.value), (Some("u1".into()), None));
        let error = record(&records, br#"{"key":"u1"}"#).unwrap_err().to_string();
        assert!(error.contains("missing field `value`"), "{error}");
    }

    #[test]
    fn each_format_takes_its_own_part_of_the_line() {
        let keyed = |format| Mapping { format, key: Some(pointer("/id")), ..Mapping::default() };
        let plain = |format| Mapping { format, ..Mapping::default() };
        for (mapping, line, key, value) in [
            (plain(LineFormat::Lines), " any\r", None, " any\r"),
            (plain(LineFormat::Lines), "", None, ""),
            (plain(LineFormat::Ndjson), " [1, 2] ", None, "[1, 2]"),
            (keyed(LineFormat::Lines), " {\"id\":1}", Some("1"), " {\"id\":1}"),
            (keyed(LineFormat::Ndjson), " {\"id\":1}", Some("1"), "{\"id\":1}"),
            (plain(LineFormat::Record), "{\"key\":\"k\",\"value\":\"v\"}", Some("k"), "v"),
        ] {
            let record = record(&mapping, line.as_bytes()).unwrap().unwrap();
            assert_eq!(record.key.as_deref(), key.map(str::as_bytes), "{line}");
            assert_eq!(record.value.as_deref(), Some(value.as_bytes()), "{line}");
        }
    }

    #[test]
    fn blank_lines_are_skipped_in_text_and_json() {
        for format in [LineFormat::Text, LineFormat::Ndjson, LineFormat::Record] {
            let mapping = Mapping { format, ..Mapping::default() };
            assert_eq!(record(&mapping, b" \r").unwrap(), None);
        }
    }

    #[test]
    fn invalid_json_error_reports_column() {
        let text = |line: &[u8]| record(&webhooks(), line).unwrap_err().to_string();
        assert_eq!(text(b"{\"a\":1,}"), "is not JSON (key must be a string at column 8)");
        assert!(text(b"{} {}").contains("trailing characters"));
        assert!(text(b"\"\xff\"").starts_with("is not JSON"));
        let records = Mapping { format: LineFormat::Record, ..Mapping::default() };
        let error = record(&records, b"{\"vlaue\":1}").unwrap_err().to_string();
        assert!(error.starts_with("is not a record") && error.contains("vlaue"), "{error}");
    }
}
