//! The label of a resource that a project file created.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::{EnvironmentName, ProjectName};

/// The project and environment that created a topic, deployment, cron entry or token.
///
/// It is stored in the commit that creates the resource, and never changes. It grants no rights.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{project}/{environment}")]
pub struct Owner {
    /// The project.
    pub project: ProjectName,
    /// The environment.
    pub environment: EnvironmentName,
}
