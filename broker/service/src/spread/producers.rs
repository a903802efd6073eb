//! Tells producers where the partitions of a spread topic are.

use logmill_model::internal::PlacedName;
use logmill_model::{ShardId, TopicName};

use crate::caller::Caller;

impl Caller {
    /// The shards of a topic, if it is spread; otherwise empty. The caller must be authorized for the topic.
    #[must_use]
    pub fn spread_shards(&self, topic: &TopicName) -> Vec<ShardId> {
        self.parts(&PlacedName::Topic(topic.clone())).map(|parts| parts.shards).unwrap_or_default()
    }
}
