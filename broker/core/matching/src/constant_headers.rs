//! The constant headers that bindings set on the copies that they make of records.

use bytes::Bytes;
use logmill_model::limits::{METADATA_BYTES_MAX, PRODUCED_HEADERS_MAX};
use logmill_model::{
    BatchBuilder, DeadLetter, Header, HeaderRole, Idempotency, PlainBatch, RECORD_OVERHEAD_BYTES,
    Record, RecordBatch, RecordRef, TopicName,
};

/// The maximum number of headers that one binding may set.
const HEADERS_MAX: usize = 16;
/// The maximum total size of the names and values of the headers that one binding sets, in bytes.
const BYTES_MAX: usize = 4096;
/// The maximum size, in bytes, of the text that identifies a subscriber of a fan-out topic in the
/// copies that are made for it.
const SUBSCRIBER_BYTES_MAX: usize = 1024;

/// Why the headers that a binding is to set are invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidHeaders {
    #[error(
        "must set at most {HEADERS_MAX} headers with {BYTES_MAX} bytes, got {count} with {bytes}"
    )]
    TooLarge { count: usize, bytes: usize },
    #[error(
        "cannot set the header {0:?}; use a name that is not empty, reserved or that of a control header"
    )]
    Name(String),
    #[error("the header {0:?} is set twice")]
    Repeated(String),
    /// The header [`Header::SUBSCRIBER`], which names the subscriber of a fan-out topic that a copy
    /// is for, cannot be built: the binding does not have exactly one source, or the subscriber's
    /// text is too long.
    #[error(
        "a subscriber header requires exactly one source, and must have at most {SUBSCRIBER_BYTES_MAX} bytes"
    )]
    Subscriber,
}

/// The headers that a binding, or a chain of bindings, sets on a copy. No name occurs twice. They
/// include the provenance of a dead letter if a binding of the chain could not decide the record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConstantHeaders {
    headers: Vec<Header>,
    /// The encoded size of the headers, in bytes.
    bytes: usize,
    /// Whether the headers include a provenance, which replaces all of a record's earlier one.
    has_provenance: bool,
}

impl ConstantHeaders {
    /// Validates the names and values of the headers that one binding sets.
    ///
    /// # Errors
    /// If there are too many or they are too large, or if a name is empty, repeated, or has a
    /// meaning to the broker.
    pub fn new(pairs: &[(String, String)]) -> Result<Self, InvalidHeaders> {
        let bytes: usize = pairs.iter().map(|(name, value)| name.len() + value.len()).sum();
        if pairs.len() > HEADERS_MAX || bytes > BYTES_MAX {
            return Err(InvalidHeaders::TooLarge { count: pairs.len(), bytes });
        }

        let mut headers: Vec<Header> = Vec::new();
        for (name, value) in pairs {
            let header = Header::new(Header::typed_name(name), value.clone());
            let is_control = Header::CONTROLS.iter().any(|control| header.is_control(control));
            if name.is_empty() || is_control || HeaderRole::Native.is_metadata(&header.name) {
                return Err(InvalidHeaders::Name(name.clone()));
            }
            if headers.iter().any(|other| other.name == *name) {
                return Err(InvalidHeaders::Repeated(name.clone()));
            }
            headers.push(header);
        }
        Ok(Self::from_record(Record { headers, ..Record::default() }))
    }

    /// For a binding that serves one `subscriber` of a fan-out topic, adds the header that names
    /// the binding's only source and that subscriber. Changes nothing for `None`.
    pub(super) fn with_subscriber(
        mut self,
        sources: &[TopicName],
        subscriber: Option<&str>,
    ) -> Result<Self, InvalidHeaders> {
        let Some(subscriber) = subscriber else { return Ok(self) };
        let [source] = sources else { return Err(InvalidHeaders::Subscriber) };
        if subscriber.len() > SUBSCRIBER_BYTES_MAX {
            return Err(InvalidHeaders::Subscriber);
        }
        self.headers.push(Header::new(Header::SUBSCRIBER, format!("{source} {subscriber}")));
        Ok(Self::from_record(Record { headers: self.headers, ..Record::default() }))
    }

    /// Returns these headers and an idempotency `key`, which replaces the record's own key in a
    /// copy.
    pub(super) fn with_idempotency_key(&self, key: Vec<u8>) -> Self {
        let headers = vec![Header::new(Idempotency::HEADER, key)];
        self.followed_by(&Self::from_record(Record { headers, ..Record::default() }))
    }

    /// Returns these headers without any idempotency key, so that a copy keeps the record's own
    /// key.
    #[must_use]
    pub fn without_idempotency_key(&self) -> Self {
        let mut headers = self.headers.clone();
        headers.retain(|header| !header.is_control(Idempotency::HEADER));
        Self::from_record(Record { headers, ..Record::default() })
    }

    /// Returns a record that has only these headers.
    pub fn to_record(&self) -> Record {
        Record { headers: self.headers.clone(), ..Record::default() }
    }

    /// Takes the headers of a `record` without a key or value. This is the inverse of
    /// [`to_record`](Self::to_record).
    pub fn from_record(record: Record) -> Self {
        let bytes = BatchBuilder::encoded_bytes(&record) - RECORD_OVERHEAD_BYTES;
        let has_provenance = record.headers.iter().any(DeadLetter::is_provenance);
        Self { headers: record.headers, bytes, has_provenance }
    }

