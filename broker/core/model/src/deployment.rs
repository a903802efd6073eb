//! The settings, limits, desired state and record counts of a deployment.
//!
//! A *deployment* is a named, versioned handler of records: a module (a consumer, router or
//! filter), a queue, a binding or a webhook. A *lane* is one deployment on one partition.
//! [`DeploymentSpec`] holds the settings of one version, and [`DeploymentPatch`] changes them.

mod idempotency_keys;
mod patch;
mod queue;
mod references;
mod retry_period;
mod route;
mod spec;

use std::fmt;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::duration::{format_duration, parse_duration};
use crate::{Error, TopicName, named_enum};

pub use idempotency_keys::IdempotencyKeys;
pub use patch::{DeploymentPatch, InapplicableSetting, Update};
pub use queue::{DedupeScope, Overflow, QueueLifetime, QueueSpec};
pub use references::Reference;
pub use route::{DeadLetterRoute, OnFailure, RouteTarget};
pub use spec::{Annotations, ConsumerSpec, DeliverySpec, DeploymentKind, DeploymentSpec};

named_enum! {
    /// The ordering scope of a deployment: which later records wait while a failed record awaits
    /// its retry.
    #[derive(Default)]
    Order as "order" {
        /// A record that awaits a retry blocks all later records of its partition.
        #[default]
        Partition = "partition",
        /// A record that awaits a retry blocks the later records with its key. A record without a
        /// key blocks nothing.
        Key = "key",
        /// A record that awaits a retry blocks no other record. Only queues allow this.
        None = "none",
    }
}

named_enum! {
    /// What happens to a record that is rejected, or whose last attempt fails.
    #[derive(Default)]
    FailureAction as "action" {
        /// The record is written to the deployment's dead-letter topic.
        #[default]
        DeadLetter = "dead-letter",
        /// The record is dropped and counted, and the deployment has no dead-letter topic. Only
        /// queues allow this.
        Drop = "drop",
    }
}

/// A topic that a module may write to, and the module's name for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputGrant {
    /// The name that the module uses for the topic, or `None` if it uses the topic's own name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias: Option<String>,
    /// The topic that the module may write to.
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
    /// Returns the name that the module uses for the topic: the alias, or else the topic's own
    /// name.
    pub fn name(&self) -> &str {
        self.alias.as_deref().unwrap_or(self.topic.as_str())
    }
}

/// The resource limits of a deployment's WebAssembly module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleLimits {
    /// The maximum size of the linear memory and tables of one module instance, in bytes.
    pub memory_bytes: u64,
    /// The time limit for one call of the module, in milliseconds.
    pub deadline_ms: u64,
    /// The maximum size of a consumer's module state in one lane, in bytes. Each stored value
    /// counts with its key and 128 more bytes. A lane halts instead of exceeding the limit.
    pub max_state_bytes: u64,
}

impl Default for ModuleLimits {
    /// Allows 64 MiB of memory, one second per call, and 8 GiB of state per lane.
    fn default() -> Self {
        Self { memory_bytes: 64 << 20, deadline_ms: 1000, max_state_bytes: 8 << 30 }
    }
}

/// A change of [`ModuleLimits`]. A field that is `None` keeps the current limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LimitsChange {
    /// The new memory limit of a module instance, in bytes.
    pub memory_bytes: Option<u64>,
    /// The new time limit for one call of the module, in milliseconds.
    pub deadline_ms: Option<u64>,
    /// The new limit on the module state of one lane, in bytes.
    pub max_state_bytes: Option<u64>,
}

impl ModuleLimits {
    /// Returns these limits with `change` applied.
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
    /// Returns the topic that receives the records without a route, if the policy names one.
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
    /// The deployment should process records.
    Running,
    /// The deployment is stopped until it is resumed.
    Paused {
        /// Why the deployment was paused, as shown to operators.
        reason: String,
    },
    /// The deployment is a stream module whose reset, which takes several commits, is not complete.
    /// It must not run until then.
    Resetting,
}

impl DesiredState {
    /// Returns why the deployment should not run, as a message for operators, or `None` if it
    /// should run.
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
/// The text form is `fixed:1s`, `exp:100ms..30s` or `list:1s,10s,1m`, with the units `ms`, `s`,
/// `m`, `h` and `d`. A backoff is stored and displayed in `ms`; `{:#}` displays each wait in the
/// longest unit that is exact.
#[derive(Debug, Clone, PartialEq, Eq, SerializeDisplay, DeserializeFromStr)]
pub enum Backoff {
    /// The same wait before every retry, in milliseconds.
    Fixed(u64),
    /// A wait that doubles with each failed attempt, with a jitter of up to 10 percent in either
    /// direction.
    Exponential {
        /// The wait before the first retry, in milliseconds.
        first_ms: u64,
        /// The wait at which doubling stops, in milliseconds. Jitter is added afterward.
        max_ms: u64,
    },
    /// The waits before successive retries, in milliseconds. The last one repeats. The list is
    /// never empty.
    List(Vec<u64>),
}

impl Default for Backoff {
    fn default() -> Self {
        Self::Exponential { first_ms: 100, max_ms: 180_000 }
    }
}

impl Backoff {
    /// The longest wait that a backoff may specify, in milliseconds: seven days.
    pub const MS_MAX: u64 = 7 * 24 * 3_600_000;

    /// Returns how many milliseconds a record waits after its attempt number `failed`, counting
    /// from 1.
    ///
    /// `jitter` is an arbitrary number that varies an exponential wait. The same number gives the
    /// same wait.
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

/// The counters of records and attempts of one lane, or their sums over all lanes of a deployment.
/// A lane stores its counters with its cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counts {
    /// The number of records that were processed successfully.
    pub done: u64,
    /// The number of output records that were written for the processed records.
    pub outputs: u64,
    /// The number of failed attempts for which a retry was scheduled.
    pub retried: u64,
    /// The number of records that became dead letters.
    pub dead_lettered: u64,
    /// The number of records that were dropped.
    pub dropped: u64,
    /// The number of records that were skipped because their idempotency key had already been
    /// processed.
    pub duplicates: u64,
    /// The number of attempts for which the module returned an error.
    pub errors: u64,
    /// The number of attempts in which the module trapped, was running when the broker crashed, or
    /// violated a rule: it exceeded a limit other than the deadline, used something that it was not
    /// granted, or returned an invalid output.
    pub trapped: u64,
    /// The number of attempts in which the module exceeded its deadline.
    pub timed_out: u64,
    /// The number of offsets that retention removed before the lane handled them. A module's lane
    /// counts them when an operator skips them.
    pub lost: u64,
    /// The number of records that were dropped because their TTL expired.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub expired: u64,
    /// The number of HTTP calls that the module has made with `http.fetch`. The broker's retries of
    /// a call do not count.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub calls: u64,
    /// The number of the module's HTTP calls that ended without a response.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub failed_calls: u64,
}

impl Counts {
    /// Returns the number of records that were processed successfully or dropped.
    #[must_use]
    pub fn handled(&self) -> u64 {
        self.done + self.dropped
    }

    /// Returns the number of records that have a final outcome: done, dropped, dead-lettered or
    /// skipped as a duplicate.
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
            [(1, 100), (2, 200), (3, 400), (9, 25_600), (12, 180_000), (4_000_000, 180_000)]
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
