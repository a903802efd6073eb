//! Chains and diamonds of bindings whose topics are in different shards, through outages.
//!
//! ```text
//! in (all) ─┬─▶ left (1) ──────────────┬─▶ joined (2 and 0) ──▶ last (1)
//!           └─▶ right (2, route-only) ─┘
//! ```

pub(crate) mod windows;

use logmill_model::{ShardId, TopicPolicy};

use super::events::cover_on_shards;
use super::requests::scripted;
use super::{Driver, SHARDS, binding};
use crate::operation::Place::{self, In, Spread};
use crate::violation::Checked;

const SEEDS: u64 = 2;
const STEPS: usize = 40;
/// Each topic with its partitions, and the topics that store its records.
const TOPICS: [(&str, u32, Place, &[&str]); 5] = [
    ("in", 4, Spread(0), &["in", "left", "joined", "last"]),
    ("left", 1, In(1), &["left", "joined", "last"]),
    ("right", 1, In(2), &["joined", "last"]),
    ("joined", 2, Spread(2), &["joined", "last"]),
    ("last", 1, In(1), &["last"]),
];
const BINDINGS: [(&str, &str); 5] =
    [("in", "left"), ("in", "right"), ("left", "joined"), ("right", "joined"), ("joined", "last")];

pub(crate) fn run() -> Result<(), String> {
    cover_on_shards("bindings", SEEDS, &[], async |driver, _, _| {
        Box::pin(copy_along_paths(driver)).await?;
        Box::pin(bind_repeatedly(driver)).await
    })
}

async fn bind(driver: &Driver, on: &str, to: &str) -> Checked {
    driver.deploy(binding(&format!("{on}-{to}"), on, to)).await
}

async fn copy_along_paths(driver: &mut Driver) -> Checked {
    for (name, partitions, place, _) in TOPICS {
        let policy = TopicPolicy { route_only: name == "right", ..TopicPolicy::default() };
        driver.create_with(name, partitions, place, policy).await?;
    }
    for (on, to) in BINDINGS {
        bind(driver, on, to).await?;
    }
    driver.wait_for_replicas().await?;
    let mut sent = Vec::new();
    for number in 0..STEPS {
        let (name, partitions, place, reached) =
            if number % 2 == 0 { TOPICS[0] } else { driver.pick(&TOPICS) };
        // Any shard of the topic takes the records of any partition.
        let [partition, other] =
            [(); 2].map(|()| driver.rng.between(0, u64::from(partitions) - 1) as u32);
        let shard = place.shard_of(other, SHARDS);
        let id = format!("r{number}");
        if driver.send(shard, name, partition, &[scripted(&id, "pass")]).await? {
            driver.history.push(format!("produce {id} in {shard} to {name}/{partition}"));
            sent.push((id, reached));
        }
        if driver.rng.once_in(3) {
            driver.disturb().await?;
        }
        driver.tick().await;
    }
    driver.repair().await?;
    for (name, ..) in TOPICS {
        let own = sent.iter().filter(|(_, reached)| reached.contains(&name));
        let ids: Vec<_> = own.map(|(id, _)| id.clone()).collect();
        driver.expect("each topic on any path gets a record once", &[name], &ids).await?;
    }
    Ok(())
}

/// Deletes a shard's only binding to a topic while its copies wait in the forwarding queue, and creates it again.
async fn bind_repeatedly(driver: &mut Driver) -> Checked {
    driver.create("near", 1, In(1)).await?;
    driver.create("far", 1, In(2)).await?;
    let mut ids = Vec::new();
    for round in 0..3 {
        driver.history.push(format!("bind in round {round}"));
        bind(driver, "near", "far").await?;
        driver.wait_for_replicas().await?;
        driver.break_link(ShardId(1), ShardId(2));
        let id = format!("r{round}");
        driver.store(ShardId(1), "near", 0, &[scripted(&id, "pass")]).await?;
        ids.push(id);
        driver.delete_deployment("near-far").await?;
        driver.wait_for_replicas().await?;
        if driver.rng.once_in(2) {
            driver.crash(ShardId(1)).await?;
        }
        driver.repair().await?;
        driver.expect("a copy outlasts its binding", &["far"], &ids).await?;
        driver.idle().await;
    }
    Ok(())
}
