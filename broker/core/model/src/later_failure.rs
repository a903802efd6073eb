//! The entries in the history of a dead letter that has failed more than once.
//!
//! An operator can *redrive* a dead letter, which processes its record again. If that fails too,
//! the new dead letter records the failure as a [`LaterFailure`].

use std::fmt;

use crate::{DeadLetter, RecordSource, Timestamp};

/// A failure of a record after it was redriven from a dead-letter topic.
///
/// The text form is `TIME REASON of DEPLOYMENT vVERSION at TOPIC/PARTITION@OFFSET after ATTEMPTS:
/// DETAIL`. An empty detail is omitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaterFailure {
    /// When the last attempt of this failure ended.
    pub failed_ts: Timestamp,
    /// Why the last attempt failed, as the name of a failure reason.
    pub reason: String,
    /// The name of the deployment that failed to process the record.
    pub deployment: String,
    /// The version of the deployment that failed to process the record.
    pub version: u32,
    /// Where the deployment read the record, as `TOPIC/PARTITION@OFFSET`.
    pub place: String,
    /// The number of attempts that failed.
    pub attempts: u32,
    /// The error message of the last attempt, or an empty string if it is unknown.
    pub detail: String,
}

impl LaterFailure {
    /// Summarizes the failure that `dead_letter` describes.
    pub(crate) fn new(dead_letter: &DeadLetter) -> Self {
        let RecordSource { topic, partition, offset } = &dead_letter.source;
        Self {
            failed_ts: dead_letter.last_failed_ts,
            reason: dead_letter.reason.clone(),
            deployment: dead_letter.deployment.clone(),
            version: dead_letter.version,
            place: format!("{topic}/{partition}@{offset}"),
            attempts: dead_letter.attempts,
            detail: dead_letter.detail.clone(),
        }
    }

    /// Parses the text form of a history entry, or returns `None` if it is malformed.
    pub fn parse(entry: &str) -> Option<Self> {
        let (failed_ts, rest) = entry.split_once(' ')?;
        let (reason, rest) = rest.split_once(" of ")?;
        let (deployment, rest) = rest.split_once(" v")?;
        let (version, rest) = rest.split_once(" at ")?;
        let (place, rest) = rest.split_once(" after ")?;
        let (attempts, detail) = rest.split_once(": ").unwrap_or((rest, ""));
        Some(Self {
            failed_ts: Timestamp(failed_ts.parse().ok()?),
            reason: reason.to_owned(),
            deployment: deployment.to_owned(),
            version: version.parse().ok()?,
            place: place.to_owned(),
            attempts: attempts.parse().ok()?,
            detail: detail.to_owned(),
        })
    }
}

impl fmt::Display for LaterFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { failed_ts, reason, deployment, version, place, attempts, detail } = self;
        write!(f, "{failed_ts} {reason} of {deployment} v{version} at {place} after {attempts}")?;
        if detail.is_empty() { Ok(()) } else { write!(f, ": {detail}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_failure_round_trips_with_or_without_a_detail() {
        for text in [
            "1700000000123 rejected of triage v2 at orders/3@77 after 4",
            "1700000000123 rejected of triage v2 at orders/3@77 after 4: no total: at /a of b",
        ] {
            let read = LaterFailure::parse(text).unwrap();
            assert_eq!((read.attempts, read.version, read.to_string().as_str()), (4, 2, text));
        }
        assert_eq!(LaterFailure::parse("something else"), None);
    }
}
