//! The status of deployments without a module.

use logmill_matching::bindings::Binding;
use logmill_model::{DeploymentKind, DeploymentSpec};

use crate::supervisor::deployment::ModuleStatus;

/// The status of a deployment that needs no module. A binding needs no start: the routing table has it.
pub(super) fn without_module(settings: &DeploymentSpec) -> ModuleStatus {
    let DeploymentKind::Binding { conditions, .. } = &settings.kind else {
        return ModuleStatus::NotNeeded;
    };
    match Binding::new(conditions, settings) {
        Ok(_) => ModuleStatus::NotNeeded,
        Err(error) => ModuleStatus::Failed(error.to_string()),
    }
}
