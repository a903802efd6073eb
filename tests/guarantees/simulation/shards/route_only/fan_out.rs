//! Records whose copies exceed a commit, and a crash while they are written. Even seeds run on a standalone
//! broker, and odd ones spread the destinations.

use logmill_model::{Header, Record, RecordBatch, ShardId, TopicPolicy};

use crate::operation::Place;
use crate::shards::events::{Events, cover};
use crate::shards::{Driver, SHARDS, binding, drive, topic};
use crate::violation::{Checked, ensure};

const SEEDS: u64 = 2;
const STEPS: usize = 3;
const EVENTS: [&str; 1] = ["crash after the first commit"];
const DESTINATIONS: u16 = 12;
const PADDING_BYTES: usize = 700_000;

pub(crate) fn run() -> Result<(), String> {
    cover("fan-out", SEEDS, &EVENTS, |seed, events| {
        let shards = if seed % 2 == 1 { SHARDS } else { 1 };
        drive(seed, shards, async |driver: &mut Driver| {
            driver.start_all().await?;
            driver.create_with("in", 1, Place::Spread(0), TopicPolicy::default()).await?;
            for number in 0..DESTINATIONS {
                let (name, place) = (format!("d{number}"), Place::Spread(number % shards));
                driver.create_with(&name, 1, place, TopicPolicy::default()).await?;
                driver.deploy(binding(&format!("b{number}"), "in", &name)).await?;
            }
            driver.wait_for_replicas().await?;
            driver.begin_faults();
            for step in 0..STEPS {
                Box::pin(produce_and_crash(driver, step, events)).await?;
            }
            driver.network.set_faults(None);
            driver.eventually(async || Box::pin(check(driver)).await).await
        })
    })
}

async fn produce_and_crash(driver: &mut Driver, step: usize, events: &mut Events) -> Checked {
    let engine = driver.engine(ShardId::CONTROLLER).unwrap();
    let source = topic("in");
    let end = || engine.topics().describe(&source).unwrap().partitions[0].end;
    let before = end();
    for padding in [PADDING_BYTES, 0] {
        let record = Record {
            value: Some(format!("{step}/{padding}").into()),
            headers: vec![Header::new("padding", vec![0; padding])],
            ..Record::default()
        };
        let batch = RecordBatch::from_records([&record]).unwrap();
        // Nothing waits for the ack. The second record may wait for the copies of the first.
        if padding > 0 || driver.rng.once_in(2) {
            driver.attempt(Box::pin(engine.topics().produce(&source, 0, batch))).await?;
        }
    }
    for _ in 0..driver.rng.between(0, 3) {
        driver.tick().await;
    }
    if end() > before {
        events.count("crash after the first commit");
    }
    drop(engine);
    let shard = driver.pick(&driver.shards());
    let crash = Box::pin(driver.crash(shard)).await?;
    driver.history.push(crash);
    driver.start_all().await
}

async fn check(driver: &Driver) -> Checked {
    let values = async |name: &str| -> Checked<Vec<String>> {
        let found = driver.read_topic(name).await?.into_iter().flat_map(|found| found.records);
        Ok(found.map(|content| content.value).collect())
    };
    let expected = values("in").await?;
    for number in 0..DESTINATIONS {
        let found = values(&format!("d{number}")).await?;
        let rule = "a destination gets each record once and in order";
        ensure!(found == expected, rule, "d{number}: {found:?} instead of {expected:?}");
    }
    Ok(())
}
