//! Tells producers where the partitions of a spread topic are.

use logmill_model::internal::ResourceName;
use logmill_model::{ShardId, TopicName};

use crate::caller::Caller;

impl Caller {
    /// The shards of a topic, if it is spread; otherwise empty. The caller must be authorized for the topic.
    ///
    /// # Errors
    /// Other shard, if the caller reaches none of its partitions.
    pub fn spread_shards(&self, topic: &TopicName) -> crate::Result<Vec<ShardId>> {
        let name = ResourceName::Topic(topic.clone());
        self.route_to(|| name.clone()).engine().shards().require_part(&name)?;
        Ok(self.parts(&name).map(|parts| parts.shards).unwrap_or_default())
    }
}
