//! Collects the log lines that a module's code, the *guest*, writes during one call, up to a size
//! limit.
//!
//! They come from the host's `log` function, and from stdout and stderr.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_model::LogLevel;
use parking_lot::{Mutex, MutexGuard};

/// The bytes that each line counts for besides its text, so that empty lines are limited too.
const LINE_OVERHEAD_BYTES: u64 = 16;
/// The maximum number of logged warnings that are added to the description of a trap. Most
/// languages explain an error in two or three lines.
const WARNINGS_MAX: usize = 3;
/// The maximum length in bytes of each warning that is added to the description of a trap.
const WARNING_BYTES_MAX: usize = 200;

/// The log entries of one call, in order, until they are forwarded.
#[derive(Debug)]
pub(crate) struct Lines {
    lines: Vec<(LogLevel, String)>,
    bytes_max: u64,
    bytes: u64,
    /// The number of lines that were truncated or dropped because of the limit.
    dropped: u64,
    /// The bytes printed to stdout and to stderr since their last line break, indexed by
    /// [`Printed`].
    unfinished: [Vec<u8>; 2],
    /// Whether the last entry came from stderr, so that the next line of stderr continues it.
    ends_with_stderr: bool,
}

/// The stream that a guest prints to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Printed {
    /// Stdout, whose lines are logged at the level `info`.
    Out,
    /// Stderr, which is logged at the level `warn`. Consecutive lines form one entry, since they
    /// usually are a stack trace.
    Err,
}

impl Printed {
    fn level(self) -> LogLevel {
        match self {
            Self::Out => LogLevel::Info,
            Self::Err => LogLevel::Warn,
        }
    }
}

/// The log lines of an instance, shared with its stdout and stderr streams. Only the instance's
/// thread locks them, so the lock is uncontended.
#[derive(Debug, Clone)]
pub(crate) struct SharedLines {
    lines: Arc<Mutex<Lines>>,
    /// Whether the lines were locked since they were last forwarded. This saves the lock for the
    /// many attempts that log nothing.
    is_used: Arc<AtomicBool>,
}

impl SharedLines {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { lines: Arc::new(Mutex::new(Lines::new(bytes_max))), is_used: Arc::default() }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Lines> {
        self.is_used.store(true, Ordering::Relaxed);
        self.lines.lock()
    }

    /// Passes all lines of an attempt to `log`, including unfinished ones, and resets the limit.
    #[inline]
    pub(crate) fn forward(&self, log: &mut dyn FnMut(LogLevel, &str)) {
        if self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(false, Ordering::Relaxed);
            let mut lines = self.lines.lock();
            lines.finish();
            lines.forward(log);
        }
    }
}

impl Lines {
    fn new(bytes_max: u64) -> Self {
        Self {
            lines: Vec::new(),
            bytes_max,
            bytes: 0,
            dropped: 0,
            unfinished: [Vec::new(), Vec::new()],
            ends_with_stderr: false,
        }
    }

    /// Adds a log entry, or as much of it as the limit allows. An entry that does not fit entirely
    /// counts as dropped.
    pub(crate) fn push(&mut self, level: LogLevel, mut text: String) {
        self.ends_with_stderr = false;
        let room = self.bytes_max.saturating_sub(self.bytes + LINE_OVERHEAD_BYTES);
        if room == 0 {
            self.dropped += 1;
            return;
        }
        if text.len() as u64 > room {
            text.truncate(text.floor_char_boundary(room as usize));
            self.dropped += 1;
        }
        self.bytes += LINE_OVERHEAD_BYTES + text.len() as u64;
        self.lines.push((level, text));
    }

