//! Request handlers.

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

/// The fields by which requests name their queue.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Addressed {
    pub(crate) queue_url: String,
    pub(crate) queue_name: String,
    pub(crate) source_arn: String,
    pub(crate) task_handle: String,
}

/// A request that names a queue.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct QueueRequest {
    pub(crate) queue_url: String,
    /// Only some operations use the following fields.
    attributes: BTreeMap<String, String>,
    attribute_names: Vec<String>,
    tags: BTreeMap<String, String>,
    tag_keys: Vec<String>,
}

pub(crate) fn json(response: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(response).map_err(|error| Error::new(Kind::Internal, error.to_string()))
}
