//! Reads records from a file or stdin, on a separate thread.
//!
//! A [`Source`] splits the input into lines, as its format demands, and the [`Mapping`] converts
//! each to a record. **A source never guesses**: where a file can be read in two ways, it stops
//! with an error that names the remedy.
//!
//! The thread forwards records in *groups* of whatever it could read without blocking, so a slow
//! pipe is forwarded line by line and a file in large chunks. Groups and lines are size-limited,
//! which bounds the queue in bytes.
//!
//! A *pointer* is a JSON pointer that selects a record's key, value or header from its line. Each
//! pointer to a key or header must match one of the first lines, so a misspelled one is an error
//! before anything is produced. So is a binary file in the format `text`.

mod lines;
mod rows;
mod values;

use std::fs::File;
use std::io::{self, Read, Seek as _, Write as _};
use std::path::Path;

use anyhow::Context as _;
use logmill_model::{NotUtf8, Record};
use logmill_task::{Canceled, TaskFuture, blocking};
use tempfile::SpooledTempFile;
use tokio::sync::mpsc;

use crate::Result;
use crate::mapping::{BadLine, LineFormat, Mapping};
use crate::pointer_misses::PointerMisses;
use lines::{BadLayout, Lines};
pub(crate) use rows::Delimiter;
use rows::{BadRow, Rows};
use values::Values;

/// Maximum length of a line, a row or an input in the format `json`, in bytes. It exceeds the
/// largest record, since a line may encode its record, or have more than the pointers select.
const LINE_BYTES_MAX: u64 = 48 << 20;
/// The total size of its lines at which a group is forwarded, in bytes. It is also the size of the
/// read buffer.
const GROUP_BYTES: usize = 64 << 10;
/// Maximum number of groups that wait for the command to take them.
const GROUPS_MAX: usize = 8;
/// The number of initial lines within which each pointer to a key or header must match at least
/// once.
const CHECKED_LINES_MAX: u64 = 1000;
/// The number of bytes kept in memory while the initial lines are checked for pointer matches. The
/// rest spills to a temporary file.
const CHECKED_BYTES_IN_MEMORY: usize = 16 << 20;

/// The error that stops reading before the end of the input.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Stop {
    #[error("{unit} {number} {why}")]
    Line { unit: &'static str, number: u64, why: BadLine },
    #[error("line {number} {why}")]
    Layout { number: u64, why: BadLayout },
    #[error("line {number} {why}")]
    Row { number: u64, why: BadRow },
    #[error("line {number} is {why}")]
    Encoding { number: u64, why: NotUtf8 },
    #[error(
        "line {number} is not UTF-8 text (save a text file as UTF-8, convert a binary or compressed file first, or use `logmill produce --format lines` to split any bytes at newlines)"
    )]
    NotText { number: u64 },
    #[error("the input is not JSON ({0})")]
    NotJson(serde_json::Error),
    #[error(
        "the format json reads at most {LINE_BYTES_MAX} bytes; put each value on one line, as `jq -c '.[]'` does for an array, and use the format ndjson"
    )]
    LongJson,
    #[error("line {number} has more than {LINE_BYTES_MAX} bytes")]
    LongLine { number: u64 },
    #[error("cannot read line {number}: {why}")]
    Io { number: u64, why: io::Error },
    /// None of the first `lines` lines matches these `pointers`.
    #[error("{} {pointers}; correct the pointer, or remove it", none_of(*.lines))]
    NeverFound { lines: u64, pointers: String },
}

/// Returns the start of the message for pointers that none of the first `lines` lines matches.
fn none_of(lines: u64) -> String {
    match lines {
        1 => "the first line has no".to_owned(),
        lines => format!("none of the first {lines} lines has"),
    }
}

/// A record, with the number of the input line that it came from.
#[derive(Debug)]
pub(crate) struct Line {
    /// The line's number in the input, from 1; see [`Records::unit`].
    pub(crate) number: u64,
    pub(crate) record: Record,
}

/// The records of a file or of stdin, in order, as a background thread reads them.
pub(crate) struct Records {
    groups: mpsc::Receiver<Result<Vec<Line>, Stop>>,
    /// The thread that reads, until the end of the input.
    reading: Option<TaskFuture<'static, Result<PointerMisses, Canceled>>>,
    misses: PointerMisses,
    unit: &'static str,
}

