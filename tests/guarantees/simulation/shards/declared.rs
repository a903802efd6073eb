//! Declared queues on a standalone broker, through kills and power cuts: connections, idle expiry, purges, and
//! bindings with constant headers.

pub(crate) mod alternates;
mod auto_delete;

use std::time::{Duration, Instant};

use logmill_engine::{
    Binding, BindingEnds, Command, Credit, Engine, OwnerConnection, Principal, QueueDeclaration,
    Session, SessionRole, WaitReason,
};
use logmill_model::{
    DeploymentPatch, FailureAction, Record, RecordBatch, RecordConditions, ShardId, TopicPolicy,
    Update,
};
use logmill_tests::{DEADLINE, pause};
use logmill_wire::{Disposition, SettleOutcome};

use super::events::cover;
use super::{Driver, deployment, drive, topic};
use crate::changes::Changes;
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 3;
const STEPS: u64 = 6;
/// Longer than the time that passes while a step waits for its responses.
const EXPIRES_MS: u64 = 600_000;
const CREDIT: Credit = Credit { records: 1 };
const QUEUES: [&str; 3] = ["kept", "held", "idle"];

/// Runs the steps of this file and those of [`auto_delete`] for each seed.
pub(crate) fn run() -> Result<(), String> {
    cover("auto-delete queues", SEEDS, &auto_delete::EVENTS, |seed, events| {
        drive(seed, 1, async |driver: &mut Driver| {
            Box::pin(run_steps(driver)).await?;
            Box::pin(auto_delete::run(driver, events)).await
        })
    })
}

async fn run_steps(driver: &mut Driver) -> Checked {
    driver.start_all().await?;
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    Box::pin(engine.topics().create(&topic("in"), 1, policy)).await?;
    drop(engine);
    for number in 0..STEPS {
        Box::pin(step(driver, number == 0)).await?;
    }
    Ok(())
}

/// Declares a queue, binds it to `in`, and opens a session on it.
async fn declare(
    driver: &Driver,
    connection: &OwnerConnection,
    name: &str,
    is_new: bool,
) -> Checked<Session> {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let queue = deployment(name);
    let declaration = QueueDeclaration {
        patch: DeploymentPatch {
            on_failure: Some(FailureAction::Drop),
            expires_ms: (name == "idle").then_some(Update::Set(EXPIRES_MS)),
            ..Default::default()
        },
        is_exclusive: name == "held",
        ..QueueDeclaration::new(queue.clone())
    };
    let declaring = engine.declare_queue(declaration, Some(connection));
    let state = driver.response(Box::pin(declaring)).await??;
    let rule = "a declaration creates only a missing queue, and finds no purged record";
    ensure!(state.is_created == is_new && state.ready == 0, rule, "{name}: {state:?}");
    let opening = engine.queues().open_session(
        &queue,
        "worker".to_owned(),
        SessionRole::Consumer,
        Some(connection),
    );
    let session = driver.response(Box::pin(opening)).await??;
    let set_headers = vec![("via".to_owned(), name.to_owned())];
    let binding = Binding {
        conditions: RecordConditions { set_headers, ..RecordConditions::default() },
        ..Binding::new(deployment(&format!("to-{name}")), topic("in"), state.topic)
    };
    let binding = engine.change(Command::Bind(
        binding.into(),
        BindingEnds::default().into(),
        Some(connection.id()),
    ));
    let is_created = !driver.response(Box::pin(binding)).await??.exists;
    ensure!(is_created == is_new, "a binding lasts as long as its queue", "{name}");
    Ok(session)
}

/// Leases one of `count` records, purges the others, and acks it.
async fn consume(driver: &Driver, session: &Session, name: &str, count: u64) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let operator = Principal::Operator;
    let polled = driver.response(Box::pin(session.receive(&operator, CREDIT, 30_000))).await??;
    let records = polled.records;
    let via = records.first().and_then(|(_, queued)| queued.record.header("via"));
    let rule = "a copy has the constant header of its binding";
    ensure!(via.is_some_and(|via| via[..] == *name.as_bytes()), rule, "{name}: {via:?}");
    let queue = deployment(name);
    let purged = driver.response(Box::pin(engine.queues().skip_waiting(&queue))).await??;
    ensure!(purged + 1 == count, "a purge counts the ready records", "{name}: {purged} of {count}");
    let ack = vec![(records[0].0, Disposition::Ack)];
    let outcomes = driver.response(Box::pin(session.settle(ack, &WaitReason::to_string))).await??;
    ensure!(outcomes == [SettleOutcome::Done], "a purge spares leases", "{name}: {outcomes:?}");
    Ok(())
}

/// Lets time pass until a queue is deleted.
async fn wait_for_end(driver: &Driver, engine: &Engine, name: &str, step_ms: u64) -> Checked {
    let began = Instant::now();
    while engine.reports().describe(&deployment(name)).is_ok() {
        ensure!(began.elapsed() < DEADLINE, "a queue ends with its lifetime", "{name}");
        driver.clock.advance(step_ms).await;
        pause(Duration::from_millis(3)).await;
    }
    let has_rest = engine.topics().record(&topic(name)).is_ok()
        || engine.reports().binding(&deployment(&format!("to-{name}"))).is_some();
    ensure!(!has_rest, "a queue ends together with its topic and its binding", "{name}");
    Ok(())
}

async fn step(driver: &mut Driver, is_first: bool) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let connection = engine.queues().new_owner_connection()?;
    let mut sessions = Vec::new();
    for name in QUEUES {
        sessions
            .push(Box::pin(declare(driver, &connection, name, is_first || name != "kept")).await?);
    }
    // A consumer keeps its queue from expiring.
    driver.clock.advance(EXPIRES_MS).await;
    let count = driver.rng.between(1, 4);
    let source = topic("in");
    let batch = RecordBatch::from_records(&vec![Record::default(); count as usize]).unwrap();
    let produce = async { engine.topics().produce(&source, 0, batch).await?.await };
    driver.response(Box::pin(produce)).await??;
    for (name, session) in QUEUES.into_iter().zip(&sessions) {
        Box::pin(consume(driver, session, name, count)).await?;
    }
    let mut ending = "close the connection".to_owned();
    if driver.rng.once_in(2) {
        ending = Box::pin(driver.crash(ShardId::CONTROLLER)).await?;
    }
    driver.history.push(ending);
    drop((sessions, connection, engine));
    driver.start_all().await?;
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    wait_for_end(driver, &engine, "held", 100).await?;
    wait_for_end(driver, &engine, "idle", EXPIRES_MS).await
}
