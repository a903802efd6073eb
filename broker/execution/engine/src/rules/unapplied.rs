//! Finds the topics whose bindings or routers a shard has failed to replicate. Pure.

use std::collections::HashMap;

use logmill_model::{DeploymentName, TopicName, World};
use logmill_state::database::peers::Definitions;
use logmill_state::views::catalog::Catalog;

/// Topics, each with a binding or router whose replica is missing or differs from its definition.
pub(super) type Unapplied = HashMap<TopicName, DeploymentName>;

pub(super) fn find(catalog: &Catalog, wanted: &Definitions) -> Unapplied {
    let mut topics = Unapplied::new();
    for (name, (record, versions)) in &wanted.deployments {
        let is_applied = catalog.deployment(name).is_some_and(|own| {
            own.secret == record.secret
                && own.active_version == record.active_version
                && own.state == record.state
        });
        let active = versions.iter().find(|(number, _)| *number == record.active_version);
        if let Some((_, active)) = active
            && !is_applied
            && matches!(active.settings.world(), World::Binding | World::Router)
        {
            topics.extend(active.settings.on.iter().map(|topic| (topic.clone(), name.clone())));
        }
    }
    topics
}

#[cfg(test)]
mod tests {
    use logmill_model::internal::{CatalogRecord, DeploymentRecord, VersionRecord};
    use logmill_model::{DeploymentId, DeploymentSpec, Timestamp};

    use super::*;

    #[test]
    fn a_topic_is_blocked_until_its_bindings_and_routers_are_replicated() {
        let name: DeploymentName = "d".parse().unwrap();
        let topic: TopicName = "t".parse().unwrap();
        for world in [World::Binding, World::Router, World::Consumer] {
            let mut settings = DeploymentSpec::new(&name, world);
            settings.on.push(topic.clone());
            let record = |active_version| DeploymentRecord {
                active_version,
                ..DeploymentRecord::new(DeploymentId(1), world)
            };
            let created_ts = Timestamp(0);
            let version =
                VersionRecord { digest: None, settings, created_ts, note: None, records: 0 };
            let mut wanted = Definitions::default();
            wanted.deployments.insert(name.clone(), (record(2), vec![(2, version)]));
            let blocker = (world != World::Consumer).then_some(&name);
            let mut catalog = Catalog::default();
            for number in [1, 2] {
                assert_eq!(find(&catalog, &wanted).get(&topic), blocker);
                catalog.apply(&CatalogRecord::Deployment(name.clone(), Some(record(number))));
            }
            assert!(find(&catalog, &wanted).is_empty());
        }
    }
}