impl Records {
    /// Opens a file, or stdin if the path is `-`, and starts reading.
    pub(crate) fn open(path: &Path, mapping: Mapping) -> Result<Self> {
        if path == Path::new("-") {
            return Ok(Self::read(Box::new(io::stdin()), mapping));
        }
        let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Self::read(Box::new(file), mapping))
    }

    fn read(bytes: Box<dyn Read + Send>, mapping: Mapping) -> Self {
        let unit = unit(mapping.format);
        let (sender, groups) = mpsc::channel(GROUPS_MAX);
        let reading = blocking(move || {
            let checked = checked(bytes, &mapping);
            let read = checked.and_then(|bytes| Reader::new(bytes, &mapping).forward(&sender));
            read.unwrap_or_else(|stop| {
                // An error means that the receiver was dropped.
                let _ = sender.blocking_send(Err(stop));
                PointerMisses::default()
            })
        });
        Self { groups, reading: Some(Box::pin(reading)), misses: PointerMisses::default(), unit }
    }

    /// Returns what the number of a [`Line`] counts: `line`, or `value` in the format `json`, where
    /// a line of the file may have many.
    pub(crate) fn unit(&self) -> &'static str {
        self.unit
    }

    /// Returns the next group of records, or `None` at the end of the input.
    pub(crate) async fn next(&mut self) -> Option<Result<Vec<Line>, Stop>> {
        let group = self.groups.recv().await;
        if group.is_none() {
            self.join().await;
        }
        group
    }

    /// Reads all records up to the end of the input.
    pub(crate) async fn read_all(mut self) -> Result<Vec<Line>, Stop> {
        let mut lines = Vec::new();
        while let Some(group) = self.next().await {
            lines.extend(group?);
        }
        Ok(lines)
    }

    /// Waits for the end of the input, and returns how many lines each pointer did not match.
    pub(crate) async fn misses(mut self) -> PointerMisses {
        self.join().await;
        self.misses
    }

    /// Waits for the thread. Its panic continues here, and so never looks like the end of the input.
    async fn join(&mut self) {
        if let Some(reading) = &mut self.reading {
            // An error means that the process is exiting.
            self.misses = reading.await.unwrap_or_default();
            self.reading = None;
        }
    }
}

fn unit(format: LineFormat) -> &'static str {
    if format == LineFormat::Json { "value" } else { "line" }
}

/// Checks that each pointer to a key or header matches one of the first lines of `source`. Returns
/// a reader that yields all of `source` again, including those lines.
fn checked(
    mut source: Box<dyn Read + Send>,
    mapping: &Mapping,
) -> Result<Box<dyn Read + Send>, Stop> {
    if !mapping.has_optional_pointers() {
        return Ok(source);
    }
    let mut seen = SpooledTempFile::new(CHECKED_BYTES_IN_MEMORY);
    let copied = Tee { from: &mut source, to: &mut seen };
    Reader::new(copied, mapping).check_pointers()?;
    seen.rewind().map_err(|why| Stop::Io { number: 1, why })?;
    Ok(Box::new(seen.chain(source)))
}

/// A reader that also writes everything that it reads to a temporary file.
struct Tee<'a, R> {
    from: R,
    to: &'a mut SpooledTempFile,
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.from.read(buffer)?;
        self.to.write_all(&buffer[..bytes])?;
        Ok(bytes)
    }
}

/// Splits an input of one format into the lines that a [`Mapping`] converts.
trait Source {
    /// Replaces the content of `line` by the next line, and returns its number, or `None` at the end
    /// of the input. A part of the input without a record yields a blank line.
    fn read_line(&mut self, line: &mut Vec<u8>) -> Result<Option<u64>, Stop>;

    /// Whether the next line can be read without waiting for the input.
    fn has_buffered_line(&self) -> bool;
}

/// Converts the lines of a source to records.
struct Reader<'a> {
    source: Box<dyn Source + 'a>,
    mapping: &'a Mapping,
    /// The line that was read last.
    line: Vec<u8>,
    misses: PointerMisses,
}

/// The result of reading one line.
enum Piece {
    /// A line with a record, and the line's length in bytes.
    Line(Line, usize),
    /// A blank line that the format skips, or the header of a table.
    Blank,
    /// The end of the input.
    End,
}

