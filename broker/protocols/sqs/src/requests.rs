//! The handlers of the SQS operations, and the request types that several of them share.

pub(crate) mod batch;
mod delay;
pub(crate) mod moves;
pub(crate) mod queues;
pub(crate) mod receive;
pub(crate) mod send;
pub(crate) mod settle;
pub(crate) mod tags;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Error, Kind};

/// The fields by which a request can name its queue. Each operation uses one of them, and the
/// others are empty.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Addressed {
    pub(crate) queue_url: String,
    pub(crate) queue_name: String,
    pub(crate) source_arn: String,
    pub(crate) task_handle: String,
}

/// The parameters of the operations on a whole queue, such as `SetQueueAttributes`. Each uses the
/// URL and at most one other field.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct QueueRequest {
    pub(crate) queue_url: String,
    /// The attributes to set, for `SetQueueAttributes`.
    attributes: BTreeMap<String, String>,
    /// The attributes to return, for `GetQueueAttributes`.
    attribute_names: Vec<String>,
    /// The tags to set, for `TagQueue`.
    tags: BTreeMap<String, String>,
    /// The tags to remove, for `UntagQueue`.
    tag_keys: Vec<String>,
}

/// Encodes the body of a response.
pub(crate) fn json(response: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(response).map_err(|error| Error::new(Kind::Internal, error.to_string()))
}
