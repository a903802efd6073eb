//! A deployment's settings, limits, state and counts.

mod patch;
mod queue;
mod references;
mod route;
mod spec;

use std::fmt;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::duration::{format_duration, parse_duration};
use crate::{Error, TopicName, named_enum};

pub use patch::{DeploymentPatch, InapplicableSetting, Update};
pub use queue::{DedupeScope, Overflow, QueueLifetime, QueueSpec};
pub use references::Reference;
pub use route::{DeadLetterRoute, OnFailure, RouteTarget};
pub use spec::{Annotations, ConsumerSpec, DeliverySpec, DeploymentKind, DeploymentSpec};

named_enum! {
    /// Which records are blocked by a record awaiting retry.
    #[derive(Default)]
    Order as "order" {
        /// All later records of its partition.
        #[default]
        Partition = "partition",
        /// Later records with its key. A record without a key blocks nothing.
        Key = "key",
        /// Nothing. Queues only.
        None = "none",
    }
}

named_enum! {
    /// What happens to a record that is rejected, or whose last attempt fails.
    #[derive(Default)]
    FailureAction as "action" {
        /// It is written to the dead-letter topic.
        #[default]
        DeadLetter = "dead-letter",
        /// It is dropped and counted, and there is no dead-letter topic. Queues only.
        Drop = "drop",
    }
}

/// A topic that a module may write to, and the module's name for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputGrant {
    /// The module's name for it; None for the topic's own name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias: Option<String>,
    /// The topic.
    pub topic: TopicName,
}

/// Parses `[ALIAS=]TOPIC`.
impl FromStr for OutputGrant {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text.split_once('=') {
            Some(("", _)) => Err(Error::OutputGrant(text.to_owned())),
            Some((alias, topic)) => {
                Ok(Self { alias: Some(alias.to_owned()), topic: topic.parse()? })
            }
            None => Ok(Self { alias: None, topic: text.parse()? }),
        }
    }
}

impl OutputGrant {
    /// The name that the module uses.
    pub fn name(&self) -> &str {
        self.alias.as_deref().unwrap_or(self.topic.as_str())
    }
}

/// Limits on a deployment's instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleLimits {
    /// Linear memory and tables of one instance, in bytes.
    pub memory_bytes: u64,
    /// Time limit per call, in milliseconds.
    pub deadline_ms: u64,
    /// Module state of one lane, in bytes: its keys, their values, and 128 for each. A lane halts before
    /// it exceeds this. Consumers only.
    pub max_state_bytes: u64,
}

impl Default for ModuleLimits {
    /// 64 MiB of memory, one second, and 8 GiB of state.
    fn default() -> Self {
        Self { memory_bytes: 64 << 20, deadline_ms: 1000, max_state_bytes: 8 << 30 }
    }
}

/// Changes of [`ModuleLimits`]; None keeps a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LimitsChange {
    /// See [`ModuleLimits::memory_bytes`].
    pub memory_bytes: Option<u64>,
    /// See [`ModuleLimits::deadline_ms`].
    pub deadline_ms: Option<u64>,
    /// See [`ModuleLimits::max_state_bytes`].
    pub max_state_bytes: Option<u64>,
}

impl ModuleLimits {
    /// The limits after a change.
    #[must_use]
    pub fn changed(self, change: LimitsChange) -> Self {
        Self {
            memory_bytes: change.memory_bytes.unwrap_or(self.memory_bytes),
            deadline_ms: change.deadline_ms.unwrap_or(self.deadline_ms),
            max_state_bytes: change.max_state_bytes.unwrap_or(self.max_state_bytes),
        }
    }
}

/// The policy for a record that a router returns no output for, or that no binding matches.
#[derive(Debug, Clone, PartialEq, Eq, Default, Display, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Unrouted {
    /// Keep the record in the topic that it was produced to.
    #[default]
    #[display("keep")]
    Keep,
    /// Reject the whole batch, reporting the record's index.
    #[display("refuse")]
    Refuse,
    /// Copy the record to this topic.
    #[display("copy to {_0}")]
    Alternate(TopicName),
}

