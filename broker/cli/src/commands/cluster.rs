//! `logmill cluster status`: shows the members of a cluster.

use logmill_wire::BrokerDescription;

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
        cluster.brokers.iter().try_for_each(|broker| session.output.json(broker))?;
        let row = |broker: &BrokerDescription| {
            let owns = match &broker.shards[..] {
                [] => "-".to_owned(),
                shards => shards.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
            };
            let state = if broker.is_leaving { "stopping" } else { "alive" };
            vec![broker.address.clone(), broker.http.clone(), owns, state.to_owned()]
        };
        let rows = cluster.brokers.iter().map(row).collect();
        session.output.table(&["broker", "http", "shards", "state"], rows)
    }
}
