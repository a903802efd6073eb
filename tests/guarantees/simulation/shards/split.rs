//! Splits a standalone broker into three shards, and those into six.

use std::sync::Arc;

use logmill_model::{
    Header, Idempotency, IdempotencyScope, Record, ShardId, TopicPolicy, partition_of_key,
};
use logmill_wire::ops;

use super::requests::scripted;
use super::{Driver, binding, drive, topic};
use crate::broker::network::Network;
use crate::broker::split::split;
use crate::changes::Changes;
use crate::driver::panics;
use crate::operation::Place::Spread;
use crate::violation::{Checked, Violation, ensure};

const WINDOW_MS: u64 = 600_000;

impl Driver {
    /// Replaces the shards with a multiple of them, and waits until those are current.
    pub(super) async fn split(&mut self, count: u16) -> Checked {
        self.history.push(format!("split into {count} shards"));
        for shard in self.shards() {
            self.kill(shard, None).await;
        }
        let machines = Box::pin(split(&self.machines, count)).await;
        self.machines = machines
            .map_err(|error| Violation::new("quiet shards can be split", error.to_string()))?;
        self.runs = (0..count).map(|_| None).collect();
        self.network = Arc::new(Network::new(count));
        self.start_all().await?;
        self.wait_for_replicas().await
    }

    async fn fail_to_split(&mut self, count: u16, reason: &str) -> Checked {
        let found = self.split(count).await.err().map(|violation| violation.to_string());
        ensure!(
            found.as_ref().is_some_and(|found| found.contains(reason)),
            "a split loses nothing",
            "{found:?}"
        );
        self.repair().await?;
        self.wait_for_replicas().await
    }

    /// Produces records to `in` through the controller shard, each with its ID as its idempotency key.
    async fn store_once(&self, ids: &[String]) -> Checked {
        let partitions = self.controller().topics().record(&topic("in"))?.partitions;
        for id in ids {
            let record = Record {
                headers: vec![Header::new(Idempotency::HEADER, id.clone())],
                ..scripted(id, "pass")
            };
            self.store(
                ShardId::CONTROLLER,
                "in",
                partition_of_key(id.as_bytes(), partitions),
                &[record],
            )
            .await?;
        }
        Ok(())
    }
}

pub(crate) fn run() -> Result<(), String> {
    panics::watch();
    drive(0, 1, async |driver: &mut Driver| {
        let ids = Vec::from_iter((0..32).map(|number| format!("r{number}")));
        let (rule, topics) = ("each record is stored once", ["in", "copies"]);
        driver.is_clock_stopped = true;
        driver.start_all().await?;
        let policy = TopicPolicy {
            dedupe_window_ms: Some(WINDOW_MS),
            dedupe_scope: IdempotencyScope::Key,
            ..TopicPolicy::default()
        };
        driver.create_with("in", 1, Spread(0), policy).await?;
        driver.create("copies", 4, Spread(4)).await?;
        driver.deploy(binding("copy", "in", "copies")).await?;
        driver.store_once(&ids[..8]).await?;
        driver
            .controller()
            .force(ops::TopicAlter { partitions: Some(6), ..ops::TopicAlter::new(topic("in")) })
            .await?;
        driver.fail_to_split(3, "within its dedupe window").await?;

        driver.clock.advance(2 * WINDOW_MS).await;
        driver.store_once(&ids[8..16]).await?;
        driver.split(3).await?;
        driver.break_link(ShardId::CONTROLLER, ShardId(1));
        driver.store_once(&ids[8..24]).await?;
        driver.fail_to_split(6, "not forwarded yet").await?;
        driver.expect(rule, &topics, &ids[..24]).await?;

        driver.split(6).await?;
        driver.store_once(&ids[8..]).await?;
        driver.expect(rule, &topics, &ids).await
    })
}
