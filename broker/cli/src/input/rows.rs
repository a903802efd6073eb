//! Splits an input in the format `csv` into its rows, and writes each as a JSON object of strings.
//!
//! The `csv` crate accepts any bytes: a quote that is never closed, for example, makes the rest of
//! the file one field. So each row is compared with its *raw* bytes, which also give its line number.

use std::collections::HashSet;
use std::io::{self, Read};
use std::str::FromStr;

use bytes::{Bytes, BytesMut};
use csv::ByteRecord;
use logmill_model::strip_bom;
use serde::Serializer as _;

use super::{GROUP_BYTES, LINE_BYTES_MAX, Source, Stop, as_text, check_text_ahead};

/// The separators that spreadsheets and databases write.
const COMMON_DELIMITERS: [u8; 4] = *b",;\t|";
/// The end of the errors that a title above the header can cause.
const HEADER_FIRST: &str = "the first row must name all columns, so remove any title above it";

/// The ASCII character that separates the fields of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Delimiter(u8);

impl FromStr for Delimiter {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.as_bytes() {
            b"tab" | br"\t" => Ok(Self(b'\t')),
            [byte] if !b"\"\r\n".contains(byte) => Ok(Self(*byte)),
            _ => {
                Err("a delimiter is `tab`, or one ASCII character other than a quote or a line end")
            }
        }
    }
}

impl std::fmt::Display for Delimiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            b'\t' => f.write_str("'tab'"),
            byte => write!(f, "'{}'", char::from(byte)),
        }
    }
}

/// The reason why a row cannot be read. The message follows `line N`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadRow {
    #[error(
        "has {found} as its separator, not {expected}; use --delimiter {found} (in logmill.toml, delimiter = {found}), or put quotes around a column name that contains it"
    )]
    OtherDelimiter { found: Delimiter, expected: Delimiter },
    #[error(
        "opens a quote in field {0} that does not close at the field's end; close it there, and write a quote within quotes as \"\""
    )]
    Quote(usize),
    #[error(
        "seems to have several fields, but the header on line {header} names only one; {HEADER_FIRST}, or confirm a single column with --delimiter ','"
    )]
    MaybeTitle { header: u64 },
    #[error("names the column {0:?} twice; rename one")]
    DuplicateName(String),
    #[error("has spaces around the column name {0:?}; remove the spaces next to the separators")]
    PaddedName(String),
    #[error("repeats the header, as in joined files; remove it")]
    RepeatedHeader,
    #[error("has only {fields} of the {columns} fields that the header on line {header} names")]
    Short { fields: usize, columns: usize, header: u64 },
    #[error(
        "has a value in field {field}, for which the header on line {header} has no name; put quotes around a value that contains the separator; {HEADER_FIRST}"
    )]
    Unnamed { field: usize, header: u64 },
}

/// The rows of an input.
pub(super) struct Rows<R> {
    parser: csv::Reader<Recorder<R>>,
    /// The delimiter that the user has named, if any.
    named: Option<Delimiter>,
    /// The fields of the row that was read last.
    fields: ByteRecord,
    /// The number of the line at which the raw bytes of the next row start.
    number: u64,
    header: Option<Header>,
}

/// The first row that is not blank.
struct Header {
    number: u64,
    /// The names of the columns, up to the last one that has a name. A column without a name must be
    /// empty, like those that a spreadsheet adds.
    names: Vec<String>,
}

/// A reader that keeps what it has read, until the bytes of each row are taken.
struct Recorder<R> {
    from: R,
    kept: BytesMut,
}

impl<R: Read> Read for Recorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.kept.len() as u64 > LINE_BYTES_MAX {
            let text =
                format!("its row has more than {LINE_BYTES_MAX} bytes, or an unclosed quote");
            return Err(io::Error::other(text));
        }
        let bytes = self.from.read(buffer)?;
        self.kept.extend_from_slice(&buffer[..bytes]);
        Ok(bytes)
    }
}

