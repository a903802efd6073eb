//! A chain of bindings through a topic whose dedupe window is switched on and off while records wait to be forwarded.
//!
//! ```text
//! in (all) ──▶ unique (1) ──▶ copies (2) ──▶ last (all)
//! ```
//!
//! With the window, shard 1 makes the copies of `unique`. Without it, the writer's shard does.

use logmill_model::{Header, Idempotency, Record, ShardId, TopicPolicy};

use super::bind;
use crate::changes::Changes;
use crate::operation::Place::{In, Spread};
use crate::shards::events::cover_on_shards;
use crate::shards::requests::scripted;
use crate::shards::{DEDUPE_MS, Driver, all_shards, topic};
use crate::violation::Checked;

const SEEDS: u64 = 2;
const CHAIN: [&str; 3] = ["unique", "copies", "last"];
/// The settings that the window gets in each outage.
const SWITCHES: [&[bool]; 4] = [&[false], &[true], &[false, true, false], &[true, false, true]];

pub(crate) fn run() -> Result<(), String> {
    cover_on_shards("dedupe windows", SEEDS, &[], async |driver, _, _| scenario(driver).await)
}

fn policy(has_window: bool) -> TopicPolicy {
    TopicPolicy { dedupe_window_ms: has_window.then_some(DEDUPE_MS), ..TopicPolicy::default() }
}

async fn scenario(driver: &mut Driver) -> Checked {
    driver.create("in", 3, Spread(0)).await?;
    driver.create_with("unique", 1, In(1), policy(true)).await?;
    driver.create("copies", 1, In(2)).await?;
    driver.create("last", 3, Spread(0)).await?;
    for (on, to) in ["in"].into_iter().chain(CHAIN).zip(CHAIN) {
        bind(driver, on, to).await?;
    }
    driver.wait_for_replicas().await?;
    let mut ids = Vec::new();
    produce_duplicates(driver, &mut ids).await?;
    for switches in SWITCHES {
        for writer in [ShardId(0), ShardId(2)] {
            driver.break_link(writer, ShardId(1));
        }
        produce_distinct(driver, &mut ids).await?;
        for has_window in switches {
            driver
                .history
                .push(format!("set the window to {has_window} after {} records", ids.len()));
            let change = policy(*has_window).as_change();
            driver.controller().alter_topic(&topic("unique"), &change).await?;
            // The shards learn of the change at different times.
            produce_distinct(driver, &mut ids).await?;
            driver.wait_for_replicas().await?;
            produce_distinct(driver, &mut ids).await?;
        }
        crash_and_repair(driver).await?;
        driver.expect("switching a window neither loses nor repeats copies", &CHAIN, &ids).await?;
    }
    produce_duplicates(driver, &mut ids).await
}

/// Produces a record whose ID is also its idempotency key.
async fn produce(driver: &Driver, shard: ShardId, id: &str) -> Checked {
    let headers = vec![Header::new(Idempotency::HEADER, id.to_owned())];
    driver.store(shard, "in", shard.0.into(), &[Record { headers, ..scripted(id, "pass") }]).await
}

async fn produce_distinct(driver: &Driver, ids: &mut Vec<String>) -> Checked {
    for shard in all_shards() {
        let id = format!("r{}", ids.len());
        produce(driver, shard, &id).await?;
        ids.push(id);
    }
    Ok(())
}

/// Produces records that each shard repeats. Each shard has one of the originals.
async fn produce_duplicates(driver: &mut Driver, ids: &mut Vec<String>) -> Checked {
    let first = ids.len();
    produce_distinct(driver, ids).await?;
    crash_and_repair(driver).await?;
    for shard in all_shards() {
        for id in &ids[first..] {
            produce(driver, shard, id).await?;
        }
    }
    driver.expect("a duplicate is dropped with its copies", &CHAIN, ids).await
}

async fn crash_and_repair(driver: &mut Driver) -> Checked {
    let shard = driver.pick(&driver.shards());
    let crash = driver.crash(shard).await?;
    driver.history.push(crash);
    driver.repair().await.map(drop)
}
