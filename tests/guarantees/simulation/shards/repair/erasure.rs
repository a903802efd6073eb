//! A key is erased from the faulty deployment and from its twin, between the bug and its repair.
//!
//! The repair must write nothing for that key, and give all other keys the results of the twin.

use logmill_model::{Correction, CorrectionKind, Record};
use logmill_wire::{ErasureId, ErasurePhase, ErasureRequest, Mode, ops};

use super::super::events::cover;
use super::super::{Driver, SHARDS, drive};
use super::{CORRECTIONS, REPAIRED, Run, TWIN};
use crate::violation::{Checked, ensure};

const EVENTS: [&str; 4] = ["retracted", "returned", "absent", "erasure interrupted"];
/// The topics in which an erased key may have had records.
const TOPICS: [&str; 6] = ["in", REPAIRED, CORRECTIONS, "repaired.dlq", "repaired.timers", TWIN];
/// A time that the broker does not take for a jump of its clock.
const STEP_MS: u64 = 50 * 60 * 1000;

#[test]
#[ignore = "long"]
fn long_running_a_repair_across_an_erasure_gives_the_results_of_a_correct_run_with_that_erasure() {
    let report = cover("erasure", 4, &EVENTS, |seed, events| {
        drive(seed, if seed % 2 == 0 { 1 } else { SHARDS }, async |driver: &mut Driver| {
            let mut run = Box::pin(Run::start(driver, events, seed % 8 / 2 != 1)).await?;
            run.erases = true;
            for _ in 0..2 {
                Box::pin(run.break_and_repair()).await?;
            }
            Box::pin(run.remove_erased()).await?;
            Box::pin(run.finish()).await
        })
    });
    assert!(report.is_ok(), "{}", report.unwrap_err());
}

impl Run<'_> {
    /// Erases a key from all topics, while the disk of one shard stops at some point.
    pub(super) async fn erase(&mut self) -> Checked {
        let key = format!("k{}", self.driver.rng.between(0, 5));
        let request = ErasureRequest {
            keys: vec![key.clone().into()],
            topics: vec!["*".parse().unwrap()],
            drop_unprocessed: true,
            mode: Mode::Force,
        };
        let earlier = self.driver.call(ops::ErasureLs { id: None }).await?.len();

        let (shard, at) = (self.driver.pick(&self.driver.shards()), self.driver.rng.between(1, 16));
        self.driver.history.push(format!("erase {key}; {shard} stops at operation {at}"));
        let storage = self.driver.machines[usize::from(shard.0)].storage.clone();
        storage.stop_at_operation(at, at);
        let erased = self.driver.call(ops::ErasureStart(request.clone())).await;
        ensure!(erased.is_ok() || storage.has_stopped(), "an erasure is accepted", "{erased:?}");
        if storage.has_stopped() {
            self.events.count("erasure interrupted");
        }
        self.driver.crash(shard).await?;
        self.driver.start_all().await?;
        self.driver.wait_for_replicas().await?;

        if self.driver.call(ops::ErasureLs { id: None }).await?.len() == earlier {
            ensure!(erased.is_err(), "an accepted erasure is durable", "{erased:?}");
            self.driver.call(ops::ErasureStart(request)).await?;
        }
        self.wait_for_erasure(ErasureId(earlier as u64 + 1), ErasurePhase::Hidden).await?;

        self.erased_keys.insert(key.clone());
        self.settle().await?;
        self.check_erased().await?;
        self.corrections = self.count_corrections().await?;

        // A key that returns must start empty, which the twin shows. Only a stream module's state
        // belongs to record keys.
        let returns = self.is_stream && self.driver.rng.once_in(2);
        if returns {
            self.erased_keys.remove(&key);
        }
        self.events.count(if returns { "returned" } else { "absent" });
        Ok(())
    }

    /// Whether a key is erased, and has had no record since.
    pub(super) fn is_erased(&self, key: &[u8]) -> bool {
        self.erased_keys.iter().any(|erased| erased.as_bytes() == key)
    }

    /// Checks that the erased keys have no records and no state, unless they have returned.
    pub(super) async fn check_erased(&self) -> Checked {
        if self.erased_keys.is_empty() {
            return Ok(());
        }
        let has_key = |record: &Record| record.key.as_ref().is_some_and(|key| self.is_erased(key));
        for name in TOPICS {
            let mut records = self.driver.records_if_any(name).await?;
            records.retain(has_key);
            ensure!(records.is_empty(), "an erased key has no records", "{name}: {records:?}");
        }

        let mut state = self.state(REPAIRED).await?;
        state.retain(|entry| self.is_erased(&entry.key));
        ensure!(state.is_empty(), "an erased key has no state", "{state:?}");
        Ok(())
    }

    /// Counts the readable corrections as the summaries of their repairs do.
    pub(super) async fn count_corrections(&self) -> Checked<u64> {
        // A summary counts a replacement as one output that is added and one that is retracted.
        let mut count = 0;
        for record in self.driver.records_if_any(CORRECTIONS).await? {
            let Correction { kind, content, .. } = Correction::from_record(&record).unwrap();
            ensure!(content.is_some(), "a correction has its retained content", "{record:?}");
            count += if kind == CorrectionKind::Replace { 2 } else { 1 };
        }
        Ok(count)
    }

    /// Lets the state history pass, and has both erasures removed by a pass that a crash interrupts.
    async fn remove_erased(&mut self) -> Checked {
        for _ in 0..3 {
            self.driver.clock.advance(STEP_MS).await;
            self.settle().await?;
        }
        self.driver.history.push("clean".to_owned());
        self.driver.call(ops::Clean { passes: Vec::new() }).await?;
        for _ in 0..self.driver.rng.between(0, 30) {
            self.driver.tick().await;
        }
        let shard = self.driver.pick(&self.driver.shards());
        self.driver.crash(shard).await?;
        self.driver.start_all().await?;
        self.driver.wait_for_replicas().await?;

        self.driver.call(ops::Clean { passes: Vec::new() }).await?;
        self.wait_for_erasure(ErasureId(2), ErasurePhase::Removed).await?;
        self.check_erased().await?;
        self.compare().await
    }

    async fn wait_for_erasure(&self, id: ErasureId, phase: ErasurePhase) -> Checked {
        let check = async || {
            let found = self.driver.call(ops::ErasureLs { id: Some(id) }).await?;
            ensure!(found[0].phase >= phase, "an erasure advances", "{found:?}");
            Ok(())
        };
        self.driver.eventually(check).await
    }
}
