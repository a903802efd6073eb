//! A record that a module produces.

use crate::Header;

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
    /// The alias or topic to write to (`--out [alias=]topic`); None for the deployment's only
    /// output.
    pub topic: Option<String>,
    /// The record's key.
    pub key: Option<Vec<u8>>,
    /// The record's value; None for a tombstone.
    pub value: Option<Vec<u8>>,
    /// The record's headers.
    pub headers: Vec<Header>,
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

    /// Delays delivery until this Unix time in milliseconds, at most 365 days after the call. Past
    /// times deliver immediately. Sets the `deliver-at` header, which the broker removes.
    ///
    /// ```
    /// use logmill_module::Output;
    ///
    /// let now_ms = 1_700_000_000_000;
    /// let reminder = Output::to("reminders").value(b"pay").deliver_at(now_ms + 60_000);
    /// assert_eq!(reminder.headers[0].name, "deliver-at");
    /// ```
    #[must_use]
    pub fn deliver_at(self, ms: u64) -> Self {
        self.header("deliver-at", ms.to_string())
    }

    /// Sets the create time, in Unix milliseconds. By default, an output has the time of its input, or its
    /// [delivery time](Self::deliver_at). Sets the `create-time` header, which the broker removes.
    #[must_use]
    pub fn create_time(self, ms: u64) -> Self {
        self.header("create-time", ms.to_string())
    }

    /// Adds a header. Names that begin with `dlq-` or `logmill-` are reserved for the broker and
    /// rejected.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push(Header::new(name, value));
        self
    }

    /// The size of its topic, key, value and headers.
    pub(crate) fn bytes(&self) -> usize {
        let headers = self.headers.iter().map(|header| header.name.len() + header.value.len());
        let parts = [&self.key, &self.value].into_iter().flatten().map(Vec::len);
        self.topic.as_ref().map_or(0, String::len) + parts.chain(headers).sum::<usize>()
    }
}
