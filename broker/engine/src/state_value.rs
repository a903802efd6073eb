//! Converts stored module state to the values that clients see.

use bytes::Bytes;
use logmill_model::{PartitionId, TopicName};
use logmill_state::internal::{StateKey, StoredEntry};
use logmill_wire::StateValue;

use crate::Error;

/// Decodes a plain key or an entry of the lane with this topic and source.
pub(crate) fn decode_value(
    topic: &TopicName,
    source: PartitionId,
    key: &Bytes,
    value: Bytes,
) -> Result<StateValue, Error> {
    let (key, name, value, due) = match StateKey::decode(key) {
        Some(StateKey::Entry { key, name }) => {
            let StoredEntry { value, due, .. } = StoredEntry::decode(&value)?;
            (Bytes::from(key), Some(name.to_owned()), value, due)
        }
        _ => (key.clone(), None, value, None),
    };
    Ok(StateValue { topic: topic.clone(), partition: source.index, key, name, value, due })
}
