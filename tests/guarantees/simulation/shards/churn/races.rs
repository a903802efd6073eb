//! Deletes a destination on a slow disk, and perhaps declares it again, while records are on their way to it.
//!
//! Routing follows the durable catalog. Until a deletion is durable, records are therefore routed to a
//! destination that the sequencer has already deleted.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::try_join;
use logmill_engine::{
    Binding, BindingEnds, Engine, QueueDeclaration, RemoveIf, SessionRole, WaitReason,
};
use logmill_model::{
    DeploymentPatch, Exchange, ExchangeKind, ExchangeRef, FailureAction, ForeignName, Record,
    RecordBatch, ShardId, TopicName, TopicPolicy,
};
use logmill_tests::pause;
use logmill_wire::{Disposition, ops};

use crate::changes::Changes;
use crate::shards::events::Events;
use crate::shards::subscribed::subscription;
use crate::shards::{Driver, deployment, read, topic};
use crate::violation::{Checked, ensure};

/// The first are the names of the targets: a record was routed to it while its deletion was not yet durable.
pub(super) const EVENTS: [&str; 7] = [
    "owned",
    "kept",
    "subscribed",
    "exchange",
    "alternate",
    "declared in the race",
    "declared after a crash",
];
const TARGETS: [Target; 5] =
    [Target::Owned, Target::Kept, Target::Subscribed, Target::Exchange, Target::Alternate];

/// What is deleted. Each has its own route-only source, and a queue with its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    /// A queue with its topic and its binding.
    Owned,
    /// A queue with its binding. The topic stays.
    Kept,
    /// A queue whose topic and subscription stay.
    Subscribed,
    /// A route-only topic between the source and the queue, with both bindings. The queue stays.
    Exchange,
    /// The same as an alternate exchange, which the source keeps naming.
    Alternate,
}