impl Unrouted {
    /// The topic for records without a route.
    pub fn alternate(&self) -> Option<&TopicName> {
        match self {
            Self::Alternate(topic) => Some(topic),
            Self::Keep | Self::Refuse => None,
        }
    }
}

/// Whether an operator wants the deployment to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "state")]
pub enum DesiredState {
    /// It runs.
    Running,
    /// Halted until it is resumed.
    Paused {
        /// The reason.
        reason: String,
    },
    /// Halted until the reset of a stream module, which takes several commits, is complete.
    Resetting,
}

impl DesiredState {
    /// Why it does not run; None if it does.
    #[must_use]
    pub fn pause_reason(&self) -> Option<&str> {
        match self {
            Self::Running => None,
            Self::Paused { reason } => Some(reason),
            Self::Resetting => {
                Some("its reset is incomplete; run `logmill module reset` again, then resume it")
            }
        }
    }
}

/// How long a failed record waits for its next attempt.
///
/// Text: `fixed:1s`, `exp:100ms..30s` (doubling, with jitter), `list:1s,10s,1m` (the last one
/// repeats). Units are `ms`, `s`, `m`, `h`, `d`. It is stored and displayed in `ms`; `{:#}`
/// displays each wait in the longest unit that is exact.
#[derive(Debug, Clone, PartialEq, Eq, SerializeDisplay, DeserializeFromStr)]
pub enum Backoff {
    /// A constant wait, in ms.
    Fixed(u64),
    /// A wait that doubles, in ms, plus or minus up to 10 percent.
    Exponential {
        /// The first wait.
        first_ms: u64,
        /// The longest wait.
        max_ms: u64,
    },
    /// These waits in order, in ms; the last one repeats. Never empty.
    List(Vec<u64>),
}

impl Default for Backoff {
    fn default() -> Self {
        Self::Exponential { first_ms: 100, max_ms: 30_000 }
    }
}

impl Backoff {
    /// Longest wait: seven days.
    pub const MS_MAX: u64 = 7 * 24 * 3_600_000;

    /// The wait after the `failed`-th failed attempt (from 1), in ms. `jitter` is any number; the
    /// same number returns the same wait.
    pub fn wait_ms(&self, failed: u32, jitter: u64) -> u64 {
        match self {
            Self::Fixed(ms) => *ms,
            Self::Exponential { first_ms, max_ms } => {
                let doublings = failed.saturating_sub(1).min(40);
                let wait = first_ms.saturating_mul(1 << doublings).min(*max_ms);
                let tenth = wait / 10;
                wait - tenth + jitter % (2 * tenth + 1)
            }
            Self::List(waits) => {
                let index = (failed.saturating_sub(1) as usize).min(waits.len().saturating_sub(1));
                waits.get(index).copied().unwrap_or(0)
            }
        }
    }
}

impl FromStr for Backoff {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let bad = || Error::Backoff(text.to_owned());
        let ms = |text: &str| parse_duration(text).filter(|ms| *ms <= Self::MS_MAX).ok_or_else(bad);
        match text.split_once(':').ok_or_else(bad)? {
            ("fixed", wait) => Ok(Self::Fixed(ms(wait)?)),
            ("exp", range) => {
                let (first, max) = range.split_once("..").ok_or_else(bad)?;
                let first_ms = ms(first)?;
                let max_ms = ms(max)?;
                if first_ms == 0 || first_ms > max_ms {
                    return Err(bad());
                }
                Ok(Self::Exponential { first_ms, max_ms })
            }
            ("list", waits) => {
                let waits = waits.split(',').map(ms).collect::<Result<Vec<_>, _>>()?;
                if waits.len() > 100 { Err(bad()) } else { Ok(Self::List(waits)) }
            }
            _ => Err(bad()),
        }
    }
}

