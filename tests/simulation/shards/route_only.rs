//! A spread route-only topic with a binding, on the machines and with the faults of the busy shards.

pub(crate) mod input_order;

use std::time::Instant;

use logmill_engine::{Principal, Produce};
use logmill_model::{Record, RecordBatch, ShardId, TopicPolicy};
use logmill_tests::DEADLINE;
use logmill_wire::ops::TopicCreate;

use super::{Driver, SHARDS, all_shards, binding, drive, read, topic};
use crate::driver::{module, panics};
use crate::model::topics::Content;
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
    let shards = driver.shards();
    let first = driver.engine(ShardId::CONTROLLER).unwrap();
    let topics = first.topics();
    for (name, route_only) in [("in", true), ("copies", false)] {
        let policy = TopicPolicy { route_only, ..TopicPolicy::default() };
        let request = TopicCreate::new(topic(name), PARTITIONS, policy);
        Box::pin(topics.create_as(&Principal::Operator, request, true)).await?;
    }
    first.shards().wait_for_replicas(&shards).await?;
    let request = binding("to-copies", "in", "copies");
    Box::pin(first.deployments().deploy(&Principal::Operator, request)).await?;
    first.shards().wait_for_replicas(&shards).await?;
    Ok(())
}

/// Produces a record to any partition, so that most are forwarded. No crash interrupts it.
async fn produce(
    driver: &mut Driver,
    shard: ShardId,
    acknowledged: &mut Vec<Content>,
) -> Checked<String> {
    let partition = driver.rng.between(0, u64::from(PARTITIONS) - 1) as u32;
    let Some(engine) = driver.engine(shard) else { return Ok(format!("{shard} is down")) };
    let key = format!("r{}", driver.history.len());
    let value = Some(format!("{key} pass").into());
    let record = Record { key: Some(key.clone().into()), value, ..Record::default() };
    let batches = vec![Produce::new(partition, RecordBatch::from_records([&record]).unwrap())];
    let name = topic("in");
    let request = async { engine.topics().produce_across(&name, batches).await?.await };
    let is_acknowledged = driver.attempt(Box::pin(request)).await?;
    if is_acknowledged {
        acknowledged.push(Content::from(&record));
    }
    Ok(format!("produce {key} in {shard} to partition {partition}: {is_acknowledged}"))
}

async fn check(driver: &Driver, acknowledged: &[Content]) -> Checked {
    let engines: Vec<_> = all_shards().filter_map(|shard| driver.engine(shard)).collect();
    for engine in &engines {
        let queues = engine.shards().queues();
        ensure!(queues.is_empty(), "forwarding queues end empty", "{queues:?}");
    }
    for (name, expected) in [("in", &acknowledged[..0]), ("copies", acknowledged)] {
        let record = engines[0].topics().record(&topic(name))?;
        let mut found = Vec::new();
        for partition in 0..PARTITIONS {
            let shard = record.remote_shard(partition).unwrap_or(ShardId::CONTROLLER);
            found.extend(read(&engines[usize::from(shard.0)], name, partition).await?.records);
        }
        let matches =
            found.len() == expected.len() && expected.iter().all(|record| found.contains(record));
        let rule = "a route-only topic stores only copies, each once";
        ensure!(matches, rule, "{name} has {found:?} instead of {expected:?}");
    }
    Ok(())
}
