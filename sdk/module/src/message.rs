//! A record as passed to a module.

use std::str;

use crate::{Error, Result};

/// A header of a record: a name and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The header's name. A record may have several headers of the same name, and keeps their
    /// order.
    pub name: String,
    /// The header's value. `None` is a null value, which only Kafka clients can distinguish from an
    /// empty one.
    pub value: Option<Vec<u8>>,
}

impl Header {
    /// Creates a header.
    pub fn new(name: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        Self { name: name.into(), value: Some(value.into()) }
    }

    /// Returns the header's value, or an empty slice if the value is null.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.value.as_deref().unwrap_or_default()
    }
}

/// A record as passed to a module. Times are milliseconds since the Unix epoch.
///
/// In a test, create one with [`Message::new`] and the `with_…` methods:
///
/// ```
/// use logmill_module::Message;
///
/// let message = Message::new(r#"{"number": 1}"#).with_key("octo").with_header("event", "issues");
/// assert_eq!(message.text()?, r#"{"number": 1}"#);
/// assert_eq!(message.key.as_deref(), Some(&b"octo"[..]));
/// assert_eq!(message.header_text("event"), Some("issues"));
/// assert_eq!(message.attempt, 1);
/// # Ok::<(), logmill_module::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The record's topic.
    pub topic: String,
    /// The record's partition.
    pub partition: u32,
    /// The record's offset, or `None` for a router, which is called before the record has one.
    pub offset: Option<u64>,
    /// The record's key, or `None` if it has none.
    pub key: Option<Vec<u8>>,
    /// The record's value, or `None` if the record is a tombstone.
    pub value: Option<Vec<u8>>,
    /// The record's headers.
    pub headers: Vec<Header>,
    /// The time at which the producer created the record, in milliseconds since the Unix epoch.
    pub create_time_ms: u64,
    /// The time at which the broker appended the record, in milliseconds since the Unix epoch.
    /// `None` for a router, which is called before that.
    pub append_time_ms: Option<u64>,
    /// The number of the current attempt at this record, starting at 1.
    pub attempt: u32,
    /// Whether the record becomes a dead letter if this attempt fails.
    pub is_last_attempt: bool,
    /// The time at which the first attempt at this record failed, in milliseconds since the Unix
    /// epoch. `None` during the first attempt.
    pub first_failed_time_ms: Option<u64>,
}

impl Message {
    /// Creates a record with this value for a test: at its first attempt, at offset 0 of the topic
    /// `test`, without key and headers.
    pub fn new(value: impl Into<Vec<u8>>) -> Self {
        Self {
            topic: "test".to_owned(),
            partition: 0,
            offset: Some(0),
            key: None,
            value: Some(value.into()),
            headers: Vec::new(),
            create_time_ms: 0,
            append_time_ms: Some(0),
            attempt: 1,
            is_last_attempt: false,
            first_failed_time_ms: None,
        }
    }

    /// Sets the key.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Adds a header.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push(Header::new(name, value));
        self
    }

    /// Sets the create time, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn with_create_time_ms(mut self, ms: u64) -> Self {
        self.create_time_ms = ms;
        self
    }

    /// Sets the number of the attempt, which starts at 1. For a later attempt, the time of the
    /// first failure becomes the create time.
    #[must_use]
    pub fn with_attempt(mut self, attempt: u32) -> Self {
        self.attempt = attempt;
        self.first_failed_time_ms = (attempt > 1).then_some(self.create_time_ms);
        self
    }

    /// Returns the bytes of the record's value.
    ///
    /// # Errors
    /// An [`Error::invalid_record`] if the record is a tombstone, which has no value.
    #[track_caller]
    pub fn value_bytes(&self) -> Result<&[u8]> {
        match &self.value {
            Some(value) => Ok(value),
            None => Err(Error::invalid_record("the record has no value")),
        }
    }

    /// Returns the record's value as text.
    ///
    /// # Errors
    /// An [`Error::invalid_record`] if the record has no value, or the value is not UTF-8.
    #[track_caller]
    pub fn text(&self) -> Result<&str> {
        match str::from_utf8(self.value_bytes()?) {
            Ok(text) => Ok(text),
            Err(_) => Err(Error::invalid_record("the value is not UTF-8")),
        }
    }

    /// Returns the record's key as text, or `None` if the key is missing or not UTF-8.
    #[must_use]
    pub fn key_text(&self) -> Option<&str> {
        str::from_utf8(self.key.as_deref()?).ok()
    }

    /// Returns the value of the first header with this name, or `None` if there is no such header.
    /// A null value is returned as empty.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers.iter().find(|header| header.name == name).map(Header::bytes)
    }

    /// Returns the value of the first header with this name as text, or `None` if there is no such
    /// header or its value is not UTF-8.
    #[must_use]
    pub fn header_text(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.header(name)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_binary_value_is_reported_as_an_error() {
        let tombstone = Message { value: None, ..Message::new("") };
        assert_eq!(tombstone.text(), Err(Error::new("the record has no value")));
        let bytes = Message::new([0xff]).with_key([0xff]).with_header("h", [0xff]);
        assert_eq!(bytes.text(), Err(Error::new("the value is not UTF-8")));
        assert!(tombstone.text().unwrap_err().is_invalid_record());
        assert!(bytes.text().unwrap_err().is_invalid_record());
        assert_eq!((bytes.key_text(), bytes.header_text("h")), (None, None));
    }

    #[test]
    fn the_first_of_repeated_headers_is_found() {
        let message = Message::new("").with_header("a", "1").with_header("a", "2");
        assert_eq!(message.header("a"), Some(&b"1"[..]));
    }
}
