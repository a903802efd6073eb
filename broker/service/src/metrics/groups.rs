//! Measures and renders the lag of consumer groups, which are all stored in shard 0, the
//! controller.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_engine::{Lookup, Principal};
use logmill_model::{GroupName, ResourceKind, Right, ShardId, TopicName};

use super::catalog::{GROUP_LAG, Metric};
use super::{catalog, series};
use crate::shard::Shard;

/// The lag of each consumer group in each of its topics, in records. It is rendered without the
/// registry of metrics, which would keep the series of deleted groups forever.
#[derive(Default)]
pub(super) struct GroupLags(BTreeMap<(GroupName, TopicName), u64>);

impl GroupLags {
    /// Measures the lag of all groups. The result is empty unless the controller is among `shards`.
    pub(super) async fn measure(shards: &[Arc<Shard>], lookup: Lookup) -> Self {
        let mut lags = Self::default();
        let Some(coordinator) = shards.iter().find(|shard| shard.id() == ShardId::CONTROLLER)
        else {
            return lags;
        };
        let groups = coordinator.engine.groups();
        for name in groups.names() {
            // Fails if the group was deleted concurrently, or the shard has stopped.
            let described = coordinator.unless_stopping(groups.describe_in(lookup, &name)).await;
            let Ok(Ok(group)) = described else { continue };
            for partition in group.partitions {
                *lags.0.entry((name.clone(), partition.topic)).or_default() += partition.lag;
            }
        }
        lags
    }

    /// Renders the lag of the groups on whose names the principal has the right to consume, in
    /// Prometheus's text format.
    pub(super) fn render(&self, principal: &Principal) -> String {
        let Metric { name: metric, kind, help, .. } =
            catalog::find(GROUP_LAG).expect("the catalog defines the name");
        let mut text = format!("# HELP {metric} {help}\n# TYPE {metric} {}\n", kind.as_str());
        for ((group, topic), lag) in &self.0 {
            if principal.allows_name(Right::Consume, ResourceKind::Group, group.as_str()) {
                let group = series::escape(group.as_str());
                text += &format!("{metric}{{group=\"{group}\",topic=\"{topic}\"}} {lag}\n");
            }
        }
        text
    }
}
