//! Memory budgets that a few records, keys or members exhaust. **A full budget delays or rejects, but loses nothing.**

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use logmill_engine::{Error, Join, MemberError, Principal, StateError};
use logmill_model::{
    BudgetKind, DeploymentPatch, GroupName, Header, Idempotency, Order, Record, TopicPolicy,
};
use logmill_state::Rejection;
use logmill_state::limits::OPEN_RECORD_BYTES;
use logmill_wire::{DeployRequest, Disposition, LeaseId, QueuePoll};

use super::{JOBS, STEPS, engine, poll, produce, run, settle};
use crate::operation::{LEASE_MS, Place};
use crate::shards::events::Events;
use crate::shards::{Driver, deployment, read_records, topic};
use crate::violation::{Checked, ensure};

const RECORD_KEYS: u64 = 2;

/// Restarts the broker with room for four parked records, a few hundred idempotency keys and three members.
async fn shrink_budgets(driver: &mut Driver) -> Checked {
    driver.machines[0].budget_bytes = |kind| match kind {
        BudgetKind::Delivery => 6 * OPEN_RECORD_BYTES,
        BudgetKind::Keys => 16 << 10,
        BudgetKind::Clients => 32 << 10,
    };
    driver.restart().await
}

#[test]
fn a_queue_whose_parking_budget_is_full_delivers_each_record() {
    let events =
        ["full with priorities", "full with key order", "full with key runs", "crashed while full"];
    run(
        "delivery budget",
        3,
        &events,
        async |driver: &mut Driver, seed: u64, counted: &mut Events| {
            shrink_budgets(driver).await?;
            let choice = seed as usize % 3;
            let mut queue =
                QueueModel::new([Parking::Priorities, Parking::KeyOrder, Parking::KeyRuns][choice]);
            Box::pin(queue.set_up(driver)).await?;
            for _ in 0..STEPS {
                let usage = engine(driver).options().budgets.usage(BudgetKind::Delivery);
                let is_full = usage.iter().any(|holder| holder.room_bytes < OPEN_RECORD_BYTES);
                let what = driver
                    .pick(&["produce", "produce", "receive", "receive", "ack", "release", "crash"]);
                if is_full {
                    counted.count(if what == "crash" { events[3] } else { events[choice] });
                }
                Box::pin(queue.step(driver, what)).await?;
            }
            for _ in 0..=queue.produced {
                Box::pin(queue.step(driver, "ack")).await?;
                Box::pin(queue.step(driver, "receive")).await?;
            }
            ensure!(
                queue.unsettled.is_empty(),
                "an accepted record is delivered",
                "{:?}",
                queue.unsettled
            );
            Ok(())
        },
    );
}

/// Why a queue parks new records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Parking {
    Priorities,
    KeyOrder,
    KeyRuns,
}

struct QueueModel {
    parking: Parking,
    produced: u64,
    unsettled: BTreeSet<u64>,
    leased: Vec<LeaseId>,
}

impl QueueModel {
    fn new(parking: Parking) -> Self {
        Self { parking, produced: 0, unsettled: BTreeSet::new(), leased: Vec::new() }
    }

    async fn set_up(&self, driver: &Driver) -> Checked {
        driver.create(JOBS, 1, Place::FIRST).await?;
        driver.create("work.dlq", 1, Place::FIRST).await?;
        let mut patch =
            DeploymentPatch { on: Some(vec![topic(JOBS)]), ..DeploymentPatch::default() };
        match self.parking {
            Parking::Priorities => patch.max_priority = Some(2),
            Parking::KeyOrder | Parking::KeyRuns => patch.order = Some(Order::Key),
        }
        driver.deploy(DeployRequest::queue(deployment("work"), Some(LEASE_MS), patch)).await?;
        Ok(())
    }

    async fn step(&mut self, driver: &mut Driver, what: &str) -> Checked {
        driver.history.push(format!("{what}: {} are unsettled", self.unsettled.len()));
        match what {
            "produce" => {
                let offsets = self.produced..self.produced + 4;
                let records = Vec::from_iter(offsets.clone().map(|offset| Record {
                    key: Some((offset % RECORD_KEYS).to_string().into()),
                    headers: vec![Header::new(Header::PRIORITY, driver.pick(&["0", "1", "2"]))],
                    ..Record::default()
                }));
                produce(driver, &records).await??;
                self.produced = offsets.end;
                self.unsettled.extend(offsets);
            }
            "receive" => self.receive(driver).await?,
            "ack" => {
                settle(driver, "work", &self.leased, Disposition::Ack).await?;
                for lease in self.leased.drain(..) {
                    self.unsettled.remove(&lease.offset.0);
                }
            }
            "release" => {
                settle(driver, "work", &std::mem::take(&mut self.leased), Disposition::Release)
                    .await?
            }
            _ => driver.restart().await?,
        }
        Ok(())
    }

