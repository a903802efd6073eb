//! Adds the dead-letter topic of a binding that was stored without one, once a record needs it.

use logmill_model::{DeploymentKind, DeploymentName, DeploymentPatch, TopicLifetime, TopicPolicy};
use logmill_wire::DeployRequest;

use crate::planner::Planner;
use crate::planner::declarations::DeclaredTopics;
use crate::{Error, Principal};

impl Planner<'_> {
    /// Creates the default dead-letter topic of the binding `name`, and a version that uses it. Does
    /// nothing if the binding needs none, or if the topic exists, since that may be another tenant's.
    pub(super) fn add_dead_letter_topic(&mut self, name: &DeploymentName) -> Result<(), Error> {
        let Some(dlq) = self.catalog.addable_binding_dlq(name) else { return Ok(()) };
        let kind = self.catalog.settings(name).map(|settings| &settings.kind);
        let Some(DeploymentKind::Binding { conditions, .. }) = kind else { return Ok(()) };
        // A declared topic is created even if the broker creates no topics on deploy.
        let declared = DeclaredTopics::from([(
            dlq.clone(),
            (TopicPolicy::default(), TopicLifetime::Independent),
        )]);
        let patch = DeploymentPatch { dlq: Some(dlq), ..DeploymentPatch::default() };
        let request = DeployRequest::binding(name.clone(), conditions.clone(), patch);
        self.deploy_as(&Principal::Operator, &request, &declared)
    }
}
