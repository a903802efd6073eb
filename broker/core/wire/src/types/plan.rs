//! The result of comparing a resource with its desired specification, and the limits on several resources.

use logmill_model::{DeploymentName, TopicName, World};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::SettingChange;

/// What it takes to bring a resource to a specification. The default describes a resource to create.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Plan {
    /// Whether the resource exists.
    pub exists: bool,
    /// The settings that differ; empty if it does not exist. They contain no secrets.
    pub changed: Vec<SettingChange>,
    /// The destructive effects of the change, as a phrase that starts with a verb. It is present if the
    /// broker would require a confirmation now, and also if records that arrive later may be lost.
    pub confirmation: Option<String>,
    /// Missing topics that must be created first, because the broker does not create them implicitly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub required_topics: Vec<TopicName>,
    /// Why the broker would reject the change until another deployment changes, such as a missing filter.
    pub conflict: Option<String>,
}

impl Plan {
    /// Whether the resource exists and matches the specification.
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        self.exists && self.changed.is_empty()
    }
}

/// What the broker would delete with a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Dependents {
    /// Bindings, and the webhooks of subscriptions.
    pub deployments: Vec<DependentDeployment>,
    /// Topics, which are deleted with their records.
    pub topics: Vec<DependentTopic>,
}

/// A deployment that is deleted with another.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DependentDeployment {
    /// Its name; absent if the client may not see it.
    pub name: Option<DeploymentName>,
    /// Its world.
    pub world: World,
}

/// A topic that is deleted with a deployment. The default describes one that the client may not see.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DependentTopic {
    /// Its name.
    pub name: Option<TopicName>,
    /// The number of its records, including delayed ones; absent if it is spread over shards.
    pub records: Option<u64>,
    /// Whether it is a route-only topic that is deleted with its last binding.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_auto_delete: bool,
}

/// A total over several resources that the broker limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Total {
    /// The number of deployments that the client's token manages.
    Deployments,
    /// The sum of their memory limits, in bytes.
    ModuleMemory,
    /// The sum of the memory limits of all deployments, in bytes.
    MachineMemory,
    /// The number of cron entries.
    Crons,
    /// The sum of [`bytes_per_minute`](crate::CronEntry::bytes_per_minute) of the cron entries that the
    /// client's token manages.
    CronBytes,
    /// The number of tokens.
    Tokens,
}

/// The value and the limit of a total. A change that raises it above the limit is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// What is counted.
    pub total: Total,
    /// Its current value, which may be above a lowered limit.
    pub used: u64,
    /// Its limit.
    pub max: u64,
}