    async fn receive(&mut self, driver: &Driver) -> Checked {
        let key_runs = self.parking == Parking::KeyRuns;
        let request = QueuePoll { max: 3, key_runs, ..QueuePoll::new(deployment("work")) };
        for (lease, _) in poll(driver, request).await?.records {
            let offset = lease.offset.0;
            let is_waiting = |at: u64| {
                self.unsettled.contains(&at) && self.leased.iter().all(|held| held.offset.0 != at)
            };
            ensure!(is_waiting(offset), "only a waiting record is delivered", "{offset}");
            let overtakes = offset.checked_sub(RECORD_KEYS).is_some_and(is_waiting);
            ensure!(
                self.parking == Parking::Priorities || !overtakes,
                "a key keeps its order",
                "{offset}"
            );
            self.leased.push(lease);
        }
        Ok(())
    }
}

#[test]
fn a_dedupe_window_whose_budget_is_full_rejects_new_keys_and_forgets_none() {
    let events = ["rejected", "repeated while full", "crashed while full"];
    run("key budget", 2, &events, async |driver: &mut Driver, _: u64, events: &mut Events| {
        shrink_budgets(driver).await?;
        let policy = TopicPolicy { dedupe_window_ms: Some(3_600_000), ..TopicPolicy::default() };
        driver.create_with(JOBS, 1, Place::FIRST, policy).await?;
        let mut accepted: Vec<Record> = Vec::new();
        let mut is_full = false;
        for step in 0..STEPS {
            match driver.pick(&["new", "new", "new", "repeated while full", "crashed while full"]) {
                "new" => {
                    let records = Vec::from_iter((0..50).map(|index| Record {
                        headers: vec![Header::new(Idempotency::HEADER, format!("{step}/{index}"))],
                        ..Record::default()
                    }));
                    let result = produce(driver, &records).await?;
                    is_full = matches!(
                        result,
                        Err(Error::State(StateError::Rejected(Rejection::TooManyKeys)))
                    );
                    if is_full {
                        events.count("rejected");
                    } else {
                        result?;
                        accepted.extend(records);
                    }
                }
                _ if !is_full => {}
                event @ "repeated while full" => {
                    events.count(event);
                    produce(driver, &accepted).await??;
                }
                event => {
                    events.count(event);
                    driver.restart().await?;
                }
            }
        }
        let (_, stored) = read_records(&engine(driver), JOBS, 0).await?;
        let rule = "exactly the accepted keys are stored, each once";
        ensure!(stored == accepted, rule, "{} of {}", stored.len(), accepted.len());
        Ok(())
    });
}

#[test]
fn a_full_budget_for_clients_admits_a_member_once_another_has_left() {
    run(
        "client budget",
        1,
        &["rejected"],
        async |driver: &mut Driver, _: u64, events: &mut Events| {
            shrink_budgets(driver).await?;
            let engine = engine(driver);
            let groups = engine.groups();
            let mut members: Vec<(GroupName, String)> = Vec::new();
            for number in 0..8 {
                let group: GroupName = format!("g{number}").parse().unwrap();
                let mut joined =
                    driver.response(Box::pin(groups.join(&group, new_member()))).await?;
                if matches!(joined, Err(Error::Member(MemberError::Memory))) {
                    events.count("rejected");
                    let (oldest, member) = members.remove(0);
                    let leaving = [(member.as_str(), None)];
                    let left = driver
                        .response(Box::pin(groups.leave_classic(&oldest, &leaving)))
                        .await??;
                    ensure!(left[0].is_ok(), "a full budget evicts no member", "{left:?}");
                    joined = driver.response(Box::pin(groups.join(&group, new_member()))).await?;
                }
                members.push((group, joined?.member));
            }
            Ok(())
        },
    );
}

fn new_member() -> Join {
    Join {
        principal: Principal::Operator,
        member: String::new(),
        instance: None,
        client: "client".to_owned(),
        host: Ipv4Addr::LOCALHOST.into(),
        protocol_type: "custom".to_owned(),
        protocols: vec![("only".to_owned(), "".into())],
        session: Duration::from_secs(1800),
        rebalance: Duration::from_secs(1800),
        requires_member_id: false,
    }
}