    /// Returns these headers with the provenance of `dead_letter`, in place of any other.
    #[must_use]
    pub fn with_provenance(&self, dead_letter: &Record) -> Self {
        let mut headers = DeadLetter::original(&self.to_record()).headers;
        let provenance = dead_letter.headers.iter();
        headers.extend(provenance.filter(|header| DeadLetter::is_provenance(header)).cloned());
        Self::from_record(Record { headers, ..Record::default() })
    }

    pub fn is_empty(&self) -> bool {
        self.headers.is_empty()
    }

    /// Returns the most that the headers add to the encoded size of a record, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the headers of a chain of bindings that sets these and then `later`. A later header
    /// replaces one of the same name.
    pub(super) fn followed_by(&self, later: &Self) -> Self {
        Self::from_record(later.set_on(self.to_record()))
    }

    /// Whether `record` with these headers stays within the limits of a produced record, even if
    /// they replace none of its own. A provenance always fits, since room is reserved for it.
    pub(super) fn fit(&self, record: RecordRef<'_>) -> bool {
        if self.has_provenance {
            return Self::from_record(DeadLetter::original(&self.to_record())).fit(record);
        }
        let bytes = record.encoded().len() - record.value.map_or(0, <[u8]>::len);
        self.is_empty()
            || (bytes + self.bytes <= METADATA_BYTES_MAX
                && record.headers().count() + self.headers.len() <= PRODUCED_HEADERS_MAX)
    }

    /// Returns `record` without each header that one of these replaces.
    pub fn removed_from(&self, mut record: Record) -> Record {
        if self.has_provenance {
            record = DeadLetter::original(&record);
        }
        record.headers.retain(|header| {
            // An attribute with the name of the idempotency key is not that key.
            (header.name == Idempotency::HEADER && !header.is_control(Idempotency::HEADER))
                || self.headers.iter().all(|set| set.name != header.name)
        });
        record
    }

    /// Returns the copy of `record` that a binding makes. It has the record's own headers, except
    /// those that have the same name as one of these, followed by these.
    pub fn set_on(&self, record: Record) -> Record {
        let mut copy = self.removed_from(record);
        copy.headers.extend_from_slice(&self.headers);
        copy
    }

    /// Encodes the copy of `record` with these headers as a batch of one record, for further
    /// bindings to evaluate. The headers must [fit](Self::fit).
    pub(super) fn encode_copy(&self, record: RecordRef<'_>) -> Option<PlainBatch> {
        let headers = record.headers_with_roles().map(|(role, name, value)| Header {
            name: name.to_owned(),
            value: Bytes::copy_from_slice(value),
            role,
        });
        let copy = self.set_on(Record {
            key: record.key.map(Bytes::copy_from_slice),
            value: record.value.map(Bytes::copy_from_slice),
            headers: headers.collect(),
            create_ts: record.create_ts,
        });
        RecordBatch::from_records([&copy]).ok()?.plain()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn constant(names: &[&str]) -> Result<ConstantHeaders, InvalidHeaders> {
        let pairs: Vec<_> = names.iter().map(|name| ((*name).to_owned(), "1".to_owned())).collect();
        ConstantHeaders::new(&pairs)
    }

    #[test]
    fn a_binding_cannot_set_headers_that_the_broker_interprets() {
        let reserved = ["", "Idempotency-Key", "dlq-reason", "logmill-data:x", "sqs-delayed-for"];
        for name in Header::CONTROLS.into_iter().chain(reserved) {
            assert!(matches!(constant(&[name]), Err(InvalidHeaders::Name(_))), "{name}");
        }
        assert!(matches!(constant(&["x", "x"]), Err(InvalidHeaders::Repeated(_))));
        assert!(matches!(constant(&["x"; HEADERS_MAX + 1]), Err(InvalidHeaders::TooLarge { .. })));
        assert!(constant(&["x".repeat(BYTES_MAX).as_str()]).is_err());
    }

    #[test]
    fn a_binding_can_set_any_amqp_header_that_is_not_metadata() {
        assert_eq!(constant(&["amqp-source"]).unwrap().headers, [Header::new("amqp-source", "1")]);
        assert!(matches!(constant(&[Header::AMQP_EXCHANGE]), Err(InvalidHeaders::Name(_))));
    }

    #[test]
    fn a_copy_stays_within_the_limits_of_a_record() {
        let headers = constant(&["x"]).unwrap();
        let fits = |record: Record| {
            let batch = RecordBatch::from_records([&record]).unwrap().plain().unwrap();
            headers.fit(batch.iter().next().unwrap())
        };
        let sized = |bytes: usize| Record { key: Some(vec![0; bytes].into()), ..Record::default() };
        let room = METADATA_BYTES_MAX - RECORD_OVERHEAD_BYTES - headers.bytes();
        assert!(fits(sized(room)) && !fits(sized(room + 1)));
        assert!(fits(Record { value: Some(vec![0; 16 << 20].into()), ..sized(room) }));
        let many =
            |count| Record { headers: vec![Header::new("h", ""); count], ..Record::default() };
        assert!(fits(many(PRODUCED_HEADERS_MAX - 1)) && !fits(many(PRODUCED_HEADERS_MAX)));
    }
}
