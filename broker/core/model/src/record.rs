//! Records, in owned and borrowed forms.
//!
//! A *control header* is a header that Logmill itself interprets, such as `ttl`. A header with the
//! same name that is flagged as application data is not one; see [`HeaderRole`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Header, HeaderRef, HeaderRole, Timestamp};

/// A record, as applications produce it and modules handle it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Record {
    /// The key, which determines the record's partition. Compaction keeps the last record of each
    /// key.
    pub key: Option<Bytes>,
    /// The value, or `None` if the record is a tombstone.
    pub value: Option<Bytes>,
    /// The headers in order. Names can repeat.
    pub headers: Vec<Header>,
    /// When the producer created the record.
    pub create_ts: Timestamp,
}

impl Record {
    /// Returns a record whose value is the JSON of `value`, without a key or headers.
    ///
    /// # Errors
    /// If `value` has no JSON form, such as a map whose keys are lists.
    pub fn from_json(value: &impl Serialize) -> Result<Self, serde_json::Error> {
        let json = serde_json::to_vec(value)?;
        Ok(Self { value: Some(json.into()), ..Self::default() })
    }

    /// Parses the record's value as JSON.
    ///
    /// # Errors
    /// If the record has no value, or the value is not the JSON of a `T`.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, serde_json::Error> {
        match &self.value {
            Some(value) => serde_json::from_slice(value),
            None => Err(serde::de::Error::custom("the record has no value")),
        }
    }

    /// Returns the value of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        self.headers.iter().find(|header| header.name == name).map(|header| &header.value)
    }

    /// Returns the value of the first control header with this name, skipping [application
    /// data](HeaderRole::Data). Use it to read the provenance of a dead letter, which no client can
    /// forge.
    pub fn control(&self, name: &str) -> Option<&Bytes> {
        self.headers.iter().find(|header| header.is_control(name)).map(|header| &header.value)
    }

    /// Returns the record's priority in a queue that has priorities: the `priority` property of an
    /// AMQP message, or for other records the header `priority`. A number above 255 counts as 255,
    /// and anything other than a whole number as 0.
    pub fn priority(&self) -> u8 {
        let is_amqp = self.control(Header::AMQP_PROPERTIES).is_some();
        let value = self.control(if is_amqp { Header::AMQP_PRIORITY } else { Header::PRIORITY });
        let number = value.and_then(|value| str::from_utf8(value).ok()?.parse::<u64>().ok());
        number.map_or(0, |number| u8::try_from(number).unwrap_or(u8::MAX))
    }
}

/// Read access to a record, whether it is owned, borrowed or still encoded.
pub trait RecordView {
    /// Returns the record's key, if it has one.
    fn key(&self) -> Option<&[u8]>;

    /// Returns the record's value, or `None` if it is a tombstone.
    fn value(&self) -> Option<&[u8]>;

    /// Returns when the producer created the record.
    fn create_ts(&self) -> Timestamp;

    /// Iterates over the record's headers in order.
    fn header_refs(&self) -> impl Iterator<Item = HeaderRef<'_>> + Clone;

    /// Returns the value of the first header with this name.
    fn find_header(&self, name: &str) -> Option<&[u8]> {
        self.header_refs().find(|header| header.name == name).map(|header| header.value)
    }

    /// Returns the value of the first control header with this name, skipping application data.
    fn find_control(&self, name: &str) -> Option<&[u8]> {
        self.header_refs().find(|header| header.is_control(name)).map(|header| header.value)
    }

    /// Copies the record into an owned [`Record`].
    fn to_owned_record(&self) -> Record {
        Record {
            key: self.key().map(Bytes::copy_from_slice),
            value: self.value().map(Bytes::copy_from_slice),
            headers: self.header_refs().map(|header| header.to_header()).collect(),
            create_ts: self.create_ts(),
        }
    }
}

impl RecordView for Record {
    #[inline]
    fn key(&self) -> Option<&[u8]> {
        self.key.as_deref()
    }

    #[inline]
    fn value(&self) -> Option<&[u8]> {
        self.value.as_deref()
    }

