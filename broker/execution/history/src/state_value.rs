//! Converts stored module state to the values that clients see.

use bytes::Bytes;
use logmill_model::{StreamSpec, TopicName};
use logmill_state::internal::{StateKey, StoredEntry};
use logmill_wire::{StateLane, StateValue};

use crate::Error;

/// Returns the name by which clients know the lane that reads a partition of `topic`. `stream` has
/// the settings of a stream module, and is `None` for any other consumer.
pub fn lane_label(stream: Option<&StreamSpec>, topic: &TopicName, partition: u32) -> StateLane {
    match stream {
        Some(stream) => StateLane::Stream { lane: stream.lane_of(partition) },
        None => StateLane::Partition { topic: topic.clone(), partition },
    }
}

/// Decodes a stored key and value of a lane's state, which is either a plain key-value pair or an
/// entry of a stream module.
///
/// # Errors
///
/// Fails if the stored entry is malformed.
pub fn decode_value(lane: &StateLane, key: &Bytes, value: Bytes) -> Result<StateValue, Error> {
    let (key, name, value, due) = match StateKey::decode(key) {
        Some(StateKey::Entry { key, name }) => {
            let StoredEntry { value, due, .. } = StoredEntry::decode(&value)?;
            (Bytes::from(key), Some(name.to_owned()), value, due)
        }
        _ => (key.clone(), None, value, None),
    };
    Ok(StateValue { lane: lane.clone(), key, name, value, due })
}
