//! `logmill cluster`: shows and drains the brokers of a cluster.
//!
//! A cluster's log is divided into *shards*, each of which one broker owns. To *drain* a broker is
//! to move its shards to the others.

use std::time::Duration;

use anyhow::Context as _;
use itertools::Itertools as _;
use logmill_client::{BrokerDescription, ClusterDescription};
use logmill_wire::ops;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::output::row;
use crate::quantity::format_duration;
use crate::{Result, Session, terminal};

/// How long `cluster drain` waits for the shards to move.
const DRAIN_WAIT: Duration = Duration::from_secs(60);
/// The interval between two checks of whether the shards have moved.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long `status` waits for the topics of all shards, one of which may be failing over.
const TOPICS_WAIT: Duration = Duration::from_secs(2);
/// The smallest difference between the partition counts of two shards that is reported as skew.
const SKEW_MIN: usize = 8;

/// Show and drain the brokers of a cluster
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  logmill cluster status")]
pub(crate) enum Commands {
    /// Show live and dead brokers, and the owners of shards
    ///
    /// Also reports if partitions are distributed unevenly over the shards.
    /// A standalone broker has no cluster; `logmill serve --store` starts one.
    #[command(after_help = "Example:\n  logmill cluster status")]
    Status,
    /// Move all shards off a broker, and wait until they have new owners
    ///
    /// The broker keeps running, but takes shards only if no other broker can. It stays drained
    /// after a restart.
    #[command(after_help = "Example:\n  logmill cluster drain broker-1.example.com:7460")]
    Drain {
        /// The ID or address of the broker, as `logmill cluster status` shows it
        broker: String,
        /// Let the broker take shards again
        #[arg(long)]
        undo: bool,
    },
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Status => status(session).await,
            Self::Drain { broker, undo } => drain(session, broker, undo).await,
        }
    }
}

async fn status(session: &mut Session) -> Result<()> {
    let ClusterDescription { brokers, dead, unowned_shards, .. } =
        session.admin().await?.cluster().await?;
    let mut rows = Vec::new();
    for broker in &brokers {
        session.output.json(broker)?;
        let shards = broker.shards.iter().join(", ");
        let shards = if shards.is_empty() { "-" } else { &shards };
        rows.push(row![broker.id, broker.address, broker.http, shards, state(broker)]);
    }
    for broker in &dead {
        let mut line = json!(broker);
        line["is_dead"] = true.into();
        session.output.json(&line)?;
        let state = format!("dead, no heartbeat for {}", format_duration(broker.silent_ms));
        rows.push(row![broker.id, broker.address, broker.http, "-", state]);
    }
    session.output.table(&["id", "broker", "http", "shards", "state"], rows)?;

    if unowned_shards.is_empty() {
        return show_skew(session, &brokers).await;
    }
    let line = format!("shards without an owner: {}", unowned_shards.iter().join(", "));
    session.output.show(&json!({"unowned_shards": unowned_shards}), line)
}

/// Shows the number of partitions per shard if one has more than twice as many as another, and at
/// least [`SKEW_MIN`] more.
async fn show_skew(session: &mut Session, brokers: &[BrokerDescription]) -> Result<()> {
    let admin = session.admin().await?;
    let Ok(Ok(topics)) = timeout(TOPICS_WAIT, Box::pin(admin.topics())).await else {
        terminal::note("partitions were not counted, because a shard did not respond");
        return Ok(());
    };

    let counts_by_shard = topics
        .iter()
        .flat_map(|topic| {
            topic.partitions.iter().filter_map(|found| topic.shard_of(found.partition))
        })
        .counts();
    let shards = brokers.iter().flat_map(|broker| &broker.shards).sorted().dedup();
    let counts: Vec<_> =
        shards.map(|shard| counts_by_shard.get(shard).copied().unwrap_or(0)).collect();
    let (least, most) = counts.iter().copied().minmax().into_option().unwrap_or_default();
    if most <= 2 * least || most - least < SKEW_MIN {
        return Ok(());
    }
    let line = format!(
        "partitions per shard are skewed: {}; add partitions to busy topics, or give new projects and topics a shard offset",
        counts.iter().join(", ")
    );
    session.output.show(&json!({"partitions_per_shard": counts}), line)
}

fn state(broker: &BrokerDescription) -> &'static str {
    match (broker.is_leaving, broker.is_drained) {
        (true, _) => "stopping",
        (false, true) if broker.shards.is_empty() => "drained",
        (false, true) => "draining",
        (false, false) => "alive",
    }
}

/// Drains the broker with this ID or address, waits for its shards to move, and prints their new
/// owners. With `undo`, lets the broker take shards again instead.
async fn drain(session: &mut Session, name: String, undo: bool) -> Result<()> {
    let admin = session.admin().await?;
    let before = admin.call(ops::ClusterDrain { broker: name.clone(), undo }).await?;
    let broker = before.find(&name).context("the response does not list the broker")?;
    let id = broker.id;
    if undo {
        let line = format!("broker {id} takes shards again");
        return session.output.show(&json!({"id": id, "is_drained": false}), line);
    }

    let deadline = Instant::now() + DRAIN_WAIT;
    let progress = terminal::spinner(format!("moving the shards of broker {id}"));
    let after = loop {
        let cluster = admin.cluster().await?;
        let is_empty =
            cluster.brokers.iter().all(|other| other.id != id || other.shards.is_empty());
        if is_empty && cluster.unowned_shards.is_empty() {
            break cluster;
        }
        anyhow::ensure!(
            Instant::now() < deadline,
            "the shards of broker {id} have not all moved within {} s; the drain continues, and `logmill cluster status` shows its progress",
            DRAIN_WAIT.as_secs()
        );
        sleep(POLL_INTERVAL).await;
    };
    drop(progress);

    let mut moved = Vec::new();
    for owner in &after.brokers {
        for shard in owner.shards.iter().filter(|shard| broker.shards.contains(shard)) {
            let line = format!("shard {shard} moved to broker {} at {}", owner.id, owner.address);
            session.output.text(line)?;
            moved.push(json!({"shard": shard, "id": owner.id, "address": owner.address}));
        }
    }
    let line = format!("broker {id} is drained");
    session.output.show(&json!({"id": id, "is_drained": true, "moved": moved}), line)
}
