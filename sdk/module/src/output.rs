//! A record that a module produces.

use std::time::Duration;

use crate::Header;
use crate::stream::as_ms;

/// A record that a module produces, committed together with the outcome of its input.
///
/// ```
/// use logmill_module::Output;
///
/// let output = Output::to("issues").key("octo-org/octo-repo").value(b"{}").header("team", "core");
/// assert_eq!(output.topic.as_deref(), Some("issues"));
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Output {
    /// The alias or topic to write to, which the deployment must grant with `--out [alias=]topic`.
    /// `None` selects the deployment's only output.
    pub topic: Option<String>,
    /// The record's key, or `None` for a record without one.
    pub key: Option<Vec<u8>>,
    /// The record's value, or `None` for a tombstone.
    pub value: Option<Vec<u8>>,
    /// The record's headers.
    pub headers: Vec<Header>,
    /// The create time, in milliseconds since the Unix epoch. `None` uses the delivery time of a
    /// delayed output, and otherwise the time of the input that the module is handling.
    pub create_time_ms: Option<u64>,
    /// The time until which delivery is delayed, in milliseconds since the Unix epoch. `None`
    /// delivers at once. See [`deliver_at`](Self::deliver_at).
    pub deliver_at_ms: Option<u64>,
    /// The time to live in milliseconds, or `None` for no time to live of its own. See
    /// [`ttl`](Self::ttl).
    pub ttl_ms: Option<u64>,
    /// The key by which the topic discards duplicates of this record, if any. See
    /// [`idempotency_key`](Self::idempotency_key).
    pub idempotency_key: Option<Vec<u8>>,
}

impl Output {
    /// Creates an empty record for the deployment's only output.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty record for `topic`, an alias or topic that the deployment grants.
    pub fn to(topic: impl Into<String>) -> Self {
        Self { topic: Some(topic.into()), ..Self::default() }
    }

    /// Sets the key.
    #[must_use]
    pub fn key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets the value.
    #[must_use]
    pub fn value(mut self, value: impl Into<Vec<u8>>) -> Self {
        self.value = Some(value.into());
        self
    }

    /// Delays delivery until this Unix time in milliseconds, at most 365 days from now. Past times
    /// deliver immediately.
    ///
    /// ```
    /// use logmill_module::Output;
    ///
    /// let now_ms = 1_700_000_000_000;
    /// let reminder = Output::to("reminders").value(b"pay").deliver_at(now_ms + 60_000);
    /// assert_eq!(reminder.deliver_at_ms, Some(1_700_000_060_000));
    /// ```
    #[must_use]
    pub fn deliver_at(mut self, ms: u64) -> Self {
        self.deliver_at_ms = Some(ms);
        self
    }

    /// Sets the create time, in Unix milliseconds. By default, a delayed output has its [delivery
    /// time](Self::deliver_at), and any other has the time of the input that the module is
    /// handling.
    #[must_use]
    pub fn create_time(mut self, ms: u64) -> Self {
        self.create_time_ms = Some(ms);
        self
    }

    /// Sets the time to live. Queues and modules skip the record once it has expired.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl_ms = Some(as_ms(ttl));
        self
    }

    /// Sets the idempotency key, which must not be empty. A topic with a dedupe window stores only
    /// the first record with this key.
    #[must_use]
    pub fn idempotency_key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.idempotency_key = Some(key.into());
        self
    }

    /// Adds a header. Names that begin with `dlq-` or `logmill-` are reserved for the broker and
    /// rejected.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push(Header::new(name, value));
        self
    }

    /// Returns the total size of the output's topic name, key, value and headers, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let headers = self.headers.iter().map(|header| header.name.len() + header.bytes().len());
        let parts = [&self.key, &self.value].into_iter().flatten().map(Vec::len);
        self.topic.as_ref().map_or(0, String::len) + parts.chain(headers).sum::<usize>()
    }
}
