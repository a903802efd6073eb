//! Verdicts: the decisions of a consumer on its records and timers.

use std::time::Duration;

use crate::Output;

/// A consumer's decision on a record or timer, which its handler returns.
///
/// ```
/// use std::time::Duration;
///
/// use logmill_module::prelude::*;
///
/// fn handle(message: Message) -> Result<Verdict> {
///     Ok(match message.text()? {
///         "" => Verdict::drop("empty"),
///         "busy" => Verdict::retry_after(Duration::from_secs(5), "the warehouse is busy"),
///         "unknown" => Verdict::dead_letter("no such product"),
///         product => Verdict::done([Output::to("picks").value(product)]),
///     })
/// }
///
/// assert_eq!(handle(Message::new(""))?, Verdict::drop("empty"));
/// # Ok::<(), Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The record is handled. These outputs and the state changes are committed together with the
    /// verdict.
    Done(Vec<Output>),
    /// The record needs another attempt later. It becomes a dead letter when its attempts run out.
    Retry(Retry),
    /// The record cannot be processed, for this reason, and becomes a dead letter at once.
    DeadLetter(String),
    /// The record is skipped, for this reason. The broker only counts it, and discards the state
    /// changes.
    Drop(String),
}

/// A handler's request for another attempt at its record or timer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retry {
    /// The delay before the next attempt, at most 7 days. `None` uses the deployment's backoff.
    pub after: Option<Duration>,
    /// A human-readable reason for the failure of this attempt.
    pub reason: String,
}

impl Verdict {
    /// Creates the verdict for a handled record, with these outputs. Use `Verdict::done([])` for
    /// none.
    pub fn done(outputs: impl IntoIterator<Item = Output>) -> Self {
        Self::Done(outputs.into_iter().collect())
    }

    /// Creates a verdict that requests another attempt, after the deployment's backoff.
    pub fn retry(reason: impl Into<String>) -> Self {
        Self::Retry(Retry { after: None, reason: reason.into() })
    }

    /// Creates a verdict that requests another attempt after this delay, which may be at most 7
    /// days.
    pub fn retry_after(after: Duration, reason: impl Into<String>) -> Self {
        Self::Retry(Retry { after: Some(after), reason: reason.into() })
    }

    /// Creates a verdict that makes the record a dead letter, without further attempts.
    pub fn dead_letter(reason: impl Into<String>) -> Self {
        Self::DeadLetter(reason.into())
    }

    /// Creates a verdict that skips the record, and discards the state changes.
    pub fn drop(reason: impl Into<String>) -> Self {
        Self::Drop(reason.into())
    }

    /// Combines the verdicts of two steps of a handler. If both are done, the result is done with
    /// the outputs of both. Otherwise it is the first verdict that is not done, which discards the
    /// changes of both steps.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Done(first), Self::Done(second)) => Self::done(first.into_iter().chain(second)),
            (Self::Done(_), verdict) | (verdict, _) => verdict,
        }
    }
}
