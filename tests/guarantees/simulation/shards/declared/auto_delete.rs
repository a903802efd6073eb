//! A durable and a non-durable auto-delete queue, whose consumers come and go between restarts.

use logmill_engine::{Binding, BindingEnds, QueueDeclaration, Session, SessionRole};
use logmill_model::{
    DeliverySpec, DeploymentPatch, FailureAction, Record, RecordBatch, ShardId, TopicPolicy,
};

use super::wait_for_end;
use crate::changes::Changes;
use crate::shards::events::Events;
use crate::shards::{Driver, deployment, topic};
use crate::violation::{Checked, ensure};

pub(super) const EVENTS: [&str; 7] = [
    "durable survives a crash",
    "durable survives a shutdown",
    "durable ends after surviving",
    "non-durable ends at a start",
    "non-durable survives unused",
    "non-durable ends with its consumer",
    "another consumer remains",
];
const STEPS: u64 = 10;
const SOURCE: &str = "events";

/// The model of a queue, with its sessions.
#[derive(Default)]
struct Queue {
    is_durable: bool,
    exists: bool,
    /// Whether it has lost a consumer in a restart.
    has_survived: bool,
    /// The values of the records that are not leased. No record is ever settled.
    ready: Vec<String>,
    /// Each session with the values of its leases.
    consumers: Vec<(Session, Vec<String>)>,
}

pub(super) async fn run(driver: &mut Driver, events: &mut Events) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    Box::pin(engine.topics().create(&topic(SOURCE), 1, policy)).await?;
    drop(engine);
    let mut queues = [true, false].map(|is_durable| Queue { is_durable, ..Queue::default() });
    for number in 0..STEPS {
        for queue in &mut queues {
            Box::pin(queue.declare(driver)).await?;
        }
        Box::pin(publish(driver, &mut queues, format!("r{number}"))).await?;
        for queue in &mut queues {
            for _ in 0..driver.rng.between(0, 2) {
                Box::pin(queue.open(driver)).await?;
            }
            while !queue.consumers.is_empty() && driver.rng.once_in(2) {
                queue.close(driver, events);
                Box::pin(queue.check(driver)).await?;
            }
        }
        if driver.rng.once_in(2) {
            Box::pin(restart(driver, &mut queues, events)).await?;
        }
    }
    Ok(())
}

async fn publish(driver: &Driver, queues: &mut [Queue], value: String) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let source = topic(SOURCE);
    let record = Record { value: Some(value.clone().into()), ..Record::default() };
    let batch = RecordBatch::from_records([&record]).unwrap();
    let produce = async { engine.topics().produce(&source, 0, batch).await?.await };
    driver.response(Box::pin(produce)).await??;
    for queue in queues {
        queue.ready.push(value.clone());
    }
    Ok(())
}

async fn restart(driver: &mut Driver, queues: &mut [Queue], events: &mut Events) -> Checked {
    let crashes = !driver.rng.once_in(3);
    if crashes {
        let crash = Box::pin(driver.crash(ShardId::CONTROLLER)).await?;
        driver.history.push(crash);
    } else {
        // A server does this before it closes its connections.
        driver.engine(ShardId::CONTROLLER).unwrap().suspend_queue_lifetimes();
    }
    for queue in &mut *queues {
        queue.lose_consumers(crashes, events);
    }
    if !crashes {
        driver.history.push("shut down".to_owned());
        // The broker checks the lifetimes meanwhile.
        for _ in 0..6 {
            driver.tick().await;
        }
        let run = driver.runs[0].take().unwrap();
        Box::pin(run.shut_down()).await?;
        driver.machines[0].storage.restart();
    }
    driver.start_all().await?;
    for queue in queues {
        Box::pin(queue.check(driver)).await?;
    }
    Ok(())
}

