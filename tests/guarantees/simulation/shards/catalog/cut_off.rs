//! Shard 1 cannot reach the controller shard, which meanwhile deletes resources and creates others with their names.
//!
//! ```text
//! in (1) ── count ──▶ out (1)        source (1) ──▶ target (2)
//! ```

use logmill_model::ShardId;
use logmill_wire::DeploymentStatus;

use crate::operation::Kind;
use crate::operation::Place::{self, In, Spread};
use crate::shards::events::cover_on_shards;
use crate::shards::requests::scripted;
use crate::shards::{Driver, binding, consumer, deployment};
use crate::violation::{Checked, ensure};

const CUT_OFF: ShardId = ShardId(1);
/// Where `source` and `target` are created again, by seed.
const PLACES: [(Place, Place); 3] = [(In(1), In(2)), (In(2), In(1)), (Spread(1), Spread(0))];

pub(crate) fn run() -> Result<(), String> {
    cover_on_shards("cut-off shard", PLACES.len() as u64, &[], async |driver, seed, _| {
        scenario(driver, seed).await
    })
}

async fn scenario(driver: &mut Driver, seed: u64) -> Checked {
    for name in ["in", "out", "count-dead", "copies"] {
        driver.create(name, 1, In(1)).await?;
    }
    let count = consumer("count", "out", driver.upload(Kind::Consumer).await?, 0);
    driver.deploy(count.clone()).await?;
    check_start_is_kept(driver, count.clone()).await?;
    create_pair(driver, PLACES[0]).await?;
    driver.wait_for_replicas().await?;
    driver.store(CUT_OFF, "source", 0, &[scripted("forwarded", "pass")]).await?;
    driver.expect("a binding copies", &["target"], &["forwarded".to_owned()]).await?;

    driver.break_link(CUT_OFF, ShardId::CONTROLLER);
    driver.idle().await;
    let rule = "a shard that is cut off runs while no definition changes";
    let is_stored = driver.send(CUT_OFF, "in", 0, &[scripted("before", "pass")]).await?;
    ensure!(is_stored, rule, "it has rejected a record");
    driver.expect(rule, &["out"], &["before".to_owned()]).await?;
    driver.break_link(CUT_OFF, ShardId(2));
    driver.store(CUT_OFF, "source", 0, &[scripted("queued", "pass")]).await?;

    driver.deploy(binding("to-copies", "in", "copies")).await?;
    check_stopped(driver).await?;
    for name in ["count", "to-target"] {
        driver.delete_deployment(name).await?;
    }
    for name in ["source", "target"] {
        driver.delete_topic(name).await?;
    }
    let places = PLACES[(seed % PLACES.len() as u64) as usize];
    create_pair(driver, places).await?;
    driver.deploy(count).await?;
    // The queued record now reaches a shard that has the namesake of its topic.
    driver.wait_for_shards(&[ShardId(2)]).await?;
    driver.network.repair_links();
    driver.break_link(CUT_OFF, ShardId::CONTROLLER);
    if seed % 2 == 1 {
        driver.crash(CUT_OFF).await?;
        driver.restart().await?;
    }
    check_stopped(driver).await?;

    driver.repair().await?;
    driver.wait_for_replicas().await?;
    let records = [scripted("after", "pass")];
    driver.store(CUT_OFF, "in", 0, &records).await?;
    driver.store(places.0.home(), "source", 0, &records).await?;
    let after = ["after".to_owned()];
    driver.expect("a shard catches up", &["copies"], &after).await?;
    driver
        .expect("a topic has no records of a deleted namesake", &["source", "target"], &after)
        .await?;
    let outputs = ["before", "before", "after"].map(str::to_owned);
    driver.expect("a deployment has no cursor of a deleted namesake", &["out"], &outputs).await
}

async fn check_start_is_kept(driver: &Driver, mut request: logmill_wire::DeployRequest) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let name = request.name.clone();
    let starts =
        || engine.shards().with_definitions(|all| all.deployment(&name).unwrap().starts.clone());
    let before = starts();
    driver.clock.advance(1000).await;
    request.patch.from = None;
    request.patch.max_attempts = Some(17);
    driver.deploy(request).await?;
    let rule = "a shard that misses a version starts its sources at the same time";
    ensure!(before.len() == 1 && starts() == before, rule, "{before:?}, then {:?}", starts());
    Ok(())
}

async fn create_pair(driver: &Driver, (source, target): (Place, Place)) -> Checked {
    driver.create("source", 2, source).await?;
    driver.create("target", 2, target).await?;
    driver.deploy(binding("to-target", "source", "target")).await
}

async fn check_stopped(driver: &Driver) -> Checked {
    let rule = "a shard stops once it sees a revision that it cannot fetch";
    let engine = driver.engine(CUT_OFF).unwrap();
    let is_stopped = async || {
        let described = engine.reports().describe(&deployment("count"))?;
        ensure!(described.state != DeploymentStatus::Running, rule, "{described:?}");
        let problems = engine.status().await.problems();
        ensure!(
            problems.iter().any(|problem| problem.text.starts_with("shard 1 accepts no records")),
            rule,
            "{problems:?}"
        );
        Ok(())
    };
    driver.eventually(is_stopped).await?;
    let is_stored = driver.send(CUT_OFF, "in", 0, &[scripted("stale", "pass")]).await?;
    ensure!(!is_stored, rule, "it has accepted a record without its new binding");
    Ok(())
}
