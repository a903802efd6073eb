//! A consumer's decision on a record.

use std::time::Duration;

use crate::Output;

/// A consumer's decision on a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Handled. The outputs are committed together with this verdict.
    Done(Vec<Output>),
    /// Try again later. The record becomes a dead letter when its attempts run out.
    Retry(Retry),
    /// Cannot be processed, for this reason. The record becomes a dead letter.
    DeadLetter(String),
    /// Dropped for this reason. The record is only counted.
    Drop(String),
}

/// A request for another attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retry {
    /// How long to wait, at most 7 days; None uses the deployment's backoff.
    pub after: Option<Duration>,
    /// The reason.
    pub reason: String,
}

impl Verdict {
    /// Handled, with these outputs; `Verdict::done([])` for none.
    pub fn done(outputs: impl IntoIterator<Item = Output>) -> Self {
        Self::Done(outputs.into_iter().collect())
    }

    /// Try again after the deployment's backoff.
    pub fn retry(reason: impl Into<String>) -> Self {
        Self::Retry(Retry { after: None, reason: reason.into() })
    }

    /// Try again after this time, at most 7 days.
    pub fn retry_after(after: Duration, reason: impl Into<String>) -> Self {
        Self::Retry(Retry { after: Some(after), reason: reason.into() })
    }

    /// Can't be processed; the record becomes a dead letter.
    pub fn dead_letter(reason: impl Into<String>) -> Self {
        Self::DeadLetter(reason.into())
    }

    /// Dropped.
    pub fn drop(reason: impl Into<String>) -> Self {
        Self::Drop(reason.into())
    }

    /// Combines the verdicts of two steps: done with the outputs of both, or else the first verdict
    /// that is not done, which discards the changes of both.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Done(first), Self::Done(second)) => Self::done(first.into_iter().chain(second)),
            (Self::Done(_), verdict) | (verdict, _) => verdict,
        }
    }
}
