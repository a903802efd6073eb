//! A pipeline in shards 1 and 2 while the controller shard is down.
//!
//! ```text
//! in (1 and 2) ── count ──▶ out (2) ──▶ copies (1)
//! ```

use logmill_model::ShardId;
use logmill_wire::DeploymentStatus;

use crate::changes::Changes;
use crate::operation::Kind;
use crate::operation::Place::{In, Spread};
use crate::shards::events::cover_on_shards;
use crate::shards::requests::scripted;
use crate::shards::{Driver, binding, consumer, deployment};
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
/// The shards of the source's partitions.
const OTHERS: [ShardId; 2] = [ShardId(1), ShardId(2)];
/// The number of consecutive traps that pauses a module.
const TRAPS_MAX: usize = 20;

pub(crate) fn run() -> Result<(), String> {
    cover_on_shards("controller outage", SEEDS, &[], async |driver, _, _| {
        Box::pin(set_up(driver)).await?;
        let power_cut = Some(driver.rng.number());
        driver.kill(ShardId::CONTROLLER, power_cut).await;
        Box::pin(keep_flowing(driver)).await?;
        Box::pin(fail_on_everything(driver)).await
    })
}

async fn set_up(driver: &Driver) -> Checked {
    driver.create("in", 2, Spread(1)).await?;
    driver.create("count-dead", 1, Spread(1)).await?;
    driver.create("out", 1, In(2)).await?;
    driver.create("copies", 1, In(1)).await?;
    let mut request = consumer("count", "out", driver.upload(Kind::Consumer).await?, 0);
    request.patch.max_attempts = Some(1);
    driver.deploy(request).await?;
    driver.deploy(binding("to-copies", "out", "copies")).await?;
    driver.wait_for_replicas().await
}

async fn keep_flowing(driver: &mut Driver) -> Checked {
    let rule = "records flow while the controller shard is down";
    let mut ids = Vec::new();
    for verb in ["pass", "later", "pass"] {
        for (partition, shard) in (0..).zip(OTHERS) {
            let id = format!("r{}", ids.len());
            let is_stored = driver.send(shard, "in", partition, &[scripted(&id, verb)]).await?;
            ensure!(is_stored, rule, "{shard} has rejected {id}");
            ids.push(id);
        }
        driver.idle().await;
        driver.expect(rule, &["in", "out", "copies"], &ids).await?;
    }
    Ok(())
}

async fn fail_on_everything(driver: &mut Driver) -> Checked {
    let rule = "a module that fails on everything stops without the controller shard";
    let ids: Vec<_> = (0..TRAPS_MAX + 5).map(|number| format!("t{number}")).collect();
    let records: Vec<_> = ids.iter().map(|id| scripted(id, "trap")).collect();
    driver.store(OTHERS[0], "in", 0, &records).await?;
    driver.expect(rule, &["count-dead"], &ids[..TRAPS_MAX]).await?;
    driver.idle().await;
    driver.expect(rule, &["count-dead"], &ids[..TRAPS_MAX]).await?;

    driver.start_all().await?;
    let name = deployment("count");
    let is_paused = async || {
        for shard in OTHERS {
            let state = driver.engine(shard).unwrap().reports().describe(&name)?.state;
            let rule = "the controller shard pauses a stopped module everywhere";
            ensure!(state == DeploymentStatus::Paused, rule, "{state:?} in {shard}");
        }
        Ok(())
    };
    driver.eventually(is_paused).await?;
    // A late request for the pause would also apply after the resume.
    driver.idle().await;
    driver.expect(rule, &["count-dead"], &ids[..TRAPS_MAX]).await?;
    driver.controller().resume(&name).await?;
    driver.expect("a resumed module continues", &["count-dead"], &ids).await
}
