//! Unlimited leases and discarded records. The queue `group` has both settings, and the queue `plain` has neither.

use std::collections::{BTreeMap, BTreeSet};

use logmill_engine::{Discard, LeaseAction, LeaseChange, Principal, TransferAttempt, WaitReason};
use logmill_model::{DeploymentPatch, FailureAction, Offset, PartitionId, Record, TopicPolicy};
use logmill_wire::{DeployRequest, Disposition};

use super::{JOBS, STEPS, engine, produce, receive, run, settle};
use crate::operation::{LEASE_MS, Place};
use crate::shards::events::Events;
use crate::shards::{Driver, deployment, topic};
use crate::violation::{Checked, ensure};

/// The age from which a lease is transferred.
const OLD_MS: u64 = 10 * LEASE_MS;

#[derive(Default)]
struct Model {
    end: u64,
    discarded: BTreeSet<u64>,
    /// The offset after the last one that `group` has delivered, and the same for `plain`.
    delivered: u64,
    processed: u64,
    leases: BTreeMap<u64, Lease>,
}

struct Lease {
    worker: &'static str,
    attempt: u32,
    is_old: bool,
}

#[test]
fn unlimited_leases_and_discards_survive_crashes() {
    let events = [
        "transferred",
        "too young",
        "discarded while leased",
        "skipped",
        "removed",
        "crashed with leases",
    ];
    run("takeover", 2, &events, async |driver: &mut Driver, _, events: &mut Events| {
        Box::pin(set_up(driver)).await?;
        let mut model = Model::default();
        for _ in 0..STEPS {
            Box::pin(model.step(driver, events)).await?;
            if model.check(driver)? > 0 {
                events.count("removed");
            }
        }
        Box::pin(model.finish(driver)).await
    });
}

async fn set_up(driver: &Driver) -> Checked {
    let policy = TopicPolicy { allow_discards: true, ..TopicPolicy::default() };
    driver.create_with(JOBS, 1, Place::FIRST, policy).await?;
    for (name, is_set) in [("group", true), ("plain", false)] {
        let patch = DeploymentPatch {
            on: Some(vec![topic(JOBS)]),
            on_failure: Some(FailureAction::Drop),
            unlimited_leases: Some(is_set),
            skip_discarded: Some(is_set),
            ..DeploymentPatch::default()
        };
        driver.deploy(DeployRequest::queue(deployment(name), Some(LEASE_MS), patch)).await?;
    }
    Ok(())
}

impl Model {
    async fn step(&mut self, driver: &mut Driver, events: &mut Events) -> Checked {
        let what = driver.pick(&[
            "produce", "produce", "receive", "receive", "process", "process", "ack", "transfer",
            "transfer", "delete", "trim", "wait", "crash",
        ]);
        let worker = driver.pick(&["a", "b"]);
        let offsets = Vec::from_iter((0..=self.end).filter(|_| driver.rng.once_in(3)));
        let count = driver.rng.between(1, 4);
        driver.history.push(format!("{what}: {worker}, {offsets:?}, {count}"));
        match what {
            "produce" => {
                produce(driver, &vec![Record::default(); count as usize]).await??;
                self.end += count;
            }
            "receive" => {
                let waiting = (self.delivered..self.end).filter(|at| !self.discarded.contains(at));
                for lease in receive(driver, "group", worker, waiting).await? {
                    if lease.offset.0 > self.delivered {
                        events.count("skipped");
                    }
                    self.delivered = lease.offset.0 + 1;
                    self.leases.insert(lease.offset.0, Lease { worker, attempt: 1, is_old: false });
                }
            }
            "process" => self.process(driver).await?,
            "ack" => self.ack(driver, &offsets).await?,
            "transfer" => self.transfer(driver, &offsets, worker, events).await?,
            "delete" => {
                if offsets.iter().any(|at| self.leases.contains_key(at)) {
                    events.count("discarded while leased");
                }
                let selection = Discard::Offsets(offsets.iter().copied().map(Offset).collect());
                self.discard(driver, selection, offsets).await?;
            }
            "trim" => self.trim(driver, count).await?,
            "wait" => {
                driver.clock.advance(OLD_MS).await;
                self.leases.values_mut().for_each(|lease| lease.is_old = true);
            }
            _ => {
                if !self.leases.is_empty() {
                    events.count("crashed with leases");
                }
                driver.restart().await?;
            }
        }
        Ok(())
    }

    /// A reader that has not opted in gets every record.
    async fn process(&mut self, driver: &Driver) -> Checked {
        let leases = receive(driver, "plain", "a", self.processed..self.end).await?;
        self.processed += leases.len() as u64;
        settle(driver, "plain", &leases, Disposition::Ack).await
    }

