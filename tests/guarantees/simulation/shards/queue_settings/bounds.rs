//! Priorities together with a maximum length. The seed chooses the overflow mode, and the single active consumer.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use logmill_engine::{Error, StateError};
use logmill_model::{DeploymentPatch, Header, Overflow, Record, Update};
use logmill_wire::{DeployRequest, Disposition, LeaseId};

use super::{JOBS, STEPS, engine, produce, receive, run, settle};
use crate::operation::{LEASE_MS, Place};
use crate::shards::events::Events;
use crate::shards::{Driver, deployment, read_records, topic};
use crate::violation::{Checked, ensure};

const LENGTH_MAX: usize = 4;
const PRIORITY_MAX: u8 = 2;

#[derive(Default)]
struct Model {
    overflow: Overflow,
    is_single_active: bool,
    /// By offset.
    priorities: Vec<Reverse<u8>>,
    /// In the order of delivery.
    waiting: BTreeSet<(Reverse<u8>, u64)>,
    leased: Vec<LeaseId>,
    /// The values of the dead letters.
    dropped: Vec<String>,
}

#[test]
fn priorities_and_the_maximum_length_survive_crashes() {
    let events = ["overtaken", "dropped", "rejected", "standby", "crashed while full"];
    run("bounds", 4, &events, async |driver: &mut Driver, seed: u64, events: &mut Events| {
        let overflow = [Overflow::DropHead, Overflow::RejectPublish][seed as usize % 2];
        let mut model = Model { overflow, is_single_active: seed % 4 >= 2, ..Model::default() };
        Box::pin(model.set_up(driver)).await?;
        for _ in 0..STEPS {
            Box::pin(model.step(driver, events)).await?;
            while overflow == Overflow::DropHead && model.waiting.len() > LENGTH_MAX {
                model
                    .dropped
                    .extend(model.waiting.pop_first().map(|(_, offset)| offset.to_string()));
                events.count("dropped");
            }
            driver.eventually(async || Box::pin(model.check(driver)).await).await?;
        }
        for _ in 0..model.priorities.len() {
            settle(driver, "work", &std::mem::take(&mut model.leased), Disposition::Ack).await?;
            model.receive(driver, events).await?;
        }
        ensure!(model.waiting.is_empty(), "an accepted record is delivered", "{:?}", model.waiting);
        Ok(())
    });
}

impl Model {
    async fn set_up(&self, driver: &Driver) -> Checked {
        driver.create(JOBS, 1, Place::FIRST).await?;
        driver.create("work.dlq", 1, Place::FIRST).await?;
        let patch = DeploymentPatch {
            on: Some(vec![topic(JOBS)]),
            max_priority: Some(PRIORITY_MAX),
            max_length: Some(Update::Set(LENGTH_MAX as u64)),
            overflow: Some(self.overflow),
            single_active_consumer: Some(self.is_single_active),
            ..DeploymentPatch::default()
        };
        driver.deploy(DeployRequest::queue(deployment("work"), Some(LEASE_MS), patch)).await?;
        Ok(())
    }

    async fn step(&mut self, driver: &mut Driver, events: &mut Events) -> Checked {
        let what = driver.pick(&[
            "produce", "produce", "produce", "receive", "receive", "ack", "release", "crash",
        ]);
        driver.history.push(format!("{what}: {:?} wait", self.waiting));
        match what {
            "produce" => self.produce(driver, events).await?,
            "receive" => self.receive(driver, events).await?,
            "ack" => {
                settle(driver, "work", &std::mem::take(&mut self.leased), Disposition::Ack).await?
            }
            "release" => {
                settle(driver, "work", &self.leased, Disposition::Release).await?;
                let offsets = self.leased.drain(..).map(|lease| lease.offset.0);
                self.waiting.extend(offsets.map(|at| (self.priorities[at as usize], at)));
            }
            _ => {
                if self.waiting.len() >= LENGTH_MAX {
                    events.count("crashed while full");
                }
                driver.restart().await?;
            }
        }
        Ok(())
    }

    async fn produce(&mut self, driver: &mut Driver, events: &mut Events) -> Checked {
        let priorities =
            Vec::from_iter((0..driver.rng.between(1, 3)).map(|_| driver.pick(&[0, 1, 2, 3_u8])));
        let records =
            priorities.iter().zip(self.priorities.len()..).map(|(priority, offset)| Record {
                value: Some(offset.to_string().into()),
                headers: vec![Header::new(Header::PRIORITY, priority.to_string())],
                ..Record::default()
            });
        let result = produce(driver, &Vec::from_iter(records)).await?;
        if self.overflow == Overflow::RejectPublish && self.waiting.len() >= LENGTH_MAX {
            let is_rejected = matches!(result, Err(Error::State(StateError::QueueFull { .. })));
            ensure!(is_rejected, "a full queue rejects records", "{result:?}");
            events.count("rejected");
            return Ok(());
        }
        for priority in priorities.into_iter().map(|priority| Reverse(priority.min(PRIORITY_MAX))) {
            self.waiting.insert((priority, self.priorities.len() as u64));
            self.priorities.push(priority);
        }
        Ok(result?)
    }

    async fn receive(&mut self, driver: &Driver, events: &mut Events) -> Checked {
        let is_standby = self.is_single_active && !self.leased.is_empty();
        if is_standby && !self.waiting.is_empty() {
            events.count("standby");
        }
        let expected = self.waiting.iter().map(|(_, offset)| *offset).filter(|_| !is_standby);
        for lease in receive(driver, "work", "a", expected).await? {
            self.waiting.pop_first();
            if self.waiting.iter().any(|(_, offset)| *offset < lease.offset.0) {
                events.count("overtaken");
            }
            self.leased.push(lease);
        }
        Ok(())
    }

    async fn check(&self, driver: &Driver) -> Checked {
        let (_, letters) = read_records(&engine(driver), "work.dlq", 0).await?;
        let found = Vec::from_iter(letters.into_iter().filter_map(|letter| letter.value));
        let rule = "a queue that is too long gives up its first records";
        ensure!(found == self.dropped, rule, "{found:?} instead of {:?}", self.dropped);
        Ok(())
    }
}
