//! The owner of a resource that was created by applying a project file.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::{EnvironmentName, ProjectName};

/// The project and environment that created a topic, deployment, cron entry or token.
///
/// The owner is stored in the commit that creates the resource, and never changes. Ownership grants
/// no rights.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{project}/{environment}")]
pub struct Owner {
    /// The name of the project whose file declares the resource.
    pub project: ProjectName,
    /// The environment of the project that was applied, such as `default` or `prod`.
    pub environment: EnvironmentName,
}
