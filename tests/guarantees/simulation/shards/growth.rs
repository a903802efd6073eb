//! A pipeline of one-partition topics that grow to uneven counts, while its consumer runs and shards fail.
//!
//! The consumer begins at the end of its source, but must read each added partition from its start. In odd seeds, the
//! shard of partition 0 forwards all records, so that they may reach a shard before it has a lane.

use logmill_model::{ShardId, StartPosition};
use logmill_wire::ops;

use super::events::{Events, cover_on_shards};
use super::{Driver, SHARDS, consumer, topic};
use crate::changes::Changes;
use crate::operation::{Kind, Place};
use crate::violation::{Checked, Violation};

const SEEDS: u64 = 4;
/// The partition counts that the source and the output get in turn.
const COUNTS: [u32; 3] = [2, 4, 7];
/// The steps with each count.
const STEPS: usize = 12;
const GROW_ATTEMPTS: u32 = 20;
const EVENTS: [&str; 2] = ["grown during an outage", "dead letters in each shard"];
const TOPICS: [&str; 3] = ["in", "out", "count-dead"];

pub(crate) fn run() -> Result<(), String> {
    cover_on_shards("growth", SEEDS, &EVENTS, scenario)
}

async fn scenario(driver: &mut Driver, seed: u64, events: &mut Events) -> Checked {
    let place = Place::Spread((seed % u64::from(SHARDS)) as u16);
    let writer = (seed % 2 == 1).then_some(place.home());
    for name in TOPICS {
        driver.create(name, 1, place).await?;
        driver.model.partitions.insert(name, vec![1]);
    }
    let mut request = consumer("count", "out", driver.upload(Kind::Consumer).await?, 0);
    request.patch.from = Some(StartPosition::Latest);
    driver.deploy(request).await?;
    driver.wait_for_replicas().await?;
    produce(driver, writer, place, 0).await?;
    for count in COUNTS {
        if driver.rng.once_in(2) {
            let power_cut = Some(driver.rng.number());
            driver.kill(place.shard_of(count.min(SHARDS.into()) - 1, SHARDS), power_cut).await;
        }
        driver.start(ShardId::CONTROLLER).await?;
        grow(driver, count).await?;
        if driver.runs.iter().any(Option::is_none) {
            events.count("grown during an outage");
        }
        for partition in (0..count).rev().cycle().take(STEPS) {
            produce(driver, writer, place, partition).await?;
            if driver.rng.once_in(3) {
                driver.disturb().await?;
            }
            driver.tick().await;
        }
    }
    driver.repair().await?;
    driver.wait_for_replicas().await?;
    for partition in 0..COUNTS[COUNTS.len() - 1] {
        produce(driver, writer, place, partition).await?;
    }
    driver.eventually(async || check(driver).await).await?;
    let letters = driver.read_topic("count-dead").await?;
    if letters.iter().filter(|found| found.end > 0).count() == usize::from(SHARDS) {
        events.count("dead letters in each shard");
    }
    Ok(())
}

/// Grows the source and the output. The broker must grow the dead-letter topic.
async fn grow(driver: &mut Driver, count: u32) -> Checked {
    driver.history.push(format!("grow to {count}"));
    for name in ["in", "out"] {
        driver.model.partitions.entry(name).or_default().push(count);
        grow_topic(driver, name, count).await?;
    }
    Ok(())
}

/// Grows a topic to `count` partitions. The planner may ask another shard whether the consumer has claims, and fails with
/// `unavailable` if it cannot reach that shard. This then restores all links and shards, and tries again.
async fn grow_topic(driver: &mut Driver, name: &str, count: u32) -> Checked {
    for _ in 0..GROW_ATTEMPTS {
        let request =
            ops::TopicAlter { partitions: Some(count), ..ops::TopicAlter::new(topic(name)) };
        let controller = driver.controller();
        if driver.attempt(Box::pin(controller.force(request))).await? {
            return Ok(());
        }
        let repaired = driver.repair().await?;
        driver.history.push(repaired);
    }
    Err(Violation::new("a topic grows once its shards are reachable", name))
}

/// Produces in the shard `writer`, or else in that of the partition, if that knows the partition by now.
async fn produce(
    driver: &mut Driver,
    writer: Option<ShardId>,
    place: Place,
    partition: u32,
) -> Checked {
    let rng = driver.rng.fork();
    let shard = writer.unwrap_or_else(|| place.shard_of(partition, SHARDS));
    let known = driver.engine(shard).and_then(|engine| engine.topics().record(&topic("in")).ok());
    if known.is_some_and(|known| partition < known.partitions) {
        let what = driver.produce_to(shard, "in", partition, rng).await?;
        driver.history.push(what);
    }
    Ok(())
}

async fn check(driver: &Driver) -> Checked {
    driver.check_forwarded()?;
    for name in TOPICS {
        driver.model.check(name, &driver.read_topic(name).await?)?;
    }
    Ok(())
}
