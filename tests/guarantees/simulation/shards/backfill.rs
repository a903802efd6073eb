//! A stage that is deployed after its writers have finished follows their watermarks through its backlog.
//!
//! ```text
//! a ── from-a ─┬─▶ mid ── last ──▶ out
//! b ── from-b ─┘
//! ```

use logmill_model::{EventTime, Record, Timestamp};
use logmill_wire::{Mode, ops};

use super::events::cover;
use super::repair::{LANES, module_on};
use super::{Driver, SHARDS, deployment, drive};
use crate::driver::module;
use crate::operation::Place::Spread;
use crate::violation::{Checked, ensure};

const WRITERS: [(&str, &str); 2] = [("from-a", "a"), ("from-b", "b")];
const ROUNDS: u64 = 10;
const ROUND_MS: u64 = 1000;
const RECORDS: u64 = ROUNDS * LANES as u64 * WRITERS.len() as u64;

#[test]
fn a_later_stage_closes_its_windows_during_a_backfill() {
    let report = cover("backfill", 2, &[], |seed, _| {
        drive(seed, if seed % 2 == 0 { 1 } else { SHARDS }, run)
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

async fn run(driver: &mut Driver) -> Checked {
    driver.start_all().await?;
    for (name, partitions) in [("a", LANES), ("b", LANES), ("mid", 2 * LANES), ("out", 1)] {
        driver.create(name, partitions, Spread(0)).await?;
    }
    for name in ["from-a.dlq", "from-b.dlq", "last.dlq"] {
        driver.create(name, LANES, Spread(0)).await?;
    }
    let digest = driver.upload_component(module::scripted_stream()).await?;
    for (name, on) in WRITERS {
        driver.deploy(module_on(name, digest, [on, "mid"], Some(EventTime::CreateTime))).await?;
    }
    driver.wait_for_replicas().await?;
    for round in 1..=ROUNDS {
        Box::pin(load(driver, round)).await?;
    }
    driver.deploy(module_on("last", digest, ["mid", "out"], Some(EventTime::Upstream))).await?;
    driver.wait_for_replicas().await?;
    driver.eventually(async || driver.check_settled("last")).await?;
    for (name, _) in WRITERS {
        let to = Timestamp((ROUNDS + 1) * ROUND_MS);
        driver.call(ops::ModuleAdvance { name: deployment(name), to, mode: Mode::Force }).await?;
    }
    driver.restart().await?;
    driver.eventually(async || check(driver).await).await
}

/// Gives each lane of the writers a record. Some are retried, and a shard may crash meanwhile.
async fn load(driver: &mut Driver, round: u64) -> Checked {
    for (_, on) in WRITERS {
        for lane in 0..LANES {
            let (failures, key) = (driver.rng.between(0, 1), driver.rng.between(0, 7));
            let record = Record {
                value: Some(
                    format!("fail {failures}; forward k{key} times; window {ROUND_MS}").into(),
                ),
                create_ts: Timestamp(round * ROUND_MS + driver.rng.between(0, ROUND_MS - 1)),
                ..Record::default()
            };
            let shard = Spread(0).shard_of(lane, driver.machines.len() as u16);
            driver.store(shard, on, lane, &[record]).await?;
        }
    }
    if round.is_multiple_of(4) {
        let shard = driver.pick(&driver.shards());
        driver.crash(shard).await?;
        driver.start_all().await?;
    }
    driver
        .eventually(async || WRITERS.iter().try_for_each(|(name, _)| driver.check_settled(name)))
        .await
}

async fn check(driver: &Driver) -> Checked {
    let (mut counted, mut lags) = (0, Vec::new());
    for output in driver.read_topic("out").await?.remove(0).records {
        let mut numbers = output
            .value
            .split([' ', '/', ':'])
            .skip(1)
            .map(|number| number.parse::<u64>().unwrap());
        let (time, other) = numbers.next().zip(numbers.next()).unwrap();
        if output.value.contains(':') {
            counted += other;
        } else {
            ensure!(other <= time, "an upstream watermark makes nothing late", "{output:?}");
            lags.push(time - other);
        }
    }
    ensure!(counted == RECORDS, "an advance closes the windows of later stages", "{counted}");
    // After a crash, a shard has no watermark until the others have reported theirs.
    lags.sort_unstable();
    ensure!(lags[lags.len() / 2] < 4 * ROUND_MS, "a watermark follows the backlog", "{lags:?}");
    Ok(())
}