    async fn ack(&mut self, driver: &Driver, offsets: &[u64]) -> Checked {
        let expected = offsets.iter().map(|at| self.leases.remove(at).is_some()).collect();
        change(driver, offsets, 0, LeaseAction::Ack, expected).await
    }

    async fn transfer(
        &mut self,
        driver: &Driver,
        offsets: &[u64],
        worker: &'static str,
        events: &mut Events,
    ) -> Checked {
        let expected = offsets.iter().map(|at| {
            let Some(lease) = self.leases.get_mut(at) else { return false };
            let is_old = lease.is_old;
            events.count(if is_old { "transferred" } else { "too young" });
            if is_old {
                *lease = Lease { worker, attempt: lease.attempt + 1, is_old: false };
            }
            is_old
        });
        let action = LeaseAction::Transfer {
            worker: worker.to_owned(),
            since: None,
            attempt: TransferAttempt::Next,
        };
        change(driver, offsets, OLD_MS, action, expected.collect()).await
    }

    async fn trim(&mut self, driver: &Driver, keep: u64) -> Checked {
        let oldest = (0..self.end)
            .rev()
            .filter(|at| !self.discarded.contains(at))
            .skip(keep as usize)
            .collect();
        let selection =
            Discard::Oldest { end: Offset(u64::MAX), keep, max: u64::MAX, spare_from: None };
        self.discard(driver, selection, oldest).await
    }

    async fn discard(&mut self, driver: &Driver, selection: Discard, offsets: Vec<u64>) -> Checked {
        let new = offsets.into_iter().filter(|at| *at < self.end && self.discarded.insert(*at));
        let expected = new.count() as u64;
        let engine = engine(driver);
        let (topics, name) = (engine.topics(), topic(JOBS));
        let partition = PartitionId::new(topics.record(&name)?.id, 0);
        let counts =
            driver.response(Box::pin(topics.discard(&name, partition, vec![selection]))).await??;
        ensure!(
            counts == [expected],
            "a record is discarded once",
            "{counts:?} instead of {expected}"
        );
        Ok(())
    }

    /// Returns the start of the topic.
    fn check(&self, driver: &Driver) -> Checked<u64> {
        let engine = engine(driver);
        let table = engine.queues().lease_table(&Principal::Operator, &deployment("group"))?;
        let found = Vec::from_iter(
            table.range(..).map(|lease| (lease.offset.0, lease.worker, lease.attempt)),
        );
        let expected = Vec::from_iter(
            self.leases.iter().map(|(at, lease)| (*at, lease.worker, lease.attempt)),
        );
        ensure!(found == expected, "an unlimited lease lasts", "{found:?} instead of {expected:?}");

        let extent = engine.topics().extent(&topic(JOBS), 0)?;
        let gone = BTreeSet::from_iter((0..self.end).filter(|at| !extent.has(Offset(*at))));
        ensure!(
            gone == self.discarded,
            "discards are exact",
            "{gone:?} instead of {:?}",
            self.discarded
        );
        let start = extent.offsets.start.0;
        let needed =
            self.leases.keys().copied().chain([self.processed, self.end.saturating_sub(1)]).min();
        ensure!(
            Some(start) <= needed,
            "no reader loses a record",
            "the start is {start}, after {needed:?}"
        );
        Ok(start)
    }

    /// Once all is processed and discarded, only the newest record remains.
    async fn finish(&mut self, driver: &Driver) -> Checked {
        self.trim(driver, 0).await?;
        self.ack(driver, &Vec::from_iter(0..self.end)).await?;
        for _ in 0..self.end {
            self.process(driver).await?;
        }
        let is_removed = async || {
            let start = self.check(driver)?;
            ensure!(
                start + 1 >= self.end,
                "discarded records are removed",
                "{start} to {} remain",
                self.end
            );
            Ok(())
        };
        driver.eventually(is_removed).await
    }
}

async fn change(
    driver: &Driver,
    offsets: &[u64],
    min_age_ms: u64,
    action: LeaseAction,
    expected: Vec<bool>,
) -> Checked {
    let offsets = offsets.iter().copied().map(Offset).collect();
    let change = LeaseChange { offsets, holder: None, min_age_ms, action };
    let engine = engine(driver);
    let (queues, name, operator) = (engine.queues(), deployment("group"), Principal::Operator);
    let changing = queues.change_leases(&operator, &name, change, &WaitReason::to_string);
    let found = driver.response(Box::pin(changing)).await??;
    ensure!(
        found == expected,
        "only the leases that meet the conditions change",
        "{found:?} instead of {expected:?}"
    );
    Ok(())
}
