//! `logmill cluster status`: shows the members of a cluster.

use itertools::Itertools as _;

use crate::output::row;
use crate::{Result, Session};

/// Show the brokers of a cluster
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  logmill cluster status")]
pub(crate) enum Commands {
    /// Show live brokers and the shards they own
    ///
    /// A standalone broker has no cluster; `logmill serve --store` starts one.
    #[command(after_help = "Example:\n  logmill cluster status")]
    Status,
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let Self::Status = self;
        let cluster = session.admin().await?.cluster().await?;
        session.output.list(&cluster.brokers, &["broker", "http", "shards", "state"], |broker| {
            let shards = broker.shards.iter().join(", ");
            let state = if broker.is_leaving { "stopping" } else { "alive" };
            row![broker.address, broker.http, if shards.is_empty() { "-" } else { &shards }, state]
        })
    }
}