impl<'a> Reader<'a> {
    fn new(bytes: impl Read + 'a, mapping: &'a Mapping) -> Self {
        let source: Box<dyn Source + 'a> = match mapping.format {
            LineFormat::Csv => Box::new(Rows::new(bytes, mapping.delimiter)),
            LineFormat::Json => Box::new(Values::new(bytes)),
            LineFormat::Text | LineFormat::Lines | LineFormat::Ndjson | LineFormat::Record => {
                Box::new(Lines::new(bytes, mapping))
            }
        };
        Self { source, mapping, line: Vec::new(), misses: PointerMisses::default() }
    }

    /// Reads until each pointer to a key or header has matched a line. Fails if one has not within
    /// [`CHECKED_LINES_MAX`] lines, or by the end of the input.
    fn check_pointers(mut self) -> Result<(), Stop> {
        let mut read = 0;
        loop {
            read += 1;
            let is_end = matches!(self.line()?, Piece::End) || read == CHECKED_LINES_MAX;
            let lines = self.misses.lines();
            let pointers = self.misses.never_found();
            match (lines, pointers.is_empty()) {
                (1.., true) => return Ok(()),
                (1.., false) if is_end => {
                    return Err(Stop::NeverFound { lines, pointers: pointers.join(" or ") });
                }
                // Blank lines only.
                (0, _) if is_end => return Ok(()),
                _ => {}
            }
        }
    }

    /// Sends all records to `to` in groups, until the input ends or the receiver is dropped. A
    /// group holds the lines that can be read without blocking.
    fn forward(
        mut self,
        to: &mpsc::Sender<Result<Vec<Line>, Stop>>,
    ) -> Result<PointerMisses, Stop> {
        // Returns whether the receiver still exists, or there was nothing to send.
        let send = |group: Vec<Line>| group.is_empty() || to.blocking_send(Ok(group)).is_ok();

        let mut group = Vec::new();
        let mut group_bytes = 0;
        loop {
            match self.line() {
                Ok(Piece::Blank) => {}
                Ok(Piece::Line(line, bytes)) => {
                    group.push(line);
                    group_bytes += bytes;
                }
                Ok(Piece::End) => {
                    send(group);
                    return Ok(self.misses);
                }
                Err(stop) => {
                    send(group);
                    return Err(stop);
                }
            }

            // Unless the next line is already buffered, it may take long to arrive.
            if group_bytes < GROUP_BYTES && self.source.has_buffered_line() {
                continue;
            }
            group_bytes = 0;
            if !send(std::mem::take(&mut group)) {
                return Ok(self.misses);
            }
        }
    }

    /// Reads the next line, and converts it to a record.
    fn line(&mut self) -> Result<Piece, Stop> {
        let Some(number) = self.source.read_line(&mut self.line)? else { return Ok(Piece::End) };
        match self.mapping.record(&self.line, &mut self.misses) {
            Ok(Some(record)) => Ok(Piece::Line(Line { number, record }, self.line.len() + 1)),
            Ok(None) => Ok(Piece::Blank),
            Err(why) => Err(Stop::Line { unit: unit(self.mapping.format), number, why }),
        }
    }
}

/// Returns `line`, whose number is `number`, as text.
fn as_text(line: &[u8], number: u64) -> Result<&str, Stop> {
    str::from_utf8(line).ok().filter(|text| !text.contains('\0')).ok_or(Stop::NotText { number })
}

/// Checks that the buffered `bytes`, which start with the line `number`, are text. The first line
/// of a binary file may happen to be, and must not become a record.
fn check_text_ahead(bytes: &[u8], number: u64) -> Result<(), Stop> {
    match first_binary_line(bytes) {
        Some(index) => Err(Stop::NotText { number: number + index as u64 }),
        None => Ok(()),
    }
}

/// Returns the index of the first line in `bytes` that has a NUL byte or invalid UTF-8. A character
/// that is cut off at the end does not count as invalid.
fn first_binary_line(bytes: &[u8]) -> Option<usize> {
    bytes.split_inclusive(|byte| *byte == b'\n').position(|line| {
        line.contains(&0) || str::from_utf8(line).is_err_and(|error| error.error_len().is_some())
    })
}