impl<R: Read> Rows<R> {
    pub(super) fn new(bytes: R, named: Option<Delimiter>) -> Self {
        let parser = csv::ReaderBuilder::new()
            .delimiter(named.map_or(b',', |named| named.0))
            .has_headers(false)
            .flexible(true)
            .buffer_capacity(GROUP_BYTES)
            .from_reader(Recorder { from: bytes, kept: BytesMut::new() });
        Self { parser, named, fields: ByteRecord::new(), number: 1, header: None }
    }

    /// Parses the next row into `fields`, and returns its raw bytes with the blank lines before it.
    fn parse(&mut self) -> Result<Option<Bytes>, Stop> {
        let start = self.parser.position().byte();
        let has_row = self.parser.read_byte_record(&mut self.fields);
        if !has_row.map_err(|error| Stop::Io { number: self.number, why: error.into() })? {
            return Ok(None);
        }
        let length = (self.parser.position().byte() - start) as usize;
        Ok(Some(self.parser.get_mut().kept.split_to(length).freeze()))
    }

    fn delimiter(&self) -> Delimiter {
        self.named.unwrap_or(Delimiter(b','))
    }

    /// Fails if the `raw` header seems to have another separator. A delimiter that the user has named
    /// only has to occur.
    fn check_delimiter(&self, raw: &[u8]) -> Result<(), BadRow> {
        let unquoted = || raw.split(|byte| *byte == b'"').step_by(2).flatten();
        let count = |delimiter: u8| unquoted().filter(|byte| **byte == delimiter).count();
        let expected = self.delimiter();
        let own = count(expected.0);
        let others = COMMON_DELIMITERS.into_iter().filter(|other| *other != expected.0);
        match others.max_by_key(|other| count(*other)) {
            Some(other) if count(other) >= own.max(1) && (own == 0 || self.named.is_none()) => {
                Err(BadRow::OtherDelimiter { found: Delimiter(other), expected })
            }
            _ => Ok(()),
        }
    }

    /// Takes the parsed row, whose line is `number`, as the header, or else writes it to `json`.
    fn convert(&mut self, raw: &[u8], number: u64, json: &mut Vec<u8>) -> Result<(), BadRow> {
        match &self.header {
            None => self.check_delimiter(raw)?,
            // A title looks like the header of one column, and only the rows show another separator.
            Some(header) if header.names.len() == 1 && self.named.is_none() => self
                .check_delimiter(raw)
                .map_err(|_| BadRow::MaybeTitle { header: header.number })?,
            Some(_) => {}
        }
        check_quotes(raw, &self.fields)?;
        // The row is text, and it was split at ASCII characters, so no byte is replaced.
        let fields = Vec::from_iter(self.fields.iter().map(String::from_utf8_lossy));
        let fields = Vec::from_iter(fields.iter().map(|field| &**field));
        match &self.header {
            Some(header) => header.write_object(&fields, json)?,
            None => self.header = Some(Header::new(number, &fields)?),
        }
        Ok(())
    }
}

impl<R: Read> Source for Rows<R> {
    fn read_line(&mut self, line: &mut Vec<u8>) -> Result<Option<u64>, Stop> {
        line.clear();
        let is_first = self.parser.position().byte() == 0;
        let Some(raw) = self.parse()? else { return Ok(None) };
        let mut raw = &raw[..];
        if is_first {
            raw = strip_bom(raw).map_err(|why| Stop::Encoding { number: 1, why })?;
        }
        let row = without_blank_lines(raw);
        let number = self.number + line_feeds(&raw[..raw.len() - row.len()]);
        self.number += line_feeds(raw);
        as_text(row, number)?;
        if is_first {
            check_text_ahead(&self.parser.get_ref().kept, self.number)?;
        }

        // In a table with one column, quotes tell an empty value from a blank line.
        let is_blank = if self.fields.len() > 1 {
            self.fields.iter().all(|field| field.trim_ascii().is_empty())
        } else {
            row.trim_ascii().is_empty()
        };
        if !is_blank {
            self.convert(row, number, line).map_err(|why| Stop::Row { number, why })?;
        }
        Ok(Some(number))
    }

