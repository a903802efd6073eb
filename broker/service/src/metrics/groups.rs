//! The lag of consumer groups.

use std::collections::BTreeMap;

use logmill_model::{ResourceKind, Right, ShardId};

use super::catalog::{GROUP_LAG, Metric};
use super::{catalog, series};
use crate::caller::Caller;

/// Renders the lag of a caller's consumer groups in Prometheus's text format. It bypasses the registry,
/// which would keep the series of deleted groups forever.
pub async fn render_group_lags(caller: &Caller) -> String {
    let Metric { name: metric, kind, help, .. } =
        catalog::find(GROUP_LAG).expect("the catalog defines the name");
    let mut text = format!("# HELP {metric} {help}\n# TYPE {metric} {}\n", kind.as_str());
    let Some(coordinator) = caller.peer().service.shard(ShardId::CONTROLLER) else { return text };
    for name in coordinator.engine.groups().names() {
        if !caller.principal().allows_name(Right::Consume, ResourceKind::Group, name.as_str()) {
            continue;
        }
        // Fails if the group was deleted concurrently.
        let Ok(group) = coordinator.engine.groups().describe(&name).await else { continue };
        let mut lags = BTreeMap::<_, u64>::new();
        for partition in group.partitions {
            *lags.entry(partition.topic).or_default() += partition.lag;
        }
        let group = series::escape(name.as_str());
        text.extend(lags.iter().map(|(topic, lag)| {
            format!("{metric}{{group=\"{group}\",topic=\"{topic}\"}} {lag}\n")
        }));
    }
    text
}