/// Reads a file, and returns the values of its records and the error that has ended it, if any.
#[cfg(test)]
fn read_values(content: &[u8], mapping: &Mapping) -> (Vec<String>, String) {
    let mut reader = Reader::new(content, mapping);
    let mut values = Vec::new();
    loop {
        match reader.line() {
            Ok(Piece::Line(Line { record, .. }, _)) => {
                values.push(String::from_utf8_lossy(&record.value.unwrap()).into_owned());
            }
            Ok(Piece::Blank) => {}
            Ok(Piece::End) => return (values, String::new()),
            Err(stop) => return (values, stop.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Returns one piece per read, as a pipe does.
    struct Pieces(VecDeque<&'static [u8]>);

    impl Read for Pieces {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let Some(piece) = self.0.pop_front() else { return Ok(0) };
            buffer[..piece.len()].copy_from_slice(piece);
            Ok(piece.len())
        }
    }

    async fn groups(
        pieces: &[&'static str],
        format: LineFormat,
    ) -> (Vec<Vec<String>>, Option<Stop>) {
        let pieces = pieces.iter().map(|piece| piece.as_bytes()).collect();
        let mapping = Mapping { format, ..Mapping::default() };
        let mut records = Records::read(Box::new(Pieces(pieces)), mapping);
        let mut groups = Vec::new();
        while let Some(group) = records.next().await {
            let text = |line: Line| {
                String::from_utf8(line.record.value.unwrap_or_default().to_vec()).unwrap()
            };
            match group {
                Ok(group) => groups.push(group.into_iter().map(text).collect()),
                Err(stop) => return (groups, Some(stop)),
            }
        }
        (groups, None)
    }

    #[tokio::test]
    async fn lines_are_forwarded_as_they_arrive_and_the_last_needs_no_newline() {
        let (groups, stop) = groups(&["a\nb\n", "c\nd", "e\n\nf"], LineFormat::Lines).await;
        assert_eq!(groups, [vec!["a", "b"], vec!["c"], vec!["de", ""], vec!["f"]]);
        assert!(stop.is_none());
    }

    #[tokio::test]
    async fn a_record_before_a_blank_line_does_not_wait_for_the_next_record() {
        let (groups, stop) = groups(&["1\n\n", "2\n"], LineFormat::Ndjson).await;
        assert_eq!(groups, [["1"], ["2"]]);
        assert!(stop.is_none());
    }

    #[tokio::test]
    async fn a_row_does_not_wait_for_the_next_one() {
        let (groups, stop) = groups(&["n\r\n1\r\n2\r\n", "3\r\n\r\n", "4"], LineFormat::Csv).await;
        let row = |n: u8| format!("{{\"n\":\"{n}\"}}");
        assert_eq!(groups, [vec![row(1), row(2)], vec![row(3)], vec![row(4)]]);
        assert!(stop.is_none());
    }

    #[tokio::test]
    async fn reading_stops_at_a_bad_line_after_the_good_ones_before_it() {
        let (groups, stop) = groups(&["1\n\n2\nthree\n4\n"], LineFormat::Ndjson).await;
        assert_eq!(groups, [vec!["1", "2"]]);
        assert!(stop.unwrap().to_string().starts_with("line 4 is not JSON"));
    }

    #[tokio::test]
    async fn text_may_be_split_anywhere_and_is_checked_to_its_end() {
        let pieces = Pieces([&b"a\n\xc3"[..], b"\xa9\n", b"\xc3"].into());
        let read = Records::read(Box::new(pieces), Mapping::default()).read_all().await;
        assert!(matches!(read, Err(Stop::NotText { number: 3 })), "{read:?}");
    }

    /// Reads lines with the key at /id and a header at /kind; returns the number of records, and
    /// the reported misses.
    async fn keyed(text: String) -> (usize, Vec<String>) {
        let pointer = |text: &str| text.parse().unwrap();
        let mapping = Mapping {
            key: Some(pointer("/id")),
            headers: vec![("kind".to_owned(), pointer("/kind"))],
            ..Mapping::default()
        };
        let mut records = Records::read(Box::new(io::Cursor::new(text)), mapping);
        let mut count = 0;
        while let Some(group) = records.next().await {
            match group {
                Ok(lines) => {
                    let numbers = lines.iter().map(|line| line.number as usize);
                    assert!(numbers.eq(count + 1..=count + lines.len()), "no line is lost");
                    count += lines.len();
                }
                Err(stop) => return (count, vec![stop.to_string()]),
            }
        }
        (count, records.misses().await.sentences().collect())
    }

    #[tokio::test]
    async fn a_pointer_without_a_match_in_the_first_thousand_lines_stops_before_any_record() {
        let both = "{\"id\":1,\"kind\":2}\n";
        let keyless = "{\"kind\":2}\n";
        let none = |lines, pointers| {
            let expected = format!("none of the first {lines} lines has {pointers}; correct");
            (0, expected)
        };
        for (text, (count, expected)) in [
            (keyless.repeat(3), none(3, "/id")),
            ("{}\n".repeat(3), none(3, "/id or /kind")),
            (keyless.repeat(1000) + both, none(1000, "/id")),
            (keyless.repeat(999) + both, (1000, "999 of 1000 lines have no /id".to_owned())),
            (format!("{both}{}", keyless.repeat(2)), (3, "2 of 3 lines have no /id".to_owned())),
            (format!("{keyless}nonsense\n{both}"), (0, "line 2 is not JSON".to_owned())),
        ] {
            let (forwarded, reported) = keyed(text).await;
            assert_eq!(forwarded, count, "{reported:?}");
            assert!(matches!(&reported[..], [one] if one.starts_with(&expected)), "{reported:?}");
        }
        assert_eq!(keyed(both.repeat(2)).await, (2, vec![]));
        assert_eq!(keyed("\n".repeat(2000)).await, (0, vec![]));
    }

    #[tokio::test]
    async fn an_endless_line_is_not_read_into_memory() {
        let endless = io::repeat(b'x');
        let mut records = Records::read(Box::new(endless), Mapping::default());
        let stop = records.next().await.unwrap().unwrap_err();
        assert!(matches!(stop, Stop::LongLine { number: 1 }));
    }
}
