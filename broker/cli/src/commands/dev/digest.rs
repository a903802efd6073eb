//! Decides which events `logmill dev` prints, so that a load of thousands of records takes a screen and
//! still shows each problem. Performs no IO.
//!
//! Events that differ only in their values, such as offsets and amounts, have the same *kind*. The
//! first few of each kind are printed, and the rest are counted and summarized. A *burst* of events ends
//! after a pause, and the next one starts afresh. So someone who sends records by hand sees each.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use logmill_model::{DeploymentName, FailureReason, LogLevel, cause_of, counted};
use logmill_wire::{ModuleLogLine, TracedDecision, TracedVerdict};

/// The number of events of each kind that are printed in a burst.
const SHOWN_PER_KIND: u64 = 3;
/// The number of kinds of log lines that are told apart for each module and level. Each level has its
/// own limit, so that a talkative module does not hide its errors.
const KINDS_PER_LEVEL: usize = 10;
/// The pause that ends a burst.
const PAUSE: Duration = Duration::from_secs(2);
/// The interval between two summaries while a burst continues.
pub(super) const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);

/// What the events of one kind have in common, besides their module.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Attempts with this outcome, such as `retry (error)`.
    Outcome(String),
    /// Log lines with this level and [cause](cause_of). The cause is `None` for all lines beyond
    /// [`KINDS_PER_LEVEL`].
    Log(LogLevel, Option<String>),
}

/// The numbers of the events of one kind in the current burst.
#[derive(Debug, Default)]
struct Tally {
    seen: u64,
    /// The number of events that were neither printed nor summarized yet.
    omitted: u64,
}

/// The events of the current burst, by module and kind.
#[derive(Debug)]
pub(super) struct Digest {
    tallies: BTreeMap<DeploymentName, BTreeMap<Kind, Tally>>,
    last_event: Instant,
    /// When the last summary was due, or the burst began.
    last_summary: Instant,
}

impl Digest {
    pub(super) fn new(now: Instant) -> Self {
        Self { tallies: BTreeMap::new(), last_event: now, last_summary: now }
    }

    /// Counts an attempt of a module, and returns whether to print it.
    pub(super) fn admits_decision(
        &mut self,
        module: &DeploymentName,
        decision: &TracedDecision,
        now: Instant,
    ) -> bool {
        self.admits(module, Kind::Outcome(outcome(decision)), now)
    }

    /// Counts a line of a module's log, and returns whether to print it.
    pub(super) fn admits_line(
        &mut self,
        module: &DeploymentName,
        line: &ModuleLogLine,
        now: Instant,
    ) -> bool {
        let mut kind = Kind::Log(line.level, Some(line_cause(&line.text)));
        if let Some(kinds) = self.tallies.get(module)
            && !kinds.contains_key(&kind)
        {
            let has_level =
                |kind: &&Kind| matches!(kind, Kind::Log(level, _) if *level == line.level);
            if kinds.keys().filter(has_level).count() >= KINDS_PER_LEVEL {
                kind = Kind::Log(line.level, None);
            }
        }
        self.admits(module, kind, now)
    }

    fn admits(&mut self, module: &DeploymentName, kind: Kind, now: Instant) -> bool {
        if self.tallies.is_empty() {
            self.last_summary = now;
        }
        self.last_event = now;

        let tally = self.tallies.entry(module.clone()).or_default().entry(kind).or_default();
        tally.seen += 1;
        if tally.seen > SHOWN_PER_KIND {
            tally.omitted += 1;
        }
        tally.seen <= SHOWN_PER_KIND
    }

    /// Returns the summary of the omitted log lines if it is due: at the end of a burst, and every
    /// [`SUMMARY_INTERVAL`] during one. Omitted attempts need none, since a module's counts include them.
    pub(super) fn summary(&mut self, now: Instant) -> Vec<String> {
        let has_ended = now.duration_since(self.last_event) >= PAUSE;
        if !has_ended && now.duration_since(self.last_summary) < SUMMARY_INTERVAL {
            return Vec::new();
        }
        self.last_summary = now;

        let mut lines = Vec::new();
        for (module, kinds) in &mut self.tallies {
            for (kind, tally) in kinds {
                let omitted = std::mem::take(&mut tally.omitted);
                let Kind::Log(level, cause) = kind else { continue };
                if omitted == 0 {
                    continue;
                }
                let more = counted(omitted, &format!("more {level} line"));
                lines.push(match cause {
                    Some(cause) => format!("{module}: {more} like: {cause}"),
                    None => format!("{module}: {more}; `logmill module logs {module}` shows them"),
                });
            }
        }
        if has_ended {
            self.tallies.clear();
        }
        lines
    }
}

/// Describes the outcome of an attempt, as in `done` or `retry (error)`.
pub(super) fn outcome(decision: &TracedDecision) -> String {
    match (decision.verdict, decision.reason) {
        (TracedVerdict::Waiting, _) => "made an HTTP call".to_owned(),
        (verdict, Some(reason)) => format!("{verdict} ({reason})"),
        (verdict, None) => verdict.to_string(),
    }
}

/// Returns the [cause](cause_of) of a log line. The broker logs a failure as `REASON: DETAIL`, perhaps
/// after `attempt failed: `, and those prefixes must not be taken for the type of an exception.
fn line_cause(text: &str) -> String {
    let failure = text.strip_prefix("attempt failed: ").unwrap_or(text);
    match failure.split_once(": ") {
        Some((reason, detail)) if reason.parse::<FailureReason>().is_ok() => {
            format!("{reason}: {}", cause_of(reason, detail))
        }
        _ => cause_of(FailureReason::Error.as_str(), text),
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::Timestamp;

    use super::*;

    fn admits(digest: &mut Digest, level: LogLevel, text: &str, now: Instant) -> bool {
        let line = ModuleLogLine {
            sequence: 0,
            ts: Timestamp::ZERO,
            level,
            topic: None,
            partition: None,
            offset: None,
            attempt: None,
            text: text.to_owned(),
        };
        digest.admits_line(&"m".parse().unwrap(), &line, now)
    }

    #[test]
    fn a_repeated_line_is_summarized_and_shown_again_after_a_pause() {
        let start = Instant::now();
        let mut digest = Digest::new(start);
        let text = |order| format!("attempt failed: error: KeyError: {order} (app.py:7)");
        let shown =
            (0..100).filter(|order| admits(&mut digest, LogLevel::Error, &text(*order), start));
        assert_eq!(shown.count(), 3);
        assert!(digest.summary(start + PAUSE / 2).is_empty());

        let summary = digest.summary(start + PAUSE);
        assert_eq!(summary, ["m: 97 more error lines like: error: KeyError: … (app.py:7)"]);
        assert!(admits(&mut digest, LogLevel::Error, &text(0), start + PAUSE));
    }

    #[test]
    fn a_long_burst_is_summarized_at_intervals() {
        let start = Instant::now();
        let mut digest = Digest::new(start);
        let mut shown = 0;
        for second in 0..60 {
            let now = start + Duration::from_secs(second);
            shown += usize::from(admits(&mut digest, LogLevel::Info, "tick", now));
            shown += digest.summary(now).len();
        }
        assert_eq!(shown, 3 + 5);
    }

    #[test]
    fn countless_different_lines_are_limited_and_hide_no_error() {
        let start = Instant::now();
        let mut digest = Digest::new(start);
        let shown =
            (1..100).filter(|n| admits(&mut digest, LogLevel::Info, &"x".repeat(*n), start));
        assert_eq!(shown.count(), KINDS_PER_LEVEL + 3);
        assert!(admits(&mut digest, LogLevel::Error, "broken", start));
    }
}