impl Target {
    fn name(self) -> &'static str {
        EVENTS[self as usize]
    }

    fn source(self) -> TopicName {
        ForeignName::Topic(self.name()).topic("")
    }

    /// The topic between the source and the queue, if there is one.
    fn exchange(self) -> Option<&'static str> {
        match self {
            Self::Exchange => Some("between"),
            Self::Alternate => Some("exchange..rest"),
            _ => None,
        }
    }

    /// Whether it is in the durable catalog.
    fn exists(self, engine: &Engine) -> bool {
        match self.exchange() {
            Some(exchange) => engine.topics().record(&topic(exchange)).is_ok(),
            None => engine.reports().displayed_settings(&deployment(self.name())).is_some(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// The record is acknowledged before the deletion begins.
    Before,
    Deleting,
    Deleted,
    Declaring,
    Declared,
}

/// An acknowledged record.
#[derive(Debug)]
struct Sent {
    value: String,
    /// When its request began.
    phase: Phase,
    /// Whether the target still existed once the record was routed.
    has_seen_target: bool,
    is_routed: bool,
}

pub(super) async fn run(driver: &mut Driver, events: &mut Events) -> Checked {
    for target in TARGETS {
        Box::pin(set_up(driver, target)).await?;
        let mut stored = Vec::new();
        // The second deletion finds the traces of the first in a topic that stays.
        for round in 0..2 {
            Box::pin(step(driver, target, round, &mut stored, events)).await?;
        }
    }
    Ok(())
}

async fn set_up(driver: &Driver, target: Target) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    Box::pin(create_route_only(&engine, &target.source())).await?;
    if target != Target::Owned {
        Box::pin(engine.topics().create(&topic(target.name()), 1, TopicPolicy::default())).await?;
    }
    if target == Target::Alternate {
        let exchange = Exchange {
            alternate: Some(ExchangeRef::new("", "rest")),
            ..Exchange::new(ExchangeKind::Direct)
        };
        engine
            .force(ops::TopicAlter {
                exchange: Some(exchange),
                ..ops::TopicAlter::new(target.source())
            })
            .await?;
    }
    driver.response(Box::pin(declare(&engine, target))).await?
}

async fn create_route_only(engine: &Engine, name: &TopicName) -> Checked {
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    Box::pin(engine.topics().create(name, 1, policy)).await?;
    Ok(())
}

/// Declares the target and its bindings, as the gateways do.
async fn declare(engine: &Engine, target: Target) -> Checked {
    let name = target.name();
    let patch =
        DeploymentPatch { on_failure: Some(FailureAction::Drop), ..DeploymentPatch::default() };
    let declaration = QueueDeclaration { patch, ..QueueDeclaration::new(deployment(name)) };
    engine.declare_queue(declaration, None).await?;
    let between = |source: TopicName, destination: &str| {
        Binding::new(deployment(&format!("to-{destination}")), source, topic(destination))
    };
    let to_queue = |source| Binding { queue: Some(deployment(name)), ..between(source, name) };
    let last = match target.exchange() {
        Some(exchange) => {
            Box::pin(create_route_only(engine, &topic(exchange))).await?;
            Box::pin(bind(engine, to_queue(topic(exchange)))).await?;
            if target == Target::Alternate {
                return Ok(());
            }
            between(target.source(), exchange)
        }
        None if target == Target::Subscribed => subscription(name, "id", &[name]),
        None => to_queue(target.source()),
    };
    Box::pin(bind(engine, last)).await
}

async fn bind(engine: &Engine, binding: Binding) -> Checked {
    let ends = BindingEnds::default();
    engine.bind(binding, ends).await?;
    Ok(())
}

async fn delete(engine: &Engine, target: Target) -> Checked {
    if let Some(exchange) = target.exchange() {
        engine.remove_topic(topic(exchange), false).await?;
    } else {
        let queue = deployment(target.name());
        engine.remove_queue(queue, RemoveIf::default()).await?;
    }
    Ok(())
}

/// Produces without waiting for acks, until a record has begun in the phase `last`. Any error is a violation.
async fn publish(
    engine: &Engine,
    target: Target,
    round: u64,
    phase: &Cell<Phase>,
    last: Phase,
) -> Checked<Vec<Sent>> {
    let source = target.source();
    let mut in_flight = Vec::new();
    loop {
        let phase = phase.get();
        let value = format!("{round} {phase:?} {}", in_flight.len());
        let record = Record { value: Some(value.clone().into()), ..Record::default() };
        let batch = RecordBatch::from_records([&record]).unwrap();
        let durable = Box::pin(engine.topics().produce(&source, 0, batch)).await?;
        in_flight.push((value, phase, target.exists(engine), tokio::spawn(durable)));
        if phase == last {
            break;
        }
        pause(Duration::from_millis(1)).await;
    }
    let mut sent = Vec::new();
    for (value, phase, has_seen_target, durable) in in_flight {
        let is_routed = durable.await.unwrap()?.unrouted.is_empty();
        sent.push(Sent { value, phase, has_seen_target, is_routed });
    }
    Ok(sent)
}

/// Deletes the target while records are produced. Declares it again if `last` is [`Phase::Declared`].
async fn race(driver: &mut Driver, target: Target, round: u64, last: Phase) -> Checked<Vec<Sent>> {
    let sync_time = Duration::from_millis(driver.rng.between(2, 6));
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let phase = Cell::new(Phase::Before);
    let before = Box::pin(publish(&engine, target, round, &phase, Phase::Before));
    let mut sent = driver.response(before).await??;
    phase.set(Phase::Deleting);
    let changing = Box::pin(async {
        Box::pin(delete(&engine, target)).await?;
        if last == Phase::Declared {
            phase.set(Phase::Declaring);
            Box::pin(declare(&engine, target)).await?;
        }
        phase.set(last);
        Ok(())
    });
    let publishing = Box::pin(publish(&engine, target, round, &phase, last));
    let storage = &driver.machines[0].storage;
    // The deadline of the response ends this loop.
    let slow_down = async {
        loop {
            storage.hold_syncs();
            pause(sync_time).await;
            storage.release_syncs();
            pause(Duration::from_millis(1)).await;
        }
    };
    let raced = tokio::select! {
        biased;
        () = slow_down => unreachable!(),
        raced = driver.response(try_join(changing, publishing)) => raced,
    };
    storage.release_syncs();
    sent.extend(raced??.1);
    Ok(sent)
}

/// `stored` has the values of all records that were reported as routed.
async fn step(
    driver: &mut Driver,
    target: Target,
    round: u64,
    stored: &mut Vec<String>,
    events: &mut Events,
) -> Checked {
    let last = driver.pick(&[Phase::Deleted, Phase::Declared]);
    driver.history.push(format!("race with {target:?} until it is {last:?}"));
    let sent = Box::pin(race(driver, target, round, last)).await?;
    check_acks(target, &sent, events)?;
    let crashes = driver.rng.once_in(2);
    if crashes {
        Box::pin(driver.restart()).await?;
    }
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    if last == Phase::Declared {
        events.count("declared in the race");
    } else {
        ensure!(!target.exists(&engine), "a deletion is durable", "{target:?}");
        driver.response(Box::pin(declare(&engine, target))).await??;
        if crashes {
            events.count("declared after a crash");
        }
    }
    let routed = sent.iter().filter(|record| record.is_routed);
    stored.extend(routed.clone().map(|record| record.value.clone()));
    if target != Target::Owned {
        let found = Box::pin(read(&engine, target.name(), 0)).await?.records;
        let found: Vec<_> = found.into_iter().map(|content| content.value).collect();
        let rule = "a record is either stored or reported as unrouted";
        ensure!(found == *stored, rule, "{target:?} has {found:?} instead of {stored:?}");
    }
    let queued = routed.filter(|sent| target.exchange().is_some() || sent.phase > Phase::Deleting);
    let queued: Vec<_> = queued.map(|record| record.value.clone()).collect();
    Box::pin(drain(driver, target, &queued)).await
}

fn check_acks(target: Target, sent: &[Sent], events: &mut Events) -> Checked {
    let mut is_deleted = false;
    for record in sent {
        let is_right = match record.phase {
            Phase::Before | Phase::Declared => record.is_routed,
            Phase::Deleting => !(is_deleted && record.is_routed),
            Phase::Deleted => !record.is_routed,
            Phase::Declaring => true,
        };
        let rule = "a record is unrouted exactly while its destination is deleted";
        ensure!(is_right, rule, "{target:?}: {record:?} of {sent:?}");
        is_deleted |= !record.is_routed;
        // The copy behind a deleted exchange is stored, so an ack does not show that race.
        let may_be_late = target.exchange().is_some() || !record.is_routed;
        if record.phase == Phase::Deleting && record.has_seen_target && may_be_late {
            events.count(target.name());
        }
    }
    Ok(())
}

/// Checks that the queue has exactly these records, and acks them.
async fn drain(driver: &Driver, target: Target, expected: &[String]) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let queue = deployment(target.name());
    let rule = "a queue has the copies since its declaration, and no earlier ones";
    let ready = engine.queues().state(&queue, None)?.ready;
    ensure!(ready == expected.len() as u64, rule, "{target:?} has {ready} instead of {expected:?}");
    let opening =
        engine.queues().open_session(&queue, "worker".to_owned(), SessionRole::Consumer, None);
    let session = driver.response(Box::pin(opening)).await??;
    for expected in expected.chunks(100) {
        let leased = Box::pin(driver.receive(&session, expected.len())).await?;
        let (leases, found): (Vec<_>, Vec<_>) = leased.into_iter().unzip();
        ensure!(found == expected, rule, "{target:?} has {found:?} instead of {expected:?}");
        let acks = leases.into_iter().map(|lease| (lease, Disposition::Ack)).collect();
        driver.response(Box::pin(session.settle(acks, &WaitReason::to_string))).await??;
    }
    Ok(())
}
