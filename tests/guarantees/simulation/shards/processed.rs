//! A topic that removes processed records, under crashes, while its queue and its group move back and forth.

pub(crate) mod readers;

use std::collections::BTreeSet;
use std::time::Instant;

use logmill_engine::{Engine, Principal, WaitReason};
use logmill_model::{
    Backoff, DeploymentPatch, GroupName, Record, RecordBatch, ShardId, StartPosition, TopicPolicy,
};
use logmill_tests::DEADLINE;
use logmill_wire::ops::QueueSeek;
use logmill_wire::{DeployRequest, Disposition, GroupReset, Mode, QueuePoll};

use super::{Driver, deployment, drive, topic};
use crate::changes::Changes;
use crate::driver::{module, panics};
use crate::operation::LEASE_MS;
use crate::search::{only_seed, patience};
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
const STEPS: usize = 60;

/// Runs the fixed seeds, or that of `LOGMILL_SEED`. Reports the first failure.
pub(crate) fn run() -> Result<(), String> {
    module::prepare();
    panics::watch();
    let seeds: Vec<u64> = only_seed().map_or_else(|| (0..SEEDS).collect(), |seed| vec![seed]);
    seeds.into_iter().try_for_each(|seed| {
        drive(seed, 1, async |driver: &mut Driver| Box::pin(scenario(driver)).await)
    })
}

fn group() -> GroupName {
    "readers".parse().unwrap()
}

fn engine(driver: &Driver) -> Engine {
    driver.engine(ShardId::CONTROLLER).unwrap()
}

async fn scenario(driver: &mut Driver) -> Checked {
    driver.start_all().await?;
    Box::pin(set_up(driver)).await?;
    let mut received = BTreeSet::<u64>::new();
    for _ in 0..STEPS {
        let what = driver.pick(&[
            "produce", "produce", "produce", "work", "work", "seek", "commit", "rewind", "crash",
        ]);
        driver.history.push(what.to_owned());
        match what {
            "produce" => Box::pin(produce(driver, "jobs")).await?,
            "work" => received.extend(Box::pin(work(driver)).await?),
            "seek" => Box::pin(seek(driver)).await?,
            "commit" => Box::pin(move_group(driver, "jobs", StartPosition::Latest)).await?,
            "rewind" => Box::pin(move_group(driver, "jobs", StartPosition::Earliest)).await?,
            _ => {
                driver.crash(ShardId::CONTROLLER).await?;
                driver.start_all().await?;
            }
        }
        for _ in 0..driver.rng.between(0, 6) {
            driver.tick().await;
        }
        Box::pin(check(driver)).await?;
    }
    Box::pin(move_group(driver, "jobs", StartPosition::Latest)).await?;
    let began = Instant::now();
    let end = loop {
        received.extend(Box::pin(work(driver)).await?);
        driver.tick().await;
        let (start, end) = Box::pin(check(driver)).await?;
        if start == end {
            break end;
        }
        let is_early = began.elapsed() < patience(DEADLINE);
        ensure!(is_early, "processed records are removed", "{start} to {end} remain");
    };
    let is_complete = received.iter().copied().eq(0..end);
    ensure!(is_complete, "a worker gets each record", "{received:?} of {end}");
    Ok(())
}

async fn set_up(driver: &Driver) -> Checked {
    let engine = engine(driver);
    let policy = TopicPolicy { remove_processed: true, ..TopicPolicy::default() };
    for (name, policy) in [(topic("jobs"), policy), (topic("work-dead"), TopicPolicy::default())] {
        Box::pin(engine.topics().create(&name, 1, policy)).await?;
    }
    let patch = DeploymentPatch {
        on: Some(vec![topic("jobs")]),
        from: Some(StartPosition::Earliest),
        max_attempts: Some(12),
        backoff: Some(Backoff::Fixed(0)),
        dlq: Some(topic("work-dead")),
        ..DeploymentPatch::default()
    };
    let queue = DeployRequest::queue(deployment("work"), Some(LEASE_MS), patch);
    let request = DeployRequest { mode: Mode::Force, ..queue };
    engine.deploy(request).await?;
    Box::pin(move_group(driver, "jobs", StartPosition::Earliest)).await
}

async fn produce(driver: &Driver, name: &str) -> Checked {
    let engine = engine(driver);
    let name = topic(name);
    let record = Record { value: Some("job".into()), ..Record::default() };
    let batch = RecordBatch::from_records([&record, &record, &record]).unwrap();
    let request = async { engine.topics().produce(&name, 0, batch).await?.await };
    driver.attempt(Box::pin(request)).await.map(drop)
}

/// Receives and acknowledges some records, and returns their offsets.
async fn work(driver: &Driver) -> Checked<Vec<u64>> {
    let engine = engine(driver);
    let queues = engine.queues();
    let operator = Principal::Operator;
    let poll = QueuePoll { max: 5, ..QueuePoll::new(deployment("work")) };
    let polled =
        driver.response(Box::pin(queues.poll(&operator, poll, &WaitReason::to_string))).await??;
    let answers = polled.records.iter().map(|(id, _)| (*id, Disposition::Ack)).collect();
    let poll = QueuePoll { max: 0, answers, ..QueuePoll::new(deployment("work")) };
    driver.response(Box::pin(queues.poll(&operator, poll, &WaitReason::to_string))).await??;
    Ok(polled.records.iter().map(|(_, record)| record.offset.0).collect())
}

async fn seek(driver: &Driver) -> Checked {
    let engine = engine(driver);
    let request = QueueSeek {
        queue: deployment("work"),
        to: StartPosition::Earliest,
        topic: None,
        partition: None,
        mode: Mode::Force,
    };
    driver.attempt(Box::pin(engine.cursors().seek(request))).await.map(drop)
}

async fn move_group(driver: &Driver, name: &str, to: StartPosition) -> Checked {
    let engine = engine(driver);
    let reset =
        GroupReset { group: group(), topic: topic(name), partition: None, to, mode: Mode::Force };
    driver.response(Box::pin(engine.groups().reset(&reset))).await??;
    Ok(())
}

/// Checks that no reader is before the start. Returns the start and the end.
async fn check(driver: &Driver) -> Checked<(u64, u64)> {
    let engine = engine(driver);
    let rule = "no reader loses a record";
    let jobs = engine.topics().describe(&topic("jobs"))?;
    let start = jobs.partitions[0].start.0;
    let work = engine.reports().describe(&deployment("work"))?;
    let is_intact = work.counts.lost == 0 && work.lanes.iter().all(|lane| lane.cursor.0 >= start);
    ensure!(is_intact, rule, "the start is {start}: {work:?}");
    let name = group();
    let offsets =
        driver.response(Box::pin(engine.groups().committed_offsets(&name, None))).await??;
    let is_intact = offsets.iter().all(|found| found.offset.is_some_and(|next| next.0 >= start));
    ensure!(is_intact, rule, "the start is {start}: {offsets:?}");
    Ok((start, jobs.partitions[0].end.0))
}