impl fmt::Display for Backoff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_short = f.alternate();
        let text = |ms: &u64| if is_short { format_duration(*ms) } else { format!("{ms}ms") };
        match self {
            Self::Fixed(ms) => write!(f, "fixed:{}", text(ms)),
            Self::Exponential { first_ms, max_ms } => {
                write!(f, "exp:{}..{}", text(first_ms), text(max_ms))
            }
            Self::List(waits) => {
                let waits: Vec<_> = waits.iter().map(text).collect();
                write!(f, "list:{}", waits.join(","))
            }
        }
    }
}

/// Record counts of a lane, or of all lanes of a deployment. They are stored in the lane's cursor
/// record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Records handled with `done`.
    pub done: u64,
    /// Records written as their outputs.
    pub outputs: u64,
    /// Failed attempts that will be retried.
    pub retried: u64,
    /// Records dead-lettered.
    pub dead_lettered: u64,
    /// Records dropped.
    pub dropped: u64,
    /// Records skipped because their idempotency key was already claimed.
    pub duplicates: u64,
    /// Attempts for which the module returned an error.
    pub errors: u64,
    /// Attempts that trapped, were in progress at a crash, or violated a rule: they exceeded a limit other than
    /// the deadline, used something that is not granted, or had an invalid output.
    pub trapped: u64,
    /// Attempts that exceeded the deadline.
    pub timed_out: u64,
    /// Offsets that retention removed before they were handled. A module counts them when an operator skips them.
    pub lost: u64,
    /// Records dropped because their TTL expired.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub expired: u64,
    /// Calls that a module has made with `http.fetch`. The broker's retries of a call do not count.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub calls: u64,
    /// Calls that have ended without a response.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub failed_calls: u64,
}

impl Counts {
    /// The number of records that are done or dropped.
    #[must_use]
    pub fn handled(&self) -> u64 {
        self.done + self.dropped
    }

    /// The number of records that have a final outcome.
    #[must_use]
    pub fn settled(&self) -> u64 {
        self.done + self.dropped + self.dead_lettered + self.duplicates
    }

    /// Adds the counts of another lane.
    pub fn add(&mut self, other: &Self) {
        self.done += other.done;
        self.outputs += other.outputs;
        self.retried += other.retried;
        self.dead_lettered += other.dead_lettered;
        self.dropped += other.dropped;
        self.duplicates += other.duplicates;
        self.errors += other.errors;
        self.trapped += other.trapped;
        self.timed_out += other.timed_out;
        self.lost += other.lost;
        self.expired += other.expired;
        self.calls += other.calls;
        self.failed_calls += other.failed_calls;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backoff_round_trips_through_text() {
        for (text, printed) in [
            ("fixed:1s", "fixed:1000ms"),
            ("exp:100ms..30s", "exp:100ms..30000ms"),
            ("list:1s,10s,1m", "list:1000ms,10000ms,60000ms"),
        ] {
            let backoff: Backoff = text.parse().unwrap();
            assert_eq!(backoff.to_string(), printed);
            assert_eq!(format!("{backoff:#}"), text);
            assert_eq!(printed.parse::<Backoff>().unwrap(), backoff);
        }
        for bad in [
            "",
            "1s",
            "fixed:",
            "fixed:1",
            "fixed:1y",
            "exp:1s",
            "exp:2s..1s",
            "exp:0ms..1s",
            "list:",
            "fixed:8d",
        ] {
            assert_eq!(bad.parse::<Backoff>(), Err(Error::Backoff(bad.to_owned())));
        }
    }

    #[test]
    fn waits_double_up_to_the_longest_and_stay_within_a_tenth() {
        let backoff = Backoff::default();
        for (failed, wait) in
            [(1, 100), (2, 200), (3, 400), (9, 25_600), (10, 30_000), (4_000_000, 30_000)]
        {
            for jitter in 0..300 {
                let got = backoff.wait_ms(failed, jitter);
                assert!((wait - wait / 10..=wait + wait / 10).contains(&got), "{failed}: {got}");
            }
        }
        let list: Backoff = "list:1s,10s".parse().unwrap();
        assert_eq!([1, 2, 3].map(|failed| list.wait_ms(failed, 7)), [1000, 10_000, 10_000]);
    }
}