    /// Adds bytes that the guest has printed. A line becomes a log entry at its line break, or at
    /// the end of the call.
    pub(crate) fn print(&mut self, to: Printed, bytes: &[u8]) {
        let mut unfinished = mem::take(&mut self.unfinished[to as usize]);
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            let room = self.bytes_max.saturating_sub(self.bytes + unfinished.len() as u64);
            let fits = usize::try_from(room).unwrap_or(usize::MAX).min(part.len());
            unfinished.extend_from_slice(&part[..fits]);
            if part.ends_with(b"\n") {
                self.print_line(to, &unfinished);
                unfinished.clear();
            }
        }
        self.unfinished[to as usize] = unfinished;
    }

    /// Adds a complete printed line as a log entry, or appends it to the previous entry if both are
    /// from stderr.
    fn print_line(&mut self, to: Printed, bytes: &[u8]) {
        let text = String::from_utf8_lossy(bytes);
        let text = text.trim_end_matches(['\n', '\r']);
        let is_stderr = to == Printed::Err;
        let continues = is_stderr && self.ends_with_stderr;
        // A Rust panic starts with an empty line.
        if is_stderr && !continues && text.is_empty() {
            return;
        }

        let count = self.lines.len();
        self.push(to.level(), text.to_owned());
        self.ends_with_stderr = is_stderr && self.lines.len() > count;
        if continues
            && self.ends_with_stderr
            && let Some((_, line)) = self.lines.pop()
            && let Some((_, entry)) = self.lines.last_mut()
        {
            entry.push('\n');
            entry.push_str(&line);
        }
    }

    /// Returns the last log entry if the panic hook of the Rust SDK wrote it, joined into one line:
    /// `panicked at src/lib.rs:7:5: MESSAGE`.
    pub(crate) fn last_panic(&self) -> Option<String> {
        let (level, text) = self.lines.last()?;
        let is_panic = *level == LogLevel::Error && text.starts_with("panicked at ");
        is_panic.then(|| text.replacen(":\n", ": ", 1))
    }

    /// Joins the last few lines that were logged as warnings or errors into one short text. It is
    /// empty if there are none.
    pub(crate) fn last_warnings(&self) -> String {
        let mut last: Vec<_> = self
            .lines
            .iter()
            .rev()
            .filter(|(level, _)| *level >= LogLevel::Warn)
            .flat_map(|(_, text)| text.lines().rev())
            .filter(|line| !line.trim().is_empty() && !line.contains("RUST_BACKTRACE"))
            .take(WARNINGS_MAX)
            .map(|line| &line[..line.floor_char_boundary(WARNING_BYTES_MAX)])
            .collect();
        last.reverse();
        last.join(" / ")
    }

    /// Adds the printed lines that have no line break yet as log entries.
    pub(crate) fn finish(&mut self) {
        for to in [Printed::Out, Printed::Err] {
            let unfinished = mem::take(&mut self.unfinished[to as usize]);
            if !unfinished.is_empty() {
                self.print_line(to, &unfinished);
            }
        }
    }

    /// Passes each entry to `log` and removes it, followed by a warning if some were dropped. The
    /// next call has the whole limit again.
    pub(crate) fn forward(&mut self, log: &mut dyn FnMut(LogLevel, &str)) {
        self.bytes = 0;
        self.ends_with_stderr = false;
        for (level, text) in self.lines.drain(..) {
            log(level, &text);
        }
        if self.dropped > 0 {
            let dropped = self.dropped;
            let max = self.bytes_max;
            log(
                LogLevel::Warn,
                &format!("{dropped} lines were truncated or dropped: a call may log {max} bytes"),
            );
            self.dropped = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(lines: &mut Lines) -> Vec<(LogLevel, String)> {
        let mut all = Vec::new();
        lines.finish();
        lines.forward(&mut |level, text| all.push((level, text.to_owned())));
        all
    }

    #[test]
    fn lines_beyond_the_limit_are_dropped_and_counted() {
        let mut lines = Lines::new(100);
        lines.push(LogLevel::Info, "a".repeat(50));
        lines.push(LogLevel::Info, "é".repeat(50));
        for _ in 0..1_000_000 {
            lines.push(LogLevel::Info, String::new());
        }
        let all = forwarded(&mut lines);
        assert_eq!(all[0].1, "a".repeat(50));
        assert_eq!(all[1].1, "é".repeat(9), "cut at the bound, not inside a character");
        assert_eq!(all.len(), 3, "the empty lines count too");
        assert_eq!(all[2].0, LogLevel::Warn);
        assert!(all[2].1.starts_with("1000001 lines were truncated or dropped"), "{}", all[2].1);
        assert_eq!(forwarded(&mut lines), []);
    }

    #[test]
    fn printed_text_becomes_lines() {
        let mut lines = Lines::new(1000);
        lines.print(Printed::Out, b"one\ntw");
        lines.print(Printed::Err, b"bad \xff\r\n\nrest");
        lines.print(Printed::Out, b"o\n");
        assert_eq!(lines.last_warnings(), "bad \u{fffd}");
        let expected = [
            (LogLevel::Info, "one"),
            (LogLevel::Warn, "bad \u{fffd}\n"),
            (LogLevel::Info, "two"),
            (LogLevel::Warn, "rest"),
        ];
        assert_eq!(forwarded(&mut lines), expected.map(|(level, text)| (level, text.to_owned())));
    }

    #[test]
    fn consecutive_lines_of_stderr_are_one_entry() {
        let mut lines = Lines::new(1000);
        lines.push(LogLevel::Warn, "logged\n  at a".to_owned());
        lines.print(Printed::Err, b"\npanicked at a.rs:1:\n");
        lines.print(Printed::Err, b"why\n  frame");
        let expected = ["logged\n  at a", "panicked at a.rs:1:\nwhy\n  frame"];
        assert_eq!(forwarded(&mut lines), expected.map(|text| (LogLevel::Warn, text.to_owned())));
        lines.print(Printed::Err, b"next call\n");
        assert_eq!(forwarded(&mut lines), [(LogLevel::Warn, "next call".to_owned())]);
        lines.print(Printed::Err, &b"line\n".repeat(1000));
        let all = forwarded(&mut lines);
        assert!(all.len() == 2 && all[0].1.len() <= 1000, "{all:?}");
    }

    #[test]
    fn a_panic_counts_only_as_the_last_entry() {
        let mut lines = Lines::new(1000);
        lines.push(LogLevel::Error, "panicked at a.rs:1:2:\nunequal:\n  left".to_owned());
        assert_eq!(lines.last_panic().as_deref(), Some("panicked at a.rs:1:2: unequal:\n  left"));
        lines.push(LogLevel::Error, "later".to_owned());
        assert_eq!(lines.last_panic(), None);
    }

    #[test]
    fn an_endless_line_is_limited() {
        let mut lines = Lines::new(1000);
        for _ in 0..1000 {
            lines.print(Printed::Out, &[b'x'; 4096]);
        }
        let all = forwarded(&mut lines);
        assert!(all[0].1.len() <= 1000, "{}", all[0].1.len());
    }
}
