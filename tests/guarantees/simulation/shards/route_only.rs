//! A spread route-only topic with a binding, on the machines and with the faults of the busy shards.

pub(crate) mod fan_out;
pub(crate) mod input_order;

use std::time::Instant;

use logmill_model::{ShardId, TopicPolicy};
use logmill_tests::DEADLINE;

use super::requests::scripted;
use super::{Driver, SHARDS, binding, drive};
use crate::driver::{module, panics};
use crate::model::topics::Content;
use crate::operation::Place;
use crate::search::{only_seed, patience};
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
const STEPS: usize = 40;
const PARTITIONS: u32 = 3;

/// Runs the fixed seeds, or that of `LOGMILL_SEED`. Reports the first failure.
pub(crate) fn run() -> Result<(), String> {
    module::prepare();
    panics::watch();
    only_seed().map_or_else(|| (0..SEEDS).try_for_each(run_seed), run_seed)
}

fn run_seed(seed: u64) -> Result<(), String> {
    drive(seed, SHARDS, async |driver: &mut Driver| Box::pin(scenario(driver)).await)
}

async fn scenario(driver: &mut Driver) -> Checked {
    driver.start_all().await?;
    Box::pin(set_up(driver)).await?;
    driver.network.set_faults(Some(driver.rng.fork()));
    let shards = driver.shards();
    let mut acknowledged = Vec::new();
    for _ in 0..STEPS {
        let shard = driver.pick(&shards);
        let other = driver.pick(&shards);
        let what = match driver.rng.between(0, 9) {
            0..=5 => Box::pin(produce(driver, shard, &mut acknowledged)).await?,
            6 => driver.break_link(shard, other),
            7 => driver.crash(shard).await?,
            _ => driver.repair().await?,
        };
        driver.history.push(what);
        driver.tick().await;
    }
    driver.network.set_faults(None);
    driver.repair().await?;
    let began = Instant::now();
    loop {
        driver.tick().await;
        let checked = Box::pin(check(driver, &acknowledged)).await;
        if checked.is_ok() || began.elapsed() > patience(DEADLINE) {
            return checked;
        }
    }
}

async fn set_up(driver: &Driver) -> Checked {
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    driver.create_with("in", PARTITIONS, Place::Spread(0), policy).await?;
    driver.create("copies", PARTITIONS, Place::Spread(0)).await?;
    driver.deploy(binding("to-copies", "in", "copies")).await?;
    driver.wait_for_replicas().await
}

/// Produces a record to any partition, so that most are forwarded. No crash interrupts it.
async fn produce(
    driver: &mut Driver,
    shard: ShardId,
    acknowledged: &mut Vec<Content>,
) -> Checked<String> {
    let partition = driver.rng.between(0, u64::from(PARTITIONS) - 1) as u32;
    let key = format!("r{}", driver.history.len());
    let records = [scripted(&key, "pass")];
    let is_acknowledged = driver.send(shard, "in", partition, &records).await?;
    if is_acknowledged {
        acknowledged.push(Content::from(&records[0]));
    }
    Ok(format!("produce {key} in {shard} to partition {partition}: {is_acknowledged}"))
}

async fn check(driver: &Driver, acknowledged: &[Content]) -> Checked {
    driver.check_forwarded()?;
    for (name, expected) in [("in", &acknowledged[..0]), ("copies", acknowledged)] {
        let partitions = driver.read_topic(name).await?;
        let found: Vec<_> = partitions.into_iter().flat_map(|found| found.records).collect();
        let matches =
            found.len() == expected.len() && expected.iter().all(|record| found.contains(record));
        let rule = "a route-only topic stores only copies, each once";
        ensure!(matches, rule, "{name} has {found:?} instead of {expected:?}");
    }
    Ok(())
}
