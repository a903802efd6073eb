//! A queue that drops failed records and has unlimited attempts, under the faults of the busy shards.
//!
//! Workers retry or abandon records at random. Otherwise they ack those at even offsets and reject the others, so the
//! final counts are known.

use std::time::Instant;

use logmill_engine::{Principal, WaitReason};
use logmill_model::{
    Backoff, DeliverySpec, DeploymentPatch, FailureAction, Record, RecordBatch, ShardId,
};
use logmill_tests::DEADLINE;
use logmill_wire::{DeployRequest, Disposition, QueuePoll};

use super::{Driver, SHARDS, all_shards, deployment, drive, topic};
use crate::driver::{module, panics};
use crate::operation::{LEASE_MS, Place};
use crate::search::{only_seed, patience};
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
const STEPS: usize = 80;
/// The number of records in each partition. It is even.
const RECORDS: u64 = 20;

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
    let shards = driver.shards();
    for _ in 0..STEPS {
        let (shard, other) = (driver.pick(&shards), driver.pick(&shards));
        let what = match driver.rng.between(0, 15) {
            0 => driver.break_link(shard, other),
            1 | 2 => driver.crash(shard).await?,
            3..=5 => driver.repair().await?,
            _ => Box::pin(work(driver, shard)).await?,
        };
        driver.history.push(what);
        driver.tick().await;
    }
    driver.repair().await?;
    let began = Instant::now();
    loop {
        for shard in all_shards() {
            Box::pin(work(driver, shard)).await?;
        }
        driver.tick().await;
        let checked = check(driver);
        if checked.is_ok() || began.elapsed() > patience(DEADLINE) {
            return checked;
        }
    }
}

async fn set_up(driver: &Driver) -> Checked {
    let name = topic("jobs");
    driver.create("jobs", SHARDS.into(), Place::Spread(0)).await?;
    let patch = DeploymentPatch {
        on: Some(vec![name.clone()]),
        max_attempts: Some(DeliverySpec::UNLIMITED),
        backoff: Some(Backoff::Fixed(0)),
        on_failure: Some(FailureAction::Drop),
        ..DeploymentPatch::default()
    };
    driver.deploy(DeployRequest::queue(deployment("work"), Some(LEASE_MS), patch)).await?;
    driver.wait_for_replicas().await?;
    let records: Vec<_> = (0..RECORDS).map(|_| Record::default()).collect();
    for shard in all_shards() {
        let engine = driver.engine(shard).unwrap();
        let local: Vec<_> = engine.topics().record(&name)?.local_partitions().collect();
        for partition in local {
            let batch = RecordBatch::from_records(&records).unwrap();
            let request =
                async { engine.topics().produce(&name, partition.index, batch).await?.await };
            driver.response(Box::pin(request)).await??;
        }
    }
    Ok(())
}

/// Leases a few records of a shard, and settles most of them. Errors show in the end, as wrong counts.
async fn work(driver: &mut Driver, shard: ShardId) -> Checked<String> {
    let mut rng = driver.rng.fork();
    let Some(engine) = driver.engine(shard) else { return Ok(format!("{shard} is down")) };
    let format = |_: &WaitReason| String::new();
    let (queues, operator) = (engine.queues(), Principal::Operator);
    let receive = QueuePoll { max: 3, ..QueuePoll::new(deployment("work")) };
    let polling = Box::pin(queues.poll(&operator, receive, &format));
    let Ok(polled) = driver.response(polling).await? else {
        return Ok(format!("a poll of {shard} failed"));
    };
    let mut answers = Vec::new();
    for (lease, queued) in &polled.records {
        let answer = match rng.between(0, 7) {
            0 => continue,
            1 | 2 => Disposition::Retry { after_ms: None, reason: String::new() },
            _ if queued.offset.0.is_multiple_of(2) => Disposition::Ack,
            _ => Disposition::Reject { reason: String::new() },
        };
        answers.push((*lease, answer));
    }
    let what = format!("settle in {shard}: {answers:?}");
    let settle = QueuePoll { max: 0, answers, ..QueuePoll::new(deployment("work")) };
    driver.response(Box::pin(queues.poll(&operator, settle, &format))).await.map(|_| what)
}

fn check(driver: &Driver) -> Checked {
    let mut found = (0, 0, 0);
    for shard in all_shards() {
        let engine = driver.engine(shard).unwrap();
        let has_dlq = engine.topics().record(&topic("work.dlq")).is_ok();
        ensure!(!has_dlq, "a queue that drops has no dead-letter topic", "{shard} has one");
        let counts = engine.reports().describe(&deployment("work"))?.counts;
        found = (found.0 + counts.done, found.1 + counts.dropped, found.2 + counts.dead_lettered);
    }
    let half = u64::from(SHARDS) * RECORDS / 2;
    let rule = "a queue drops exactly the rejected records";
    ensure!(found == (half, half, 0), rule, "done, dropped and dead-lettered: {found:?}");
    Ok(())
}
