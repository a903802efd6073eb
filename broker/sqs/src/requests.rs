//! Request handlers.

mod batch;
mod delay;
pub(crate) mod moves;
pub(crate) mod queues;
pub(crate) mod receive;
pub(crate) mod send;
pub(crate) mod settle;
pub(crate) mod tags;

use std::collections::BTreeMap;

use serde::Deserialize;

/// A request that names a queue.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct QueueRequest {
    pub(crate) queue_url: String,
    /// Only some operations use the following fields.
    attributes: BTreeMap<String, String>,
    attribute_names: Vec<String>,
    tags: BTreeMap<String, String>,
    tag_keys: Vec<String>,
}
