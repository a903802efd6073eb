//! `_state`: module state of the lanes, one partition per deployment.

use bytes::Bytes;
use logmill_model::{Error, PartitionId, Record};

use super::{Kind, PARTITION_BYTES, get_partition, put_partition};

const STATE: Kind = Kind(21, "state record");

/// A key of a lane's state and its value; None if it was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateRecord {
    /// The lane's source.
    pub source: PartitionId,
    /// The module's key.
    pub key: String,
    /// The value.
    pub value: Option<Bytes>,
}

impl StateRecord {
    /// Encodes the record to append.
    pub fn encode(&self) -> Record {
        let mut key = Vec::with_capacity(PARTITION_BYTES + self.key.len());
        put_partition(&mut key, self.source);
        key.extend_from_slice(self.key.as_bytes());
        let value = self.value.as_ref().map(|value| STATE.value(value));
        Record { key: Some(key.into()), value, ..Record::default() }
    }

    /// Decodes a record of `_state`.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let key = key.filter(|key| key.len() >= PARTITION_BYTES);
        let mut key = key.ok_or_else(|| STATE.bad("missing partition in key"))?;
        let source = get_partition(&mut key);
        let key = std::str::from_utf8(key).map_err(|_| STATE.bad("key is not UTF-8"))?;
        let value = value.map(|value| STATE.body(value).map(Bytes::copy_from_slice)).transpose()?;
        Ok(Self { source, key: key.to_owned(), value })
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    #[test]
    fn a_state_record_has_golden_bytes() {
        let source = PartitionId::new(TopicId(0x0102), 3);
        let mut state = StateRecord { source, key: "k".into(), value: Some("v".into()) };
        let record = state.encode();
        assert_eq!(record.key.as_deref(), Some(&b"\0\0\0\0\0\0\x01\x02\0\0\0\x03k"[..]));
        assert_eq!(record.value.as_deref(), Some(&b"\x15\x01v"[..]));
        let decode =
            |record: &Record| StateRecord::decode(record.key.as_deref(), record.value.as_deref());
        assert_eq!(decode(&record), Ok(state.clone()));
        state.value = None;
        assert_eq!(state.encode().value, None);
        assert_eq!(decode(&state.encode()), Ok(state.clone()));
        (state.key, state.value) = (String::new(), Some(Bytes::new()));
        assert_eq!(decode(&state.encode()), Ok(state));
        for (key, value) in [
            (&record.key.as_deref().unwrap()[..11], &b"\x15\x01v"[..]),
            (b"\0\0\0\0\0\0\x01\x02\0\0\0\x03\xff", b"\x15\x01v"),
            (record.key.as_deref().unwrap(), b"\x14\x01v"),
            (record.key.as_deref().unwrap(), b"\x15\x02v"),
            (record.key.as_deref().unwrap(), b"\x15"),
        ] {
            assert!(StateRecord::decode(Some(key), Some(value)).is_err(), "{key:?} {value:?}");
        }
        assert!(StateRecord::decode(None, None).is_err());
    }
}