    fn has_buffered_line(&self) -> bool {
        without_blank_lines(&self.parser.get_ref().kept).iter().any(is_line_end)
    }
}

impl Header {
    fn new(number: u64, fields: &[&str]) -> Result<Self, BadRow> {
        let mut seen = HashSet::new();
        for name in fields.iter().filter(|name| !name.is_empty()) {
            if name.trim() != *name {
                return Err(BadRow::PaddedName((*name).to_owned()));
            }
            if !seen.insert(name) {
                return Err(BadRow::DuplicateName((*name).to_owned()));
            }
        }
        let columns = fields.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        Ok(Self {
            number,
            names: fields[..columns].iter().map(|name| (*name).to_owned()).collect(),
        })
    }

    /// Writes a row as a JSON object, whose members are in the order of the columns.
    fn write_object(&self, fields: &[&str], json: &mut Vec<u8>) -> Result<(), BadRow> {
        let (header, columns) = (self.number, self.names.len());
        if fields.len() < columns {
            return Err(BadRow::Short { fields: fields.len(), columns, header });
        }
        let is_named = |index: usize| self.names.get(index).is_some_and(|name| !name.is_empty());
        if let Some(index) = (0..fields.len()).find(|at| !is_named(*at) && !fields[*at].is_empty())
        {
            return Err(BadRow::Unnamed { field: index + 1, header });
        }
        let members = || self.names.iter().zip(fields).filter(|(name, _)| !name.is_empty());
        // A single value may well equal the name of its column.
        if columns > 1
            && members().all(|(name, field)| name == field.trim_start_matches('\u{feff}'))
        {
            return Err(BadRow::RepeatedHeader);
        }
        let written = serde_json::Serializer::new(json).collect_map(members());
        written.expect("strings can be written to memory");
        Ok(())
    }
}

/// Checks that each field that starts with a quote in the `raw` row also ends with one, and has only
/// doubled ones in between.
fn check_quotes(mut raw: &[u8], fields: &ByteRecord) -> Result<(), BadRow> {
    for (index, field) in fields.iter().enumerate() {
        let mut length = field.len();
        if raw.starts_with(b"\"") {
            let parts = Vec::from_iter(field.split(|byte| *byte == b'"'));
            let quoted = [b"\"", &parts.join(&b"\"\""[..])[..], b"\""].concat();
            if !raw.starts_with(&quoted) {
                return Err(BadRow::Quote(index + 1));
            }
            length = quoted.len();
        }
        raw = raw.get(length + 1..).unwrap_or_default();
    }
    Ok(())
}

fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

fn without_blank_lines(bytes: &[u8]) -> &[u8] {
    &bytes[bytes.iter().take_while(|byte| is_line_end(byte)).count()..]
}

fn line_feeds(bytes: &[u8]) -> u64 {
    bytes.iter().filter(|byte| **byte == b'\n').count() as u64
}

#[cfg(test)]
mod tests {
    use crate::input::read_values;
    use crate::mapping::{LineFormat, Mapping};

    fn read(content: impl AsRef<[u8]>, delimiter: Option<&str>) -> (Vec<String>, String) {
        let delimiter = delimiter.map(|text| text.parse().unwrap());
        let mapping = Mapping { format: LineFormat::Csv, delimiter, ..Mapping::default() };
        read_values(content.as_ref(), &mapping)
    }

