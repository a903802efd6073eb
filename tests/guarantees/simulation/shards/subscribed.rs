//! A binding that needs a queue, as that of an SNS subscription does, on a standalone broker through kills and
//! power cuts. Each marked one makes its own copy.

pub(crate) mod policies;

use logmill_engine::{Binding, BindingEnds};
use logmill_model::{
    DeploymentPatch, FailureAction, FanOutSubscriber, FanOutSubscription, Record, RecordBatch,
    ShardId, TopicPolicy,
};
use logmill_wire::DeployRequest;

use super::events::cover;
use super::{Driver, deployment, drive, topic};
use crate::changes::Changes;
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 3;
const STEPS: u64 = 12;
/// The destination of the binding, and its fallback. Each is also the name of a queue.
const QUEUES: [&str; 2] = ["first", "second"];
/// The IDs of subscriptions with the same destinations.
const IDS: [&str; 3] = ["one", "two", "three"];

/// The subscription of a queue to an SNS topic. A second queue gets its dead letters.
pub(crate) fn subscription(sns_topic: &str, id: &str, queues: &[&str]) -> Binding {
    let subscriber =
        FanOutSubscriber::parse(&format!("sns sqs raw arn:aws:sns:r:1:{sns_topic}:{id}")).unwrap();
    let names = queues.iter().map(|name| deployment(name)).collect();
    let subscription = FanOutSubscription::new(subscriber, String::new(), names);
    Binding {
        fallback: queues.get(1).map(|name| topic(name)),
        ..Binding::for_subscription(subscription, topic(queues[0]))
    }
}

/// Runs the steps of this file and those of [`policies`] for each seed.
pub(crate) fn run() -> Result<(), String> {
    cover("queue policies", SEEDS, &policies::EVENTS, |seed, events| {
        drive(seed, 1, async |driver: &mut Driver| {
            Box::pin(run_steps(driver)).await?;
            Box::pin(policies::run(driver, events)).await
        })
    })
}

async fn run_steps(driver: &mut Driver) -> Checked {
    driver.start_all().await?;
    Box::pin(subscribe(driver)).await?;
    let mut exists = [false; 2];
    let mut expected = [0_u64; 2];
    for _ in 0..STEPS {
        let changed = usize::from(driver.rng.once_in(2));
        exists[changed] = !exists[changed];
        Box::pin(set_queue(driver, QUEUES[changed], exists[changed])).await?;
        if driver.rng.once_in(3) {
            Box::pin(driver.restart()).await?;
        }
        if let Some(first) = exists.iter().position(|exists| *exists) {
            expected[first] += IDS.len() as u64;
        }
        Box::pin(publish(driver, expected)).await?;
    }
    Ok(())
}

async fn subscribe(driver: &Driver) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    for name in ["topic..in", QUEUES[0], QUEUES[1]] {
        let policy = TopicPolicy { route_only: name == "topic..in", ..TopicPolicy::default() };
        driver.response(Box::pin(engine.topics().create(&topic(name), 1, policy))).await??;
    }
    for id in IDS {
        let marked = subscription("in", id, &QUEUES);
        let bound = engine.bind(marked, BindingEnds::default());
        driver.response(Box::pin(bound)).await??;
    }
    Ok(())
}

/// Creates or deletes a queue. Its topic stays.
async fn set_queue(driver: &Driver, name: &str, exists: bool) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let queue = deployment(name);
    if exists {
        let patch = DeploymentPatch {
            on: Some(vec![topic(name)]),
            on_failure: Some(FailureAction::Drop),
            ..DeploymentPatch::default()
        };
        let request = DeployRequest::queue(queue, None, patch);
        driver.response(Box::pin(engine.deploy(request))).await??;
    } else {
        driver.response(Box::pin(engine.delete(&queue))).await??;
    }
    Ok(())
}

/// Produces a record, and checks how many copies each destination has by then.
async fn publish(driver: &Driver, expected: [u64; 2]) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let source = topic("topic..in");
    let batch = RecordBatch::from_records([&Record::default()]).unwrap();
    let produce = async { engine.topics().produce(&source, 0, batch).await?.await };
    driver.response(Box::pin(produce)).await??;
    for (name, expected) in QUEUES.into_iter().zip(expected) {
        let copies = engine.topics().describe(&topic(name))?.partitions[0].end.0;
        let rule = "only the first destination that has a queue gets copies, one for each mark";
        ensure!(copies == expected, rule, "{name} has {copies}, not {expected}");
    }
    Ok(())
}
