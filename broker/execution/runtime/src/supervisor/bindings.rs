//! Determines the status of a deployment that has no module, such as a queue, a webhook or a
//! binding.

use logmill_matching::bindings::Binding;
use logmill_model::{DeploymentKind, DeploymentSpec};

use crate::supervisor::deployment::ModuleStatus;

/// Returns the status of a deployment that has no module: failed if it is a binding with invalid
/// conditions, and otherwise [`ModuleStatus::NotNeeded`]. A binding needs no start, since the
/// routing table contains it.
pub(super) fn without_module(settings: &DeploymentSpec) -> ModuleStatus {
    let DeploymentKind::Binding { conditions, .. } = &settings.kind else {
        return ModuleStatus::NotNeeded;
    };
    match Binding::new(conditions, settings) {
        Ok(_) => ModuleStatus::NotNeeded,
        Err(error) => ModuleStatus::Failed(error.to_string()),
    }
}
