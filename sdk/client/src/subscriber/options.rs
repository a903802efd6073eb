//! Options of a subscription.

use std::time::Duration;

use logmill_model::{
    DeploymentName, GroupName, Offset, RecordFilter, StartPosition, Timestamp, TopicName,
};

/// The default of [`SubscribeOptions::credit`].
const CREDIT_BYTES: u64 = 4 * 1024 * 1024;
/// The smallest share of the credit that one partition gets.
const CREDIT_BYTES_MIN: u64 = 64 * 1024;
/// The default of [`SubscribeOptions::retry_for`] for a subscription that stops at the end.
const RETRY_FOR: Duration = Duration::from_secs(120);

/// Selects the records that a [`Subscriber`](crate::Subscriber) reads. By default, it reads all
/// partitions from their earliest record, and then waits for new records.
///
/// ```
/// use logmill_client::{StartPosition, SubscribeOptions};
///
/// // The large orders from now on, shared among the members of a group.
/// let options = SubscribeOptions::new("orders".parse()?)
///     .group("billing".parse()?)
///     .from(StartPosition::Latest)
///     .matching("value.total > 100");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "options do nothing until they are passed to Client::subscribe"]
pub struct SubscribeOptions {
    pub(super) topic: TopicName,
    pub(super) partition: Option<u32>,
    pub(super) from: StartPosition,
    pub(super) to: Option<Offset>,
    pub(super) to_time: Option<Timestamp>,
    pub(super) until_end: bool,
    pub(super) is_corrected: bool,
    pub(super) filter: Option<RecordFilter>,
    pub(super) credit: u64,
    pub(super) retry_for: Option<Duration>,
    pub(super) group: Option<GroupName>,
    /// Whether a group member commits its offsets automatically.
    pub(super) commits: bool,
    /// The ID of the topic that has been read so far, by which the broker detects that the topic
    /// was replaced. `None` until a stream has been opened.
    pub(super) topic_id: Option<u64>,
}

impl SubscribeOptions {
    /// Creates the default options for reading this topic.
    pub fn new(topic: TopicName) -> Self {
        Self {
            topic,
            partition: None,
            from: StartPosition::Earliest,
            to: None,
            to_time: None,
            until_end: false,
            is_corrected: false,
            filter: None,
            credit: CREDIT_BYTES,
            retry_for: None,
            group: None,
            commits: true,
            topic_id: None,
        }
    }

    /// Joins a consumer group, which divides the partitions among its members. Reading resumes at
    /// the committed offsets; the start position applies only to partitions without one. A record
    /// counts as processed when the application requests the next. Offsets are committed every
    /// second and on close; see [`manual_commit`](Self::manual_commit).
    pub fn group(self, group: GroupName) -> Self {
        Self { group: Some(group), ..self }
    }

    /// Disables a group member's automatic commits, so that it commits only when
    /// [`Subscriber::commit`](crate::Subscriber::commit) is called.
    pub fn manual_commit(self) -> Self {
        Self { commits: false, ..self }
    }

    /// Reads only this partition.
    pub fn partition(self, partition: u32) -> Self {
        Self { partition: Some(partition), ..self }
    }

    /// Starts at this position in each partition.
    pub fn from(self, from: StartPosition) -> Self {
        Self { from, ..self }
    }

    /// Stops before this offset in each partition.
    pub fn to(self, to: Offset) -> Self {
        Self { to: Some(to), ..self }
    }

    /// Stops in each partition before the first record that was appended at this time or later. If
    /// there is no such record yet, the subscription waits, unless [`until_end`](Self::until_end)
    /// is set.
    pub fn to_time(self, to: Timestamp) -> Self {
        Self { to_time: Some(to), ..self }
    }

    /// Stops at each partition's durable end as of the opening of the subscription.
    pub fn until_end(self) -> Self {
        Self { until_end: true, ..self }
    }

    /// Reads the topic's *corrected view*: its records as repairs have corrected them. This implies
    /// [`until_end`](Self::until_end), and cannot be combined with a group. A filter applies to the
    /// corrected records.
    ///
    /// A replaced record has its offset and its new content, and a retracted one is left out. An
    /// added record comes where it would have been written, and has an ID of at least 2^52 in place
    /// of an offset. A moved record keeps its offset, so offsets need not ascend. While a repair
    /// writes corrections, the subscription waits; see [`retry_for`](Self::retry_for).
    pub fn corrected(self) -> Self {
        Self { is_corrected: true, until_end: true, ..self }
    }

    /// Reads only the records that the deployed filter module of this name matches.
    pub fn filter(self, filter: DeploymentName) -> Self {
        Self { filter: Some(RecordFilter::Deployment(filter)), ..self }
    }

    /// Reads only records for which this CEL expression is true, such as `value.amount > 100`. It replaces a
    /// [`filter`](Self::filter).
    pub fn matching(self, expression: impl Into<String>) -> Self {
        let expression = expression.into();
        Self { filter: Some(RecordFilter::Expression { expression }), ..self }
    }

    /// Sets how many bytes the broker may send ahead of the application. The default is 4 MiB, and
    /// a slow application uses that much memory.
    ///
    /// The partitions share this credit, with at least 64 KiB each. A single batch may be larger: 2
    /// MiB, or one larger record. A partition that is added later gets its share in addition.
    pub fn credit(self, bytes: u64) -> Self {
        Self { credit: bytes, ..self }
    }

    /// Sets how long the subscription tries to resume after a lost connection, before it fails. By
    /// default, it tries forever, or for 2 minutes with [`until_end`](Self::until_end).
    pub fn retry_for(self, limit: Duration) -> Self {
        Self { retry_for: Some(limit), ..self }
    }

    /// Returns how long the subscription tries to resume: the value of
    /// [`retry_for`](Self::retry_for), or its default.
    pub(super) fn retry_limit(&self) -> Duration {
        let default = if self.until_end { RETRY_FOR } else { Duration::MAX };
        self.retry_for.unwrap_or(default)
    }

    /// Returns the options for one read of a partition that is read round-robin. That read stops at
    /// the partition's current end, but retries for as long as the whole subscription would.
    pub(super) fn for_one_turn(self) -> Self {
        let limit = self.retry_limit();
        self.retry_for(limit).until_end()
    }

    /// Returns where to start in a partition that was added after the subscription was opened. All
    /// its records are new, so only a start time, which may be in the future, excludes any.
    pub(super) fn start_of_added_partition(&self) -> StartPosition {
        match self.from {
            from @ StartPosition::Time(_) => from,
            _ => StartPosition::Offset(Offset::ZERO),
        }
    }

    /// Returns each partition's share of the subscription's credit, in bytes.
    pub(super) fn credit_per_partition(&self, partitions: usize) -> u64 {
        let partitions = u64::try_from(partitions).unwrap_or(u64::MAX).max(1);
        (self.credit / partitions).max(CREDIT_BYTES_MIN.min(self.credit)).max(1)
    }
}