    fn create_ts(&self) -> Timestamp {
        self.create_ts
    }

    #[inline]
    fn header_refs(&self) -> impl Iterator<Item = HeaderRef<'_>> + Clone {
        self.headers.iter().map(Header::borrowed)
    }
}

/// A record whose key, value and headers are each borrowed, for example from a module's verdict.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordParts<'a> {
    /// The record's key, if it has one.
    pub key: Option<&'a [u8]>,
    /// The record's value, or `None` if it is a tombstone.
    pub value: Option<&'a [u8]>,
    /// The record's headers in order. Names can repeat.
    pub headers: Vec<HeaderRef<'a>>,
    /// When the producer created the record.
    pub create_ts: Timestamp,
}

impl<'a, R: RecordView> From<&'a R> for RecordParts<'a> {
    fn from(record: &'a R) -> Self {
        Self {
            key: record.key(),
            value: record.value(),
            headers: record.header_refs().collect(),
            create_ts: record.create_ts(),
        }
    }
}

impl RecordView for RecordParts<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.key
    }

    fn value(&self) -> Option<&[u8]> {
        self.value
    }

    fn create_ts(&self) -> Timestamp {
        self.create_ts
    }

    #[inline]
    fn header_refs(&self) -> impl Iterator<Item = HeaderRef<'_>> + Clone {
        self.headers.iter().copied()
    }
}

/// A record borrowed from its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// The record's offset minus its batch's base offset.
    pub offset_delta: u32,
    /// When the producer created the record.
    pub create_ts: Timestamp,
    /// The record's key, if it has one.
    pub key: Option<&'a [u8]>,
    /// The record's value, or `None` if it is a tombstone.
    pub value: Option<&'a [u8]>,
    pub(crate) header_count: u16,
    /// The record's encoded headers, which are decoded on demand.
    pub(crate) header_bytes: &'a [u8],
    /// The whole record in the encoding of a batch, including its length field.
    pub(crate) encoded: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// Iterates over the names and values of the record's headers, in order.
    pub fn headers(&self) -> impl Iterator<Item = (&'a str, &'a [u8])> + use<'a> {
        self.headers_with_roles().map(|(_, name, value)| (name, value))
    }

    /// Returns the value of the first control header with the name `wanted`, skipping application
    /// data.
    pub fn control(&self, wanted: &str) -> Option<&'a [u8]> {
        self.headers_with_roles().find_map(|(role, name, value)| {
            (role == HeaderRole::Native && name == wanted).then_some(value)
        })
    }

    /// Iterates over the role, name and value of each header, in order.
    #[inline]
    pub fn headers_with_roles(
        &self,
    ) -> impl Iterator<Item = (HeaderRole, &'a str, &'a [u8])> + Clone + use<'a> {
        let mut rest = self.header_bytes;
        (0..self.header_count).map_while(move |_| {
            let (name, value, tail) = crate::batch::split_header(rest).ok()?;
            rest = tail;
            let (role, name) = HeaderRole::split(name);
            Some((role, name, value))
        })
    }

    /// Returns the record in the encoding of a batch, including its length field.
    pub fn encoded(&self) -> &'a [u8] {
        self.encoded
    }

    /// Returns an owned record whose key, value and header values are slices of `batch`, which must
    /// be the buffer that this record was read from.
    pub fn to_record(&self, batch: &Bytes) -> Record {
        Record {
            key: self.key.map(|key| batch.slice_ref(key)),
            value: self.value.map(|value| batch.slice_ref(value)),
            headers: self
                .headers_with_roles()
                .map(|(role, name, value)| Header {
                    role,
                    ..Header::new(name, batch.slice_ref(value))
                })
                .collect(),
            create_ts: self.create_ts,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_written_and_read_as_json() {
        let record = Record::from_json(&("tea", 3)).unwrap();
        assert_eq!(record.value, Some(Bytes::from_static(br#"["tea",3]"#)));
        assert_eq!(record.json::<(&str, u32)>().unwrap(), ("tea", 3));

        let error = Record::default().json::<Option<u32>>().unwrap_err();
        assert_eq!(error.to_string(), "the record has no value");
    }
}
