//! The logs of modules: the newest lines of each deployment, bounded in bytes.

use std::collections::VecDeque;

use logmill_model::{LogLevel, Message, Timestamp};
use logmill_wire::ModuleLogLine;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::limits::MODULE_LOG_BYTES_MAX;
use crate::modules::failures::RecentFailures;
use crate::modules::malformed::RecentShare;

/// The approximate memory of a log line in addition to its text, in bytes.
const LINE_OVERHEAD_BYTES: usize = 160;

/// An upper estimate of how many lines a log gets per millisecond, on average. The line numbers of
/// a new log start at this multiple of the time.
const LINES_PER_MS_MAX: u64 = 1000;

/// The log of one deployment.
#[derive(Debug, Default)]
pub struct ModuleLog {
    lines: Mutex<Lines>,
    written: Notify,
    /// The deployment's most recent failed attempts, which the module's own lines do not displace.
    pub failures: RecentFailures,
    /// The share of malformed records among those that the deployment has recently handled.
    pub malformed: RecentShare,
}

#[derive(Debug, Default)]
struct Lines {
    kept: VecDeque<ModuleLogLine>,
    bytes: usize,
    /// The number of the next line.
    next: u64,
}

impl ModuleLog {
    /// Creates a log that starts at `time`. Its line numbers exceed those of any earlier log, so a
    /// following reader continues across a restart.
    pub(crate) fn starting_at(time: Timestamp) -> Self {
        let lines = Lines { next: time.0.saturating_mul(LINES_PER_MS_MAX), ..Lines::default() };
        Self { lines: Mutex::new(lines), ..Self::default() }
    }

    /// Adds a line, and removes the oldest ones if the log is too large. `at` is the record that
    /// the line is about, if any.
    pub fn write(&self, ts: Timestamp, level: LogLevel, at: Option<&Message>, text: &str) {
        let mut lines = self.lines.lock();
        let line = ModuleLogLine {
            sequence: lines.next,
            ts,
            level,
            topic: at.map(|message| message.topic.to_string()),
            partition: at.map(|message| message.partition),
            offset: at.and_then(|message| message.offset),
            attempt: at.map(|message| message.attempt),
            text: text.to_owned(),
        };
        lines.next += 1;
        lines.bytes += LINE_OVERHEAD_BYTES + line.text.len();
        lines.kept.push_back(line);
        while lines.bytes > MODULE_LOG_BYTES_MAX {
            let Some(oldest) = lines.kept.pop_front() else { break };
            lines.bytes -= LINE_OVERHEAD_BYTES + oldest.text.len();
        }
        drop(lines);
        self.written.notify_waiters();
    }

    /// Removes all lines and recent failures, since any of them may quote an erased record. Leaves
    /// one line that gives the `reason`.
    pub fn clear(&self, ts: Timestamp, reason: &str) {
        {
            let mut lines = self.lines.lock();
            lines.kept.clear();
            lines.bytes = 0;
        }
        self.failures.clear();
        self.write(ts, LogLevel::Info, None, &format!("the earlier lines were removed: {reason}"));
    }

    /// Returns the part of a failure's `detail` that a producer or subscriber may see: its first
    /// line, without a source position. The rest, such as a stack trace with source code, is only
    /// for those who may read the log, so the whole detail is logged.
    pub fn withhold_trace(&self, ts: Timestamp, at: Option<&Message>, detail: &str) -> String {
        let first = detail.split_once('\n').map_or(detail, |(first, _)| first);
        let shown =
            logmill_model::split_source_position(first).map_or(first, |(message, _)| message);
        if shown == detail {
            return detail.to_owned();
        }

        // The SDKs for Python and TypeScript log a more complete trace themselves.
        let is_logged =
            self.lines.lock().kept.back().is_some_and(|last| {
                last.text.starts_with(first) && last.text.len() >= detail.len()
            });
        if !is_logged {
            self.write(ts, LogLevel::Error, at, &format!("a call failed: {detail}"));
        }
        shown.to_owned()
    }

