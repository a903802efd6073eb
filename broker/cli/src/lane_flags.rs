//! The flags that restrict a position to some lanes of a deployment.

use logmill_model::TopicName;

/// Selects the lanes that a position applies to.
#[derive(Debug, clap::Args)]
pub(crate) struct LaneFlags {
    /// Only this topic
    #[arg(long)]
    pub(crate) topic: Option<TopicName>,
    /// Only this partition; required for an offset if there are several
    #[arg(long)]
    pub(crate) partition: Option<u32>,
}
