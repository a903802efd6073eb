//! Deletes a topic while a deployment that needs it is deployed, in any shards.

use std::time::Duration;

use logmill_model::ModuleDigest;
use logmill_service::{ErrorCode, Fault};
use logmill_tests::pause;

use crate::changes::Changes;
use crate::operation::{Kind, Place};
use crate::shards::events::{Events, cover_on_shards};
use crate::shards::requests::scripted;
use crate::shards::{Driver, binding, consumer, topic};
use crate::violation::{Checked, Violation, ensure};

const SEEDS: u64 = 2;
const EVENTS: [&str; 2] = ["the deploy wins", "the deletion wins"];
const PLACES: [Place; 4] = [Place::In(0), Place::In(1), Place::In(2), Place::Spread(1)];
const TOPICS: [&str; 3] = ["in", "out", "user-dead"];
/// What is deployed, and which of its topics is deleted.
const RACES: [(Kind, &str); 5] = [
    (Kind::Consumer, "in"),
    (Kind::Consumer, "out"),
    (Kind::Consumer, "user-dead"),
    (Kind::Binding, "in"),
    (Kind::Binding, "out"),
];

pub(crate) fn run() -> Result<(), String> {
    cover_on_shards("deploy and deletion", SEEDS, &EVENTS, async |driver, _, events| {
        for (kind, deleted) in RACES {
            // A restart removes a module that no deployment uses.
            let digest = driver.upload(Kind::Consumer).await?;
            Box::pin(step(driver, (kind == Kind::Consumer).then_some(digest), deleted, events))
                .await?;
        }
        Ok(())
    })
}

async fn step(
    driver: &mut Driver,
    module: Option<ModuleDigest>,
    deleted: &str,
    events: &mut Events,
) -> Checked {
    let (source, output) = (driver.pick(&PLACES), driver.pick(&PLACES));
    driver.history.push(format!("delete {deleted} of {module:?} from {source:?} to {output:?}"));
    for (name, place) in TOPICS.into_iter().zip([source, output, source]) {
        driver.create(name, 2, place).await?;
    }
    let is_deployed = race(driver, module, deleted).await?;
    events.count(EVENTS[usize::from(!is_deployed)]);
    driver.disturb().await?;
    driver.repair().await?;
    driver.wait_for_replicas().await?;
    if is_deployed {
        let id = format!("r{}", driver.history.len());
        driver.store(source.home(), "in", 0, &[scripted(&id, "pass")]).await?;
        driver.expect("a deployment has its topics", &["in", "out"], &[id]).await?;
        driver.delete_deployment("user").await?;
    } else {
        for shard in driver.shards() {
            let found = driver.engine(shard).unwrap().topics().record(&topic(deleted));
            ensure!(found.is_err(), "each shard deletes a topic", "{found:?} in {shard}");
        }
    }
    for name in TOPICS.into_iter().filter(|name| is_deployed || *name != deleted) {
        driver.delete_topic(name).await?;
    }
    Ok(())
}

/// Begins both requests before either can be durable. Returns whether the deploy has succeeded.
async fn race(driver: &mut Driver, module: Option<ModuleDigest>, deleted: &str) -> Checked<bool> {
    let delay = Duration::from_millis(driver.pick(&[0, 1, 10]));
    let request = module
        .map_or_else(|| binding("user", "in", "out"), |digest| consumer("user", "out", digest, 0));
    let controller = driver.controller();
    let storage = &driver.machines[0].storage;
    let name = topic(deleted);
    let deploying = Box::pin(controller.deploy(request));
    let deleting = async {
        if !delay.is_zero() {
            pause(delay).await;
        }
        let releasing = async {
            pause(Duration::from_millis(2)).await;
            storage.release_syncs();
        };
        tokio::join!(Box::pin(controller.delete_topic(&name)), releasing).0
    };
    storage.hold_syncs();
    let (deploy, deletion) = tokio::join!(deploying, deleting);
    match (deploy.map_err(Fault::from), deletion.map_err(Fault::from)) {
        (Ok(_), Err(fault)) if fault.code == ErrorCode::TopicInUse => Ok(true),
        (Err(fault), Ok(()))
            if matches!(fault.code, ErrorCode::UnknownTopic | ErrorCode::DeploymentRejected) =>
        {
            Ok(false)
        }
        both => Err(Violation::new(
            "either a deploy or the deletion of its topic succeeds",
            format!("{both:?}"),
        )),
    }
}
