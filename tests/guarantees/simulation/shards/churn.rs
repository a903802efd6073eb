//! Pipelined batches to a route-only topic, while bound queues are created and deleted, through kills and
//! power cuts.

mod races;

use std::sync::atomic::{AtomicBool, Ordering};

use logmill_engine::{Binding, BindingEnds, Engine, QueueDeclaration, RemoveIf};
use logmill_model::{DeploymentPatch, FailureAction, Record, RecordBatch, ShardId, TopicPolicy};

use super::events::cover;
use super::{Driver, deployment, drive, read, topic};
use crate::changes::Changes;
use crate::model::topics::Content;
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
const STEPS: u64 = 4;
/// The queues that a step creates and deletes.
const QUEUES: u64 = 4;

/// Runs the steps of this file and those of [`races`] for each seed.
pub(crate) fn run() -> Result<(), String> {
    cover("deletion races", SEEDS, &races::EVENTS, |seed, events| {
        drive(seed, 1, async |driver: &mut Driver| {
            Box::pin(run_steps(driver)).await?;
            Box::pin(races::run(driver, events)).await
        })
    })
}

async fn run_steps(driver: &mut Driver) -> Checked {
    driver.start_all().await?;
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    for (name, route_only) in [("in", true), ("stable", false)] {
        let policy = TopicPolicy { route_only, ..TopicPolicy::default() };
        Box::pin(engine.topics().create(&topic(name), 1, policy)).await?;
    }
    driver.response(Box::pin(bind(&engine, "stable"))).await??;
    drop(engine);
    let mut sent = Vec::new();
    for _ in 0..STEPS {
        Box::pin(step(driver, &mut sent)).await?;
    }
    Ok(())
}

async fn bind(engine: &Engine, name: &str) -> Checked {
    let binding = Binding::new(deployment(&format!("to-{name}")), topic("in"), topic(name));
    engine.bind(binding, BindingEnds::default()).await?;
    Ok(())
}

async fn churn(engine: &Engine, is_done: &AtomicBool) -> Checked {
    for _ in 0..QUEUES {
        let declaration = QueueDeclaration {
            patch: DeploymentPatch { on_failure: Some(FailureAction::Drop), ..Default::default() },
            ..QueueDeclaration::new(deployment("brief"))
        };
        engine.declare_queue(declaration, None).await?;
        bind(engine, "brief").await?;
        engine.remove_queue(deployment("brief"), RemoveIf::default()).await?;
    }
    is_done.store(true, Ordering::Relaxed);
    Ok(())
}

/// Produces `depth` batches at a time until the churn is done. Any error is a violation.
async fn publish(
    engine: &Engine,
    depth: u64,
    is_done: &AtomicBool,
    sent: &mut Vec<Content>,
) -> Checked {
    let source = topic("in");
    while !is_done.load(Ordering::Relaxed) {
        let mut in_flight = Vec::new();
        for _ in 0..depth {
            let record = Record { value: Some(sent.len().to_string().into()), ..Record::default() };
            let batch = RecordBatch::from_records([&record]).unwrap();
            in_flight.push(Box::pin(engine.topics().produce(&source, 0, batch)).await?);
            sent.push(Content::from(&record));
        }
        for durable in in_flight {
            let ack = durable.await?;
            ensure!(ack.unrouted.is_empty(), "a record with a copy is routed", "{ack:?}");
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn step(driver: &mut Driver, sent: &mut Vec<Content>) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let depth = driver.rng.between(1, 4);
    let is_done = AtomicBool::new(false);
    let churning = Box::pin(churn(&engine, &is_done));
    let publishing = Box::pin(publish(&engine, depth, &is_done, sent));
    driver.response(futures_util::future::try_join(churning, publishing)).await??;
    drop(engine);
    Box::pin(driver.restart()).await?;
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let found = Box::pin(read(&engine, "stable", 0)).await?.records;
    let rule = "the deletion of a destination loses and reorders no copy for another";
    ensure!(found == *sent, rule, "{found:?} instead of {sent:?}");
    Ok(())
}
