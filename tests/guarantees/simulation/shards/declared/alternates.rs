//! An exchange whose alternate exchange comes and goes, on a standalone broker through kills and power cuts.
//!
//! Either of two topics can be the exchange of that name. The declared one is, if both exist, so it cannot be
//! created while the other serves as the exchange.

use logmill_engine::{Binding, BindingEnds};
use logmill_model::{
    Exchange, ExchangeKind, ExchangeRef, Record, RecordBatch, RecordConditions, ShardId,
    TopicPolicy,
};
use logmill_wire::ops;

use crate::changes::Changes;
use crate::shards::events::{Events, cover};
use crate::shards::{Driver, deployment, drive, read, topic};
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
const STEPS: u64 = 20;
/// The state of the alternate exchange when a record was published.
const EVENTS: [&str; 8] = [
    "never created",
    "deleted",
    "created later",
    "created again",
    "is rejected as a conflict",
    "has both topics",
    "missing after a crash",
    "exists after a crash",
];
/// The first is also the name of the exchange.
const EXCHANGES: [&str; 2] = ["rest", "exchange..rest"];
/// The topics that keep the records of each of those, and the records with the key `bound`.
const STORES: [&str; 3] = ["plain", "declared", "bound"];

pub(crate) fn run() -> Result<(), String> {
    cover("alternate exchanges", SEEDS, &EVENTS, |seed, events| {
        drive(seed, 1, async |driver: &mut Driver| Box::pin(scenario(driver, events)).await)
    })
}

async fn scenario(driver: &mut Driver, events: &mut Events) -> Checked {
    driver.start_all().await?;
    driver.response(Box::pin(set_up(driver))).await??;
    // Oldest first.
    let mut existing = Vec::<usize>::new();
    let mut creations = [0; 2];
    let mut stored: [Vec<String>; 3] = Default::default();
    for number in 0..STEPS {
        let exchange = existing.first().copied();
        if driver.rng.once_in(3) {
            Box::pin(driver.restart()).await?;
            events.count(exchange.map_or("missing after a crash", |_| "exists after a crash"));
        }
        Box::pin(publish(driver, number, exchange, &mut stored)).await?;
        events.count(match exchange {
            None if number == 0 => "never created",
            None => "deleted",
            Some(at) if creations[at] == 1 => "created later",
            Some(_) => "created again",
        });
        if existing.len() == 2 {
            events.count("has both topics");
        }
        driver.tick().await;
        let at = usize::from(driver.rng.once_in(2));
        if existing.contains(&at) {
            existing.retain(|other| *other != at);
            let engine = driver.engine(ShardId::CONTROLLER).unwrap();
            let removal = engine.remove_topic(topic(EXCHANGES[at]), false);
            driver.response(Box::pin(removal)).await??;
        } else if existing == [0] {
            let declared =
                driver.response(Box::pin(declare(driver, EXCHANGES[at], STORES[at], None))).await?;
            ensure!(
                declared.is_err(),
                "a new exchange diverts no records",
                "{} was created",
                EXCHANGES[at]
            );
            events.count("is rejected as a conflict");
        } else {
            existing.push(at);
            creations[at] += 1;
            driver.response(Box::pin(declare(driver, EXCHANGES[at], STORES[at], None))).await??;
        }
        driver.history.push(format!("toggle {}, so that {existing:?} exist", EXCHANGES[at]));
    }
    Ok(())
}

async fn set_up(driver: &Driver) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    for name in STORES {
        Box::pin(engine.topics().create(&topic(name), 1, TopicPolicy::default())).await?;
    }
    Box::pin(declare(driver, "in", STORES[2], Some(STORES[2]))).await?;
    let exchange = Exchange {
        alternate: Some(ExchangeRef::new("", EXCHANGES[0])),
        ..Exchange::new(ExchangeKind::Direct)
    };
    engine
        .force(ops::TopicAlter { exchange: Some(exchange), ..ops::TopicAlter::new(topic("in")) })
        .await?;
    Ok(())
}

/// Creates an exchange, and binds a store to it.
async fn declare(driver: &Driver, exchange: &str, store: &str, key: Option<&str>) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    Box::pin(engine.topics().create(&topic(exchange), 1, policy)).await?;
    let binding = Binding {
        conditions: RecordConditions { key: key.map(str::to_owned), ..RecordConditions::default() },
        ..Binding::new(deployment(&format!("to-{store}")), topic(exchange), topic(store))
    };
    let ends = BindingEnds::default();
    engine.bind(binding, ends).await?;
    Ok(())
}

/// Publishes a record that the binding matches and one that it does not. Checks the ack and all stores.
async fn publish(
    driver: &Driver,
    number: u64,
    exchange: Option<usize>,
    stored: &mut [Vec<String>],
) -> Checked {
    let records = [(STORES[2], Some(2)), ("unbound", exchange)].map(|(key, store)| {
        let value = format!("{number} {key}");
        if let Some(store) = store {
            stored[store].push(value.clone());
        }
        Record { key: Some(key.into()), value: Some(value.into()), ..Record::default() }
    });
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let source = topic("in");
    let batch = RecordBatch::from_records(&records).unwrap();
    let produce = async { engine.topics().produce(&source, 0, batch).await?.await };
    let unrouted = driver.response(Box::pin(produce)).await??.unrouted;
    let rule = "an unroutable record goes to the alternate exchange exactly while that exists";
    for (name, expected) in STORES.into_iter().zip(&*stored) {
        let found = Box::pin(read(&engine, name, 0)).await?.records;
        let found: Vec<_> = found.into_iter().map(|content| content.value).collect();
        ensure!(found == *expected, rule, "{name} has {found:?} instead of {expected:?}");
    }
    let expected = Vec::from_iter(exchange.is_none().then_some(1));
    ensure!(unrouted == expected, rule, "the ack names {unrouted:?} instead of {expected:?}");
    Ok(())
}
