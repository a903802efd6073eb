//! Formats a record as one human-readable line, either in full or as an *excerpt* whose long parts
//! are truncated.

use bytes::Bytes;
use logmill_headers::readable_value;
use logmill_model::Record;

use crate::quantity::format_bytes;
use crate::terminal::escaped;

/// Maximum bytes of a key, value or header in an excerpt.
const EXCERPT_BYTES_MAX: usize = 400;
/// Maximum number of headers in an excerpt.
const EXCERPT_HEADERS_MAX: usize = 16;

/// Formats a record's key, headers and value in full. Binary data and control characters are
/// escaped.
pub(crate) fn format_record(record: &Record) -> String {
    line(record, text, usize::MAX)
}

/// Formats a record like [`format_record`], but truncates long parts and omits headers beyond a
/// limit.
pub(crate) fn excerpt(record: &Record) -> String {
    line(record, excerpt_of, EXCERPT_HEADERS_MAX)
}

/// Formats a record with at most `headers_max` headers, and uses `text` for its key and values.
fn line(record: &Record, text: fn(&Bytes) -> String, headers_max: usize) -> String {
    let mut line = String::new();
    if let Some(key) = &record.key {
        line.push_str(&text(key));
        line.push_str("  ");
    }
    for header in record.headers.iter().take(headers_max) {
        let value = text(&readable_value(header));
        line.push_str(&format!("{}={value}  ", escaped(&header.name)));
    }
    if record.headers.len() > headers_max {
        line.push_str(&format!("… ({} headers; -o json shows all)  ", record.headers.len()));
    }
    match &record.value {
        Some(value) => line.push_str(&text(value)),
        None => line.push_str("(tombstone)"),
    }
    line
}

/// Formats bytes like [`text`]. A long value is truncated, and followed by its size.
pub(crate) fn excerpt_of(bytes: &Bytes) -> String {
    if bytes.len() <= EXCERPT_BYTES_MAX {
        return text(bytes);
    }
    // Avoid cutting a UTF-8 character, which has at most four bytes.
    let is_boundary = |at: &usize| std::str::from_utf8(&bytes[..*at]).is_ok();
    let end = (EXCERPT_BYTES_MAX - 3..=EXCERPT_BYTES_MAX).rev().find(is_boundary);
    let beginning = text(&bytes.slice(..end.unwrap_or(EXCERPT_BYTES_MAX)));
    format!("{beginning}… ({}; -o json shows all)", format_bytes(bytes.len() as u64))
}

/// Formats bytes for one line of output. Control characters are escaped, and so is every non-ASCII
/// byte unless the bytes are UTF-8.
pub(crate) fn text(bytes: &Bytes) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => escaped(text).into_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::Header;

    use super::*;

    #[test]
    fn a_record_is_one_line_whatever_is_in_it() {
        let record = Record {
            key: Some("k".into()),
            value: Some("é\n\u{1b}[2J".into()),
            headers: vec![Header::new("h", vec![0xff, b'a'])],
            ..Record::default()
        };
        assert_eq!(format_record(&record), "k  h=\\xffa  é\\n\\u{1b}[2J");
        assert_eq!(format_record(&Record::default()), "(tombstone)");
    }

    #[test]
    fn excerpt_truncates_long_parts_and_shows_size() {
        let short = Record { key: Some("k".into()), value: Some("v".into()), ..Record::default() };
        assert_eq!(excerpt(&short), format_record(&short));
        let long = Record {
            value: Some("é".repeat(5120).into()),
            headers: vec![Header::new("h", "1"); 900],
            ..Record::default()
        };
        let excerpt = excerpt(&long);
        assert!(excerpt.contains("h=1  … (900 headers; -o json shows all)  éé"), "{excerpt}");
        assert!(excerpt.ends_with("é… (10.0 KiB; -o json shows all)"), "{excerpt}");
        assert!(excerpt.len() < 600, "{excerpt}");
        let bytes = excerpt_of(&vec![0xff; 1000].into());
        assert!(
            bytes.starts_with("\\xff") && bytes.ends_with("(1000 B; -o json shows all)"),
            "{bytes}"
        );
    }
}
