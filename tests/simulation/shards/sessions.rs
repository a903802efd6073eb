//! Sessions and auto-delete queues on a standalone broker, through redeploys, kills and power cuts.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_engine::{Credit, Engine, Principal, Session, WaitReason};
use logmill_model::{
    Backoff, DeploymentPatch, DeploymentSpec, Record, RecordBatch, ShardId, TopicPolicy,
};
use logmill_tests::{pause, rounds};
use logmill_wire::{DeployRequest, Disposition, SettleOutcome};

use super::{Driver, deployment, drive, topic};
use crate::driver::{module, panics};
use crate::operation::LEASE_MS;
use crate::search::only_seed;
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 3;
const STEPS: u64 = 12;
const CREDIT: Credit = Credit { records: 100, bytes: 1 << 20 };

/// Runs the fixed seeds, or that of `LOGMILL_SEED`. Reports the first failure.
pub(crate) fn run() -> Result<(), String> {
    module::prepare();
    panics::watch();
    match only_seed() {
        Some(seed) => run_seed(seed),
        None => rounds(SEEDS).try_for_each(run_seed),
    }
}

fn run_seed(seed: u64) -> Result<(), String> {
    drive(seed, 1, async |driver: &mut Driver| Box::pin(run_steps(driver)).await)
}

async fn run_steps(driver: &mut Driver) -> Checked {
    driver.start_all().await?;
    for name in ["in", "work-dead", "short-dead"] {
        let engine = driver.engine(ShardId::FIRST).unwrap();
        Box::pin(engine.topics().create(&topic(name), 1, TopicPolicy::default())).await?;
    }
    // The number of the next attempt of each record without an outcome.
    let mut attempts = BTreeMap::new();
    for offset in 0..STEPS {
        attempts.insert(offset, 1);
        Box::pin(step(driver, &mut attempts)).await?;
    }
    Ok(())
}

/// Deploys a queue on `in`. Its backoff is longer than a run.
async fn deploy(driver: &Driver, name: &str, key: &str, value: String) -> Checked {
    let patch = DeploymentPatch {
        on: Some(vec![topic("in")]),
        max_attempts: Some(100),
        backoff: Some(Backoff::Fixed(3_600_000)),
        dlq: Some(topic(&format!("{name}-dead"))),
        config: Some(vec![(key.to_owned(), value)]),
        ..DeploymentPatch::default()
    };
    let request = DeployRequest::queue(deployment(name), Some(LEASE_MS), patch);
    let engine = driver.engine(ShardId::FIRST).unwrap();
    driver.response(Box::pin(engine.deployments().deploy(&Principal::Operator, request))).await??;
    Ok(())
}

async fn open(driver: &Driver, engine: &Engine, name: &str) -> Checked<Session> {
    let name = deployment(name);
    let opening = engine.queues().open_session(&name, "worker".to_owned(), false, None);
    Ok(driver.response(Box::pin(opening)).await??)
}

/// Produces a record, receives all that have no outcome, acks some of them, and ends the session.
async fn step(driver: &mut Driver, attempts: &mut BTreeMap<u64, u32>) -> Checked {
    let engine = driver.engine(ShardId::FIRST).unwrap();
    let source = topic("in");
    let batch = RecordBatch::from_records(&[Record::default()]).unwrap();
    let produce = async { engine.topics().produce(&source, 0, batch).await?.await };
    driver.response(Box::pin(produce)).await??;
    deploy(driver, "work", "tag", String::new()).await?;
    deploy(driver, "short", DeploymentSpec::QUEUE_AUTO_DELETE, "true".to_owned()).await?;
    let work = open(driver, &engine, "work").await?;
    let short = open(driver, &engine, "short").await?;
    let operator = Principal::Operator;
    let polled = driver.response(Box::pin(work.receive(&operator, CREDIT, 30_000))).await??;
    let found: BTreeMap<u64, u32> =
        polled.records.iter().map(|(_, record)| (record.offset.0, record.attempt)).collect();
    let rule = "the end of a session is one attempt, without backoff";
    ensure!(found == *attempts, rule, "{found:?} instead of {attempts:?}");
    if driver.rng.once_in(2) {
        deploy(driver, "work", "tag", "changed".to_owned()).await?;
        driver.history.push("redeploy".to_owned());
    }
    for (id, record) in polled.records {
        if driver.rng.once_in(3) {
            let ack = vec![(id, Disposition::Ack)];
            let outcomes =
                driver.response(Box::pin(work.settle(ack, &WaitReason::to_string))).await??;
            ensure!(outcomes == [SettleOutcome::Done], "a session can ack", "{outcomes:?}");
            attempts.remove(&record.offset.0);
        } else {
            attempts.insert(record.offset.0, record.attempt + 1);
        }
    }
    let mut ending = "close the sessions".to_owned();
    if driver.rng.once_in(2) {
        ending = Box::pin(driver.crash(ShardId::FIRST)).await?;
    }
    driver.history.push(ending);
    drop((work, short, engine));
    driver.start_all().await?;
    let engine = driver.engine(ShardId::FIRST).unwrap();
    let deleted = async {
        while engine.deployments().describe(&deployment("short")).is_ok() {
            pause(Duration::from_millis(1)).await;
        }
    };
    driver.response(deleted).await?;
    engine.topics().record(&source)?;
    Ok(())
}
