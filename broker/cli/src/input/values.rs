//! Splits an input in the format `json` into its values, and puts each on one line.
//!
//! The input is a sequence of JSON values in any layout, and an array among them stands for its
//! elements. It is parsed as a whole first, so a mistake anywhere yields no record at all.

use std::io::Read;
use std::ops::Range;

use logmill_model::strip_bom;
use serde_json::value::RawValue;

use super::{LINE_BYTES_MAX, Source, Stop, check_text_ahead};

/// The values of an input.
pub(super) struct Values<R> {
    /// The input, until it is read.
    unread: Option<R>,
    text: Vec<u8>,
    /// The position of each value in `text`.
    ranges: Vec<Range<usize>>,
    /// The number of values that were returned.
    number: usize,
}

impl<R: Read> Values<R> {
    pub(super) fn new(bytes: R) -> Self {
        Self { unread: Some(bytes), text: Vec::new(), ranges: Vec::new(), number: 0 }
    }

    fn parse(&mut self, bytes: R) -> Result<(), Stop> {
        let read = bytes.take(LINE_BYTES_MAX + 1).read_to_end(&mut self.text);
        if read.map_err(|why| Stop::Io { number: 1, why })? as u64 > LINE_BYTES_MAX {
            return Err(Stop::LongJson);
        }
        let json = strip_bom(&self.text).map_err(|why| Stop::Encoding { number: 1, why })?;
        check_text_ahead(json, 1)?;

        // A value is a slice of the text, so its address gives its position.
        let range = |value: &RawValue| {
            let start = value.get().as_ptr().addr() - self.text.as_ptr().addr();
            start..start + value.get().len()
        };
        for value in serde_json::Deserializer::from_slice(json).into_iter::<&RawValue>() {
            let value = value.map_err(Stop::NotJson)?;
            if value.get().starts_with('[') {
                let elements: Vec<&RawValue> =
                    serde_json::from_str(value.get()).map_err(Stop::NotJson)?;
                self.ranges.extend(elements.into_iter().map(range));
            } else {
                self.ranges.push(range(value));
            }
        }
        Ok(())
    }
}

impl<R: Read> Source for Values<R> {
    fn read_line(&mut self, line: &mut Vec<u8>) -> Result<Option<u64>, Stop> {
        if let Some(bytes) = self.unread.take() {
            self.parse(bytes)?;
        }
        let Some(range) = self.ranges.get(self.number) else { return Ok(None) };
        self.number += 1;
        line.clear();
        line.extend(without_whitespace(&self.text[range.clone()]));
        Ok(Some(self.number as u64))
    }

    fn has_buffered_line(&self) -> bool {
        self.unread.is_none()
    }
}

/// Returns valid JSON without the whitespace between its tokens. Parsing and printing it instead
/// would round numbers and reorder members.
fn without_whitespace(json: &[u8]) -> impl Iterator<Item = u8> {
    let (mut is_in_string, mut is_escaped) = (false, false);
    json.iter().copied().filter(move |byte| {
        is_in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_in_string || !byte.is_ascii_whitespace()
    })
}

#[cfg(test)]
mod tests {
    use crate::input::read_values;
    use crate::mapping::{LineFormat, Mapping};

    fn read(content: &str) -> (Vec<String>, String) {
        read_values(content.as_bytes(), &Mapping { format: LineFormat::Json, ..Mapping::default() })
    }

    #[test]
    fn every_layout_gives_the_values_of_a_file_with_one_on_each_line() {
        let first = r#"{"z":1.10,"a":[" \" \\",12345678901234567890123]}"#;
        let pretty =
            "{\r\n  \"z\": 1.10,\r\n  \"a\": [ \" \\\" \\\\\" , 12345678901234567890123 ]\r\n}";
        for content in [
            format!("{first}\n2\n"),
            format!("[{first},2]"),
            format!("\u{feff}[\r\n{pretty},\r\n  2\r\n]\r\n\r\n"),
            format!("{pretty}\n[]\n[2]"),
        ] {
            let (values, error) = read(&content);
            assert_eq!(values, [first, "2"], "{content:?}: {error}");
        }
    }

    #[test]
    fn a_mistake_anywhere_yields_no_record() {
        for content in ["[\n1,\n2,]", "[1,\n2,\n3", "1\n2\nthree"] {
            let (values, error) = read(content);
            assert!(values.is_empty() && error.contains("at line 3"), "{content:?}: {error}");
        }
    }
}
