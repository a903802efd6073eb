//! A retry loop on a shard that crashes: `work` routes rejected records to `wait`, where they expire and return.

use logmill_engine::{Principal, WaitReason};
use logmill_model::{
    DeadLetterRoute, DeathHistory, DeploymentPatch, Record, RecordBatch, RouteTarget, ShardId,
    TopicPolicy, Update,
};
use logmill_wire::{DeployRequest, Disposition, QueuePoll, SettleOutcome};

use super::{Driver, deployment, drive, topic};
use crate::changes::Changes;
use crate::driver::{module, panics};
use crate::search::only_seed;
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
/// More than the hop limit.
const ROUNDS: u64 = 18;
/// Longer than a run.
const LEASE_MS: u64 = 3_600_000;

/// Runs the fixed seeds, or that of `LOGMILL_SEED`. Reports the first failure.
pub(crate) fn run() -> Result<(), String> {
    module::prepare();
    panics::watch();
    only_seed().map_or_else(|| (0..SEEDS).try_for_each(run_seed), run_seed)
}

fn run_seed(seed: u64) -> Result<(), String> {
    drive(seed, 1, async |driver: &mut Driver| Box::pin(scenario(driver)).await)
}

async fn scenario(driver: &mut Driver) -> Checked {
    driver.start_all().await?;
    Box::pin(set_up(driver)).await?;
    for round in 0..ROUNDS {
        Box::pin(reject(driver, round)).await?;
        if driver.rng.once_in(3) {
            let what = Box::pin(driver.crash(ShardId::CONTROLLER)).await?;
            driver.history.push(what);
            Box::pin(driver.repair()).await?;
        }
    }
    Ok(())
}

async fn set_up(driver: &Driver) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    for name in ["work", "wait"] {
        Box::pin(engine.topics().create(&topic(name), 1, TopicPolicy::default())).await?;
    }
    for (name, to, ttl) in [("work", "wait", None), ("wait", "work", Some(0))] {
        let route = Some(Update::Set(DeadLetterRoute::new(RouteTarget::Topic(topic(to))).into()));
        let on = Some(vec![topic(name)]);
        let patch = DeploymentPatch {
            on,
            route,
            ttl_ms: ttl.map(Update::Set),
            ..DeploymentPatch::default()
        };
        let request = DeployRequest::queue(deployment(name), Some(LEASE_MS), patch);
        engine.deploy(request).await?;
    }
    let source = topic("work");
    let batch = RecordBatch::from_records(&[Record::default()]).unwrap();
    let produce = async { engine.topics().produce(&source, 0, batch).await?.await };
    driver.response(Box::pin(produce)).await??;
    Ok(())
}

/// Receives the record after this number of rounds, and rejects it.
async fn reject(driver: &Driver, round: u64) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let format = |_: &WaitReason| String::new();
    let (queues, operator) = (engine.queues(), Principal::Operator);
    let receive = QueuePoll { max: 2, wait_ms: 30_000, ..QueuePoll::new(deployment("work")) };
    let polled = driver.response(Box::pin(queues.poll(&operator, receive, &format))).await??;
    let offsets: Vec<u64> = polled.records.iter().map(|(_, queued)| queued.offset.0).collect();
    ensure!(offsets == [round], "a record is routed once", "{offsets:?} in round {round}");
    let (lease, queued) = &polled.records[0];
    let deaths = DeathHistory::from_record(&queued.record).map(|history| history.deaths);
    let count: u64 = deaths.iter().flatten().map(|death| death.count).sum();
    ensure!(count == 2 * round, "a history counts each death", "{deaths:?} in round {round}");
    let answers = vec![(*lease, Disposition::Reject { reason: String::new() })];
    let settle = QueuePoll { max: 0, answers, ..QueuePoll::new(deployment("work")) };
    let settled = driver.response(Box::pin(queues.poll(&operator, settle, &format))).await??;
    let outcomes = settled.outcomes;
    ensure!(outcomes == [SettleOutcome::Done], "a worker can reject", "{outcomes:?}");
    Ok(())
}