    #[test]
    fn a_table_gives_the_same_records_however_it_was_saved() {
        let expected = [r#"{"name":"Zoë","id":"007"}"#, r#"{"name":"","id":"2"}"#];
        for (content, delimiter) in [
            ("name,id\nZoë,007\n,2", None),
            ("\u{feff}name,id\r\nZoë,007\r\n,2\r\n\r\n", None),
            ("name,id\rZoë,007\r,2\r", None),
            ("\u{feff}\"name\",\"id\"\n\"Zoë\",\"007\"\n\"\",\"2\"", None),
            ("\n,,,\n,name,id,\n,Zoë,007,\n,,,\n \n,,2\n", None),
            ("name;id\nZoë;007\n;2\n", Some(";")),
            ("name\tid\nZoë\t007\n\t2\n", Some("tab")),
        ] {
            let (values, error) = read(content, delimiter);
            assert_eq!(values, expected, "{content:?}: {error}");
            assert_eq!(error, "");
        }
    }

    #[test]
    fn fields_keep_their_text() {
        for (content, delimiter, expected) in [
            ("a,b\n\"1,\"\"2\"\"\r\n3\", 5\" \n", None, r#"{"a":"1,\"2\"\r\n3","b":" 5\" "}"#),
            ("\"a;b\"\nc;d\n", Some(","), r#"{"a;b":"c;d"}"#),
            ("a;b,c\n1;2,3\n", Some(";"), r#"{"a":"1","b,c":"2,3"}"#),
            ("a\na\n", None, r#"{"a":"a"}"#),
        ] {
            let (values, error) = read(content, delimiter);
            assert_eq!(values, [expected], "{content:?}: {error}");
        }
    }

    #[test]
    fn reading_stops_at_the_line_that_is_ambiguous() {
        for (content, records, expected) in [
            (
                &b"a;b\n1;2\n"[..],
                0,
                "line 1 has ';' as its separator, not ','; use --delimiter ';'",
            ),
            (b"\"a\"\t\"b\"\n1\t2\n", 0, "use --delimiter 'tab'"),
            (b"a;price, EUR\nx;1,5\n", 0, "use --delimiter ';'"),
            (b"Report\n\na,b\n1,2\n", 0, "line 3 has a value in field 2"),
            (b"Report,\na,b\n1,2\n", 0, "remove any title"),
            (b"Report\na;b\n1;2\n", 0, "remove any title"),
            (b"a,b\n\"\",\"\"\n1\n", 0, "line 3 has only 1"),
            (b"a,a\n1,2\n", 0, "names the column \"a\" twice"),
            (b"a, b\n1, 2\n", 0, "spaces around the column name \" b\""),
            (b"a,b\r\n\"1\r\n\",2\r\n\r\n3\r\n", 1, "line 5 has only 1 of the 2 fields"),
            (b"a,b\n1,2\n3,4,5\n", 1, "line 3 has a value in field 3"),
            (b"a,b\n1,\"2\n3,4\n", 0, "line 2 opens a quote in field 2"),
            (b"a,b\n1,\"2\n3,\"4\"\n", 0, "line 2 opens a quote in field 2"),
            (b"a,b\n1,2\n\xef\xbb\xbfa,b\n", 1, "line 3 repeats the header"),
            (b"a,b\n1,2\n3,Zo\xeb\n", 0, "line 3 is not UTF-8 text"),
            (b"\xff\xfea\0,\0b\0\n\0", 0, "encoded as UTF-16"),
        ] {
            let (values, error) = read(content, None);
            assert!(error.contains(expected), "{}: {error}", content.escape_ascii());
            assert_eq!(values.len(), records, "{error}");
        }
        assert!(read("a,b\n1,2\n", Some(";")).1.contains("use --delimiter ','"));
    }

    #[test]
    fn rows_may_cross_the_ends_of_the_buffer() {
        let (values, error) = read(format!("a,b\r\n{}", "1,\"2\"\"\"\r\n".repeat(30_000)), None);
        assert_eq!(values, vec![r#"{"a":"1","b":"2\""}"#; 30_000], "{error}");
    }
}
