//! The queue settings that other protocols need, each against a small model, on a standalone broker that crashes.
//!
//! The clock moves only when a step advances it, so no lease ends by itself.

mod bounds;
mod budgets;
mod takeover;

use logmill_engine::{Engine, Error, Polled, Principal, WaitReason};
use logmill_model::{Record, RecordBatch, ShardId};
use logmill_wire::{Disposition, LeaseId, QueuePoll, SettleOutcome};

use super::events::{Events, cover};
use super::{Driver, deployment, drive, topic};
use crate::violation::{Checked, ensure};

const STEPS: usize = 60;
/// The source of the queues.
const JOBS: &str = "jobs";

fn run(
    name: &str,
    seeds: u64,
    events: &[&'static str],
    scenario: impl AsyncFn(&mut Driver, u64, &mut Events) -> Checked,
) {
    let result = cover(name, seeds, events, |seed, events| {
        drive(seed, 1, async |driver: &mut Driver| {
            driver.is_clock_stopped = true;
            driver.start_all().await?;
            Box::pin(scenario(driver, seed, events)).await
        })
    });
    let report = result.err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

fn engine(driver: &Driver) -> Engine {
    driver.engine(ShardId::CONTROLLER).unwrap()
}

async fn produce(driver: &Driver, records: &[Record]) -> Checked<Result<(), Error>> {
    let (engine, name) = (engine(driver), topic(JOBS));
    let batch = RecordBatch::from_records(records).unwrap();
    let request = async { engine.topics().produce(&name, 0, batch).await?.await.map(drop) };
    driver.response(Box::pin(request)).await
}

async fn poll(driver: &Driver, request: QueuePoll) -> Checked<Polled> {
    let (engine, operator) = (engine(driver), Principal::Operator);
    let queues = engine.queues();
    Ok(driver.response(Box::pin(queues.poll(&operator, request, &WaitReason::to_string))).await??)
}

/// Leases records, which must be the first of the `expected` offsets. A lane that is starting may return fewer.
async fn receive(
    driver: &Driver,
    queue: &str,
    worker: &str,
    expected: impl Iterator<Item = u64>,
) -> Checked<Vec<LeaseId>> {
    let worker = Some(worker.to_owned());
    let polled =
        poll(driver, QueuePoll { max: 3, worker, ..QueuePoll::new(deployment(queue)) }).await?;
    let found = Vec::from_iter(polled.records.iter().map(|(_, queued)| queued.offset.0));
    let expected = Vec::from_iter(expected);
    let rule = "a queue delivers its next records";
    ensure!(expected.starts_with(&found), rule, "{queue}: {found:?} instead of {expected:?}");
    Ok(polled.records.iter().map(|(lease, _)| *lease).collect())
}

async fn settle(driver: &Driver, queue: &str, leases: &[LeaseId], answer: Disposition) -> Checked {
    let answers = leases.iter().map(|lease| (*lease, answer.clone())).collect();
    let polled =
        poll(driver, QueuePoll { max: 0, answers, ..QueuePoll::new(deployment(queue)) }).await?;
    let is_done = polled.outcomes.iter().all(|outcome| *outcome == SettleOutcome::Done);
    ensure!(is_done, "the answer to a current lease counts", "{:?}", polled.outcomes);
    Ok(())
}
