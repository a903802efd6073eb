//! Splits an input at its line feeds, for the formats that have one record on each line.

use std::io::{BufRead as _, BufReader, Read};

use logmill_model::strip_bom;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::{GROUP_BYTES, LINE_BYTES_MAX, Source, Stop, as_text, check_text_ahead};
use crate::mapping::{LineFormat, Mapping};

/// A sign that an input does not have one record on each line. The message follows `line N`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadLayout {
    #[error(
        "starts a JSON value that does not end on it; read a pretty-printed file or an array with --format json (in logmill.toml, format = \"json\"), or send each line as it is with --format lines"
    )]
    OpenValue,
    #[error(
        "starts a JSON value that does not end on it; put each record on one line, as `jq -c` does"
    )]
    OpenRecord,
    #[error(
        "is the only one, and has an array of objects; use --format json for a record per element, or --format ndjson for a single record"
    )]
    OnlyArray,
    #[error(
        "has carriage returns, and the input has no line feed; convert it with `tr '\\r' '\\n'`, or send it as it is with --format lines"
    )]
    CarriageReturns,
}

/// The lines of an input.
pub(super) struct Lines<'a, R> {
    bytes: BufReader<R>,
    mapping: &'a Mapping,
    /// The number of the line that was read last, from 1.
    number: u64,
    /// Whether a line that is not blank has been read.
    has_started: bool,
}

impl<'a, R: Read> Lines<'a, R> {
    pub(super) fn new(bytes: R, mapping: &'a Mapping) -> Self {
        let bytes = BufReader::with_capacity(GROUP_BYTES, bytes);
        Self { bytes, mapping, number: 0, has_started: false }
    }

    /// Removes a UTF-8 byte order mark from `line`, and rejects other encodings. Any line may have
    /// one, as in concatenated files.
    fn remove_bom(&self, line: &mut Vec<u8>) -> Result<(), Stop> {
        let number = self.number;
        match strip_bom(line) {
            Ok(rest) => drop(line.drain(..line.len() - rest.len())),
            Err(why) if self.mapping.is_json() || (number == 1 && why.is_certain) => {
                return Err(Stop::Encoding { number, why });
            }
            // This is binary data, which gets its own error.
            Err(_) => {}
        }
        Ok(())
    }

    /// Examines the first `line` that is not blank, which may lack a line feed at the end of the input.
    fn check_layout(&mut self, line: &[u8], has_line_feed: bool) -> Result<(), BadLayout> {
        if !has_line_feed && line.contains(&b'\r') {
            return Err(BadLayout::CarriageReturns);
        }
        let is_open = matches!(line.trim_ascii_start(), [b'[' | b'{', ..])
            && serde_json::from_slice::<IgnoredAny>(line).is_err_and(|error| error.is_eof());
        // In a pipe, this waits for more input, so only an array asks.
        let mut is_last = || {
            !has_line_feed || self.bytes.fill_buf().is_ok_and(|rest| rest.trim_ascii().is_empty())
        };
        match self.mapping.format {
            LineFormat::Record if is_open => Err(BadLayout::OpenRecord),
            _ if is_open => Err(BadLayout::OpenValue),
            LineFormat::Text if is_array_of_objects(line) && is_last() => Err(BadLayout::OnlyArray),
            _ => Ok(()),
        }
    }
}

impl<R: Read> Source for Lines<'_, R> {
    fn read_line(&mut self, line: &mut Vec<u8>) -> Result<Option<u64>, Stop> {
        self.number += 1;
        let number = self.number;
        line.clear();
        let read = (&mut self.bytes).take(LINE_BYTES_MAX + 1).read_until(b'\n', line);
        if read.map_err(|why| Stop::Io { number, why })? == 0 {
            return Ok(None);
        }
        let has_line_feed = line.pop_if(|last| *last == b'\n').is_some();
        if line.len() as u64 > LINE_BYTES_MAX {
            return Err(Stop::LongLine { number });
        }
        if self.mapping.format == LineFormat::Lines && !self.mapping.is_json() {
            return Ok(Some(number));
        }

        self.remove_bom(line)?;
        while line.pop_if(|last| *last == b'\r').is_some() {}
        as_text(line, number)?;
        if !self.has_started && !line.trim_ascii().is_empty() {
            self.has_started = true;
            check_text_ahead(self.bytes.buffer(), number + 1)?;
            self.check_layout(line, has_line_feed).map_err(|why| Stop::Layout { number, why })?;
        }
        Ok(Some(number))
    }

    fn has_buffered_line(&self) -> bool {
        self.bytes.buffer().contains(&b'\n')
    }
}

fn is_array_of_objects(line: &[u8]) -> bool {
    serde_json::from_slice::<Vec<&RawValue>>(line).is_ok_and(|elements| {
        !elements.is_empty() && elements.iter().all(|element| element.get().starts_with('{'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::read_values;

    fn read(format: LineFormat, content: &str) -> (Vec<String>, String) {
        read_values(content.as_bytes(), &Mapping { format, ..Mapping::default() })
    }

    #[test]
    fn line_ends_blank_lines_and_byte_order_marks_are_no_part_of_the_records() {
        for format in [LineFormat::Text, LineFormat::Ndjson] {
            for content in [
                "1\n2",
                "1\r\n2\r\n",
                "1\r\r\n2\r",
                "1\n2\n\n",
                "\r\n1\r\n \t\r\n2\r\n\r\n",
                "\u{feff}1\n\u{feff}2\n",
            ] {
                let (values, error) = read(format, content);
                assert_eq!(values, ["1", "2"], "{content:?}: {error}");
                assert_eq!(error, "");
            }
        }
    }

    #[test]
    fn the_format_lines_keeps_every_byte() {
        let (values, error) = read(LineFormat::Lines, "\u{feff}[\r\n\n \n\u{feff}a\rb");
        assert_eq!(values, ["\u{feff}[\r", "", " ", "\u{feff}a\rb"], "{error}");
    }

    #[test]
    fn text_that_only_resembles_another_layout_is_kept() {
        for content in ["[INFO] up\n{\n", "[1,2]\n", "[{}]\n[{}]\n", " 10%\r20% \n", "\"a\n"] {
            let (values, error) = read(LineFormat::Text, content);
            assert_eq!(values, Vec::from_iter(content.lines()), "{error}");
        }
    }

    #[test]
    fn another_layout_is_rejected_before_any_record() {
        for (format, content, expected) in [
            (LineFormat::Text, "[\n  {\"a\": 1}\n]\n", "--format json"),
            (LineFormat::Text, "\r\n{\r\n  \"a\": 1\r\n}", "line 2 starts a JSON value"),
            (LineFormat::Text, "[{\"a\":1},\n{\"a\":2}]", "--format json"),
            (LineFormat::Text, "[{\"a\":1},{\"a\":2}]\n", "--format json"),
            (LineFormat::Ndjson, "[\n1\n]\n", "--format json"),
            (LineFormat::Record, "{\n\"value\":\"v\"}\n", "jq -c"),
            (LineFormat::Text, "ada\rbob\r", "has carriage returns"),
        ] {
            let (values, error) = read(format, content);
            assert!(values.is_empty() && error.contains(expected), "{content:?}: {error}");
        }
    }
}