impl Queue {
    fn name(&self) -> &'static str {
        if self.is_durable { "durable" } else { "transient" }
    }

    async fn declare(&mut self, driver: &Driver) -> Checked {
        let engine = driver.engine(ShardId::CONTROLLER).unwrap();
        let name = self.name();
        let patch = DeploymentPatch {
            on_failure: Some(FailureAction::Drop),
            max_attempts: Some(DeliverySpec::UNLIMITED),
            auto_delete: Some(true),
            survives_restart: Some(self.is_durable),
            ..DeploymentPatch::default()
        };
        let declaration = QueueDeclaration { patch, ..QueueDeclaration::new(deployment(name)) };
        let declaring = engine.declare_queue(declaration, None);
        let state = driver.response(Box::pin(declaring)).await??;
        let rule = "a declaration creates only a missing queue";
        ensure!(state.is_created != self.exists, rule, "{name}: {state:?}");
        let binding = Binding::new(deployment(&format!("to-{name}")), topic(SOURCE), state.topic);
        let binding = engine.bind(binding, BindingEnds::default());
        let is_created = driver.response(Box::pin(binding)).await??;
        ensure!(is_created != self.exists, "a binding lasts as long as its queue", "{name}");
        self.exists = true;
        self.check(driver).await
    }

    /// Adds a consumer, which leases all ready records.
    async fn open(&mut self, driver: &mut Driver) -> Checked {
        let engine = driver.engine(ShardId::CONTROLLER).unwrap();
        let queue = deployment(self.name());
        driver.history.push(format!("open a session on {queue}"));
        let opening =
            engine.queues().open_session(&queue, "worker".to_owned(), SessionRole::Consumer, None);
        let session = driver.response(Box::pin(opening)).await??;
        let leased = Box::pin(driver.receive(&session, self.ready.len())).await?;
        let mut found: Vec<_> = leased.into_iter().map(|(_, value)| value).collect();
        found.sort();
        let mut ready = std::mem::take(&mut self.ready);
        ready.sort();
        let rule = "an auto-delete queue keeps its records";
        ensure!(found == ready, rule, "{queue} has {found:?} instead of {ready:?}");
        self.consumers.push((session, found));
        Ok(())
    }

    /// Closes the oldest session.
    fn close(&mut self, driver: &mut Driver, events: &mut Events) {
        driver.history.push(format!("close a session on {}", self.name()));
        self.ready.extend(self.consumers.remove(0).1);
        if !self.consumers.is_empty() {
            return events.count("another consumer remains");
        }
        if !self.is_durable {
            events.count("non-durable ends with its consumer");
        } else if self.has_survived {
            events.count("durable ends after surviving");
        }
        self.end();
    }

    fn lose_consumers(&mut self, crashes: bool, events: &mut Events) {
        match (self.is_durable, self.consumers.is_empty()) {
            (true, false) => {
                self.ready.extend(self.consumers.drain(..).flat_map(|(_, leased)| leased));
                self.has_survived = true;
                let how = if crashes { "crash" } else { "shutdown" };
                events.count(&format!("durable survives a {how}"));
            }
            (false, false) => {
                self.end();
                events.count("non-durable ends at a start");
            }
            (false, true) if self.exists => events.count("non-durable survives unused"),
            (_, true) => {}
        }
    }

    fn end(&mut self) {
        *self = Self { is_durable: self.is_durable, ..Self::default() };
    }

    /// A queue that has ended counts as missing at once, so an early end shows without waiting for the deletion.
    async fn check(&self, driver: &Driver) -> Checked {
        let engine = driver.engine(ShardId::CONTROLLER).unwrap();
        let name = self.name();
        let state = engine.queues().state(&deployment(name), None);
        let found = state.ok().map(|state| (state.ready, state.consumers));
        let wanted = self.exists.then_some((self.ready.len() as u64, self.consumers.len() as u64));
        let rule =
            "an auto-delete queue ends with its last consumer, unless it is durable and restarts";
        ensure!(found == wanted, rule, "{name}: (ready, consumers) is {found:?}, not {wanted:?}");
        if self.exists { Ok(()) } else { wait_for_end(driver, &engine, name, 500).await }
    }
}