    /// Returns at most `max` lines after number `after`, or from the oldest if that is `None`.
    pub fn read(&self, after: Option<u64>, max: usize) -> Vec<ModuleLogLine> {
        let lines = self.lines.lock();
        let first = after.map_or(0, |after| after.saturating_add(1));
        lines.kept.iter().filter(|line| line.sequence >= first).take(max).cloned().collect()
    }

    /// Reads this shard's part of a log that is merged from several shards. Returns the lines as
    /// [`read`](Self::read) does, and a number below which this part has no further line, now or
    /// later.
    ///
    /// Also raises the numbers of future lines to at least `floor`.
    pub fn read_part(
        &self,
        after: Option<u64>,
        max: usize,
        floor: u64,
    ) -> (Vec<ModuleLogLine>, u64) {
        let next = {
            let mut lines = self.lines.lock();
            lines.next = lines.next.max(floor);
            lines.next
        };
        let lines = self.read(after, max);
        let end = match lines.last() {
            Some(last) if lines.len() == max => last.sequence + 1,
            _ => next,
        };
        (lines, end)
    }

    /// Returns at most `max` lines after number `after`, and waits until there is at least one.
    pub async fn next(&self, after: Option<u64>, max: usize) -> Vec<ModuleLogLine> {
        loop {
            let written = self.written.notified();
            let mut written = std::pin::pin!(written);
            // Enabled before reading, so that a line written in between is not missed.
            written.as_mut().enable();
            let lines = self.read(after, max);
            if !lines.is_empty() {
                return lines;
            }
            written.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_lines_are_removed_at_the_size_limit() {
        let log = ModuleLog::default();
        let text = "x".repeat(10_000);
        for ts in 0..1000 {
            log.write(Timestamp(ts), LogLevel::Info, None, &text);
        }
        let kept = log.read(None, usize::MAX);
        assert!((50..=104).contains(&kept.len()), "{}", kept.len());
        assert_eq!(kept.last().unwrap().sequence, 999);
        assert_eq!(log.read(Some(998), 10).len(), 1);
    }

    #[test]
    fn a_withheld_trace_is_logged_once() {
        let log = ModuleLog::default();
        let ts = Timestamp(1);
        log.write(ts, LogLevel::Error, None, "first\n  outer\n  inner");
        for (detail, shown, lines) in [
            ("first\n  inner", "first", 1),
            ("alone", "alone", 1),
            ("other\n  inner", "other", 2),
            ("no (src/lib.rs:4)", "no", 3),
        ] {
            assert_eq!(log.withhold_trace(ts, None, detail), shown);
            assert_eq!(log.read(None, 10).len(), lines, "{detail}");
        }
    }

    #[test]
    fn a_following_reader_gets_the_lines_after_a_restart() {
        let before = ModuleLog::starting_at(Timestamp(5));
        let after = Timestamp(6);
        (0..100).for_each(|_| before.write(after, LogLevel::Info, None, "before"));
        let last = before.read(None, usize::MAX).pop().map(|line| line.sequence);
        let log = ModuleLog::starting_at(after);
        log.write(after, LogLevel::Info, None, "after");
        assert_eq!(log.read(last, 10).len(), 1);
    }

    #[test]
    fn no_later_line_is_below_the_end_of_a_part() {
        let log = ModuleLog::default();
        (0..3).for_each(|_| log.write(Timestamp(1), LogLevel::Info, None, "early"));
        assert_eq!(log.read_part(None, 2, 50).1, 2);
        assert_eq!(log.read_part(Some(1), 2, 0).1, 50);
        log.write(Timestamp(1), LogLevel::Info, None, "late");
        assert_eq!(log.read(Some(2), 2)[0].sequence, 50);
    }

    #[tokio::test]
    async fn a_reader_at_the_end_is_woken_by_the_next_line() {
        let log = ModuleLog::default();
        let (lines, ()) = tokio::join!(log.next(None, 10), async {
            tokio::task::yield_now().await;
            log.write(Timestamp(1), LogLevel::Warn, None, "odd");
        });
        assert_eq!(lines[0].text, "odd");
    }
}
