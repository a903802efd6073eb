//! The bindings that are ready, by topic.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_model::{DeploymentKind, DeploymentSpec, TopicName, World};
use logmill_state::views::catalog::Catalog;

use super::Supervisor;
use crate::Error;
use crate::matching::bindings::{Binding, Bindings};
use crate::modules::active_version::NotReady;
use crate::supervisor::deployment::{Deployment, ModuleStatus};

impl Supervisor {
    /// The bindings of a topic, and of the topics that they lead to, in name order.
    pub(crate) fn bindings_of(
        &self,
        catalog: &Catalog,
        topic: &TopicName,
    ) -> Result<Bindings, Error> {
        let mut by_source: HashMap<&TopicName, Vec<_>> = HashMap::new();
        for (name, _) in catalog.deployments().filter(|(_, record)| record.world == World::Binding)
        {
            let Some(version) = catalog.active_version(name) else { continue };
            for source in &version.settings.on {
                by_source.entry(source).or_default().push((name, &version.settings));
            }
        }
        let mut found = Bindings::default();
        let mut topics = vec![topic];
        while let Some(topic) = topics.pop() {
            let Some(bindings) = by_source.remove(topic) else { continue };
            let mut ready = Vec::with_capacity(bindings.len());
            for (name, settings) in bindings {
                match self.status(catalog, name) {
                    Ok(ModuleStatus::Binding(binding)) => ready.push((name.clone(), binding)),
                    status => {
                        let state =
                            status.err().unwrap_or(NotReady::OtherKind("binding")).to_string();
                        return Err(Error::RouterNotReady { deployment: name.clone(), state });
                    }
                }
                topics.extend(settings.outputs());
            }
            found.insert(topic, ready);
        }
        Ok(found)
    }
}

/// The status of a deployment that needs no module.
pub(super) fn without_module(deployment: &Deployment, settings: &DeploymentSpec) -> ModuleStatus {
    let DeploymentKind::Binding { conditions, .. } = &settings.kind else {
        return ModuleStatus::NotNeeded;
    };
    match Binding::new(conditions, settings) {
        Ok(binding) => ModuleStatus::Binding(Arc::new(
            binding.with_failure_counter(&deployment.expression_failures),
        )),
        Err(error) => ModuleStatus::Failed(error.to_string()),
    }
}
