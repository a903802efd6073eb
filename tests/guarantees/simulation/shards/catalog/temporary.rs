//! Temporary queues come and go in the controller shard, through the service layer, next to a pipeline in all shards.

use logmill_engine::{Binding, BindingEnds, QueueDeclaration, RemoveIf};
use logmill_model::{Csn, DeploymentPatch, FailureAction, ShardId, TopicPolicy};
use logmill_wire::ops::TopicCreate;

use crate::operation::Place;
use crate::shards::events::cover_on_shards;
use crate::shards::requests::scripted;
use crate::shards::{Driver, binding, deployment, topic};
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 1;
const QUEUES: usize = 4;
const OTHERS: [ShardId; 2] = [ShardId(1), ShardId(2)];

pub(crate) fn run() -> Result<(), String> {
    cover_on_shards("temporary queues", SEEDS, &[], async |driver, _, _| scenario(driver).await)
}

async fn scenario(driver: &mut Driver) -> Checked {
    for name in ["in", "copies"] {
        driver.create(name, 3, Place::Spread(0)).await?;
    }
    driver.deploy(binding("to-copies", "in", "copies")).await?;
    driver.wait_for_replicas().await?;
    let before = last_commits(driver);
    Box::pin(use_queues(driver, &OTHERS)).await?;
    let after = last_commits(driver);
    let rule = "temporary queues cause no commit in unrelated shards";
    ensure!(after == before, rule, "{after:?} after {before:?}");

    driver.history.push("kill 1, and disconnect 2".to_owned());
    driver.kill(OTHERS[0], None).await;
    driver.break_link(OTHERS[1], ShardId::CONTROLLER);
    driver.break_link(ShardId::CONTROLLER, OTHERS[1]);
    Box::pin(use_queues(driver, &[])).await?;
    driver.repair().await?;
    driver.wait_for_replicas().await?;
    let after = last_commits(driver);
    ensure!(after[1] == before[1], rule, "{after:?} after {before:?} and an outage");
    Ok(())
}

fn last_commits(driver: &Driver) -> [Csn; 2] {
    OTHERS.map(|shard| driver.engine(shard).unwrap().durable_csn())
}

/// Declares, binds, fills and removes queues. The `followers` see each of them. Any error is a violation.
async fn use_queues(driver: &Driver, followers: &[ShardId]) -> Checked {
    let topology = Box::pin(driver.runs[0].as_ref().unwrap().caller()).await?.topology()?;
    let exchange = topic("events");
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    driver
        .response(Box::pin(topology.declare_topic(TopicCreate::new(exchange.clone(), 1, policy))))
        .await??;
    for number in 0..QUEUES {
        let name = deployment(&format!("reply{number}"));
        let declaration = QueueDeclaration {
            patch: DeploymentPatch { on_failure: Some(FailureAction::Drop), ..Default::default() },
            is_exclusive: true,
            ..QueueDeclaration::new(name.clone())
        };
        let queue = driver.response(Box::pin(topology.declare_queue(declaration))).await??;
        let binding =
            Binding::new(deployment(&format!("to-{name}")), exchange.clone(), queue.topic);
        driver.response(Box::pin(topology.bind_between(binding, BindingEnds::default()))).await??;
        driver.wait_for_shards(followers).await?;
        driver.store(ShardId::CONTROLLER, "events", 0, &[scripted("reply", "pass")]).await?;
        let ready =
            driver.response(Box::pin(topology.remove_queue(name, RemoveIf::default()))).await??;
        ensure!(ready == 1, "a temporary queue gets its records", "{ready} instead of 1");
    }
    driver.response(Box::pin(topology.remove_topic(exchange, false))).await??;
    driver.wait_for_shards(followers).await
}
