//! Lists of records for several partitions, submitted as an AMQP channel does it: through the service layer, and
//! without waiting for earlier acks. Even seeds run on a standalone broker, and odd ones spread all topics.

use std::time::Duration;

use logmill_engine::{Produce, ProduceRequest};
use logmill_model::{
    DeploymentPatch, OutputGrant, Record, RecordBatch, ShardId, TopicPolicy, World,
    partition_of_key,
};
use logmill_service::{Batches, Stored, WriteOrder};
use logmill_tests::pause;
use logmill_wire::{DeployRequest, Mode};

use crate::operation::{Kind, Place};
use crate::shards::events::{Events, cover};
use crate::shards::{Driver, SHARDS, binding, deployment, drive, read, topic};
use crate::violation::{Checked, ensure};

/// One for each pair of a layout and a policy of the source.
const SEEDS: u64 = 4;
const STEPS: usize = 6;
/// A list is interleaved if a partition would get its records in another order batch by batch.
const EVENTS: [&str; 4] = ["interleaved", "pipelined", "forwarded", "after a crash"];
/// Each destination, and the prefixes of the values that it gets for a record. A copy has none.
const DESTINATIONS: [(&str, &[&str]); 3] =
    [("copies", &[""]), ("outputs", &["router:"]), ("both", &["", "router:"])];
/// They have no common divisor, so each partition of a destination gets records of each one of the source.
const SOURCE_PARTITIONS: u32 = 3;
const PARTITIONS: u32 = 2;

/// The key and the number of a record. The numbers ascend in the order of the input.
type Input = (String, usize);

pub(crate) fn run() -> Result<(), String> {
    cover("input order", SEEDS, &EVENTS, |seed, events| {
        let shards = if seed % 2 == 1 { SHARDS } else { 1 };
        drive(seed, shards, async |driver: &mut Driver| {
            driver.start_all().await?;
            let route_only = seed % 4 >= 2;
            Box::pin(set_up(driver, route_only)).await?;
            if !route_only && !driver.is_cluster() {
                Box::pin(check_direct_batch(driver)).await?;
            }
            Box::pin(scenario(driver, events)).await
        })
    })
}

async fn set_up(driver: &Driver, route_only: bool) -> Checked {
    let source = ("in", SOURCE_PARTITIONS, route_only);
    for (name, partitions, route_only) in
        DESTINATIONS.map(|(name, _)| (name, PARTITIONS, false)).into_iter().chain([source])
    {
        let policy = TopicPolicy { route_only, ..TopicPolicy::default() };
        driver.create_with(name, partitions, Place::Spread(0), policy).await?;
    }
    let digest = driver.upload(Kind::Router).await?;
    let routers = ["outputs", "both"].map(|to| {
        let patch = DeploymentPatch {
            on: Some(vec![topic("in")]),
            out: Some(vec![OutputGrant { alias: Some("out".to_owned()), topic: topic(to) }]),
            config: Some(vec![("tag".to_owned(), "router".to_owned())]),
            // The deadline is real time, and the machine may be busy.
            deadline_ms: Some(60_000),
            memory_bytes: Some(4 << 20),
            unrouted: Some(logmill_model::Unrouted::Keep),
            ..DeploymentPatch::default()
        };
        let request = DeployRequest::new(deployment(&format!("route-{to}")), digest);
        DeployRequest { world: Some(World::Router), patch, mode: Mode::Force, ..request }
    });
    let bindings = ["copies", "both"].map(|to| binding(&format!("bind-{to}"), "in", to));
    for request in Vec::from_iter(routers.into_iter().chain(bindings)) {
        driver.deploy(request).await?;
    }
    driver.wait_for_replicas().await
}

/// A direct batch was received before the routers and bindings were deployed, so only its own topic gets it.
async fn check_direct_batch(driver: &Driver) -> Checked {
    let first = driver.engine(ShardId::CONTROLLER).unwrap();
    let record = Record { value: Some("direct".to_owned().into()), ..Record::default() };
    let batch = RecordBatch::from_records([&record]).unwrap();
    let direct = ProduceRequest { is_direct: true, ..vec![Produce::new(0, batch)].into() };
    let source = topic("in");
    let request = async { first.topics().produce_all(&source, direct).await?.await };
    driver.response(Box::pin(request)).await??;
    let stored = read(&first, "in", 0).await?.records.len();
    ensure!(stored == 1, "a direct batch is stored", "{stored} records instead of 1");
    Box::pin(check(driver, &[])).await
}

async fn scenario(driver: &mut Driver, events: &mut Events) -> Checked {
    driver.network.set_faults(Some(driver.rng.fork()));
    let shards = driver.shards();
    let mut inputs = Vec::new();
    for _ in 0..STEPS {
        if driver.rng.once_in(3) {
            let shard = driver.pick(&shards);
            let crash = Box::pin(driver.crash(shard)).await?;
            driver.history.push(crash);
            driver.start_all().await?;
            events.count("after a crash");
        }
        Box::pin(submit(driver, &mut inputs, events)).await?;
    }
    driver.network.set_faults(None);
    driver.eventually(async || Box::pin(check(driver, &inputs)).await).await
}

/// Submits some lists to the controller shard, and then waits for their acks.
async fn submit(driver: &mut Driver, inputs: &mut Vec<Input>, events: &mut Events) -> Checked {
    let caller = Box::pin(driver.runs[0].as_ref().unwrap().caller()).await?;
    let writer = caller.writer(&topic("in"))?;
    let mut acks = Vec::new();
    for _ in 0..driver.rng.between(1, 3) {
        let numbers = (inputs.len()..).take(driver.rng.between(1, 12) as usize);
        let list: Vec<Input> =
            numbers.map(|number| (format!("k{}", driver.rng.between(0, 15)), number)).collect();
        let record = |(key, number): &Input| Record {
            key: Some(key.clone().into()),
            value: Some(number.to_string().into()),
            ..Record::default()
        };
        let records: Vec<_> = list.iter().map(record).collect();
        driver.history.push(format!("submit {list:?}"));
        // A router may be starting, or forwarding may have failed. The deadline of the response ends this loop.
        let submitting = async {
            loop {
                let batches = Batches::new(&records, None, SOURCE_PARTITIONS)?;
                match writer.write(batches, WriteOrder::Strict).await {
                    Err(fault) if fault.code.is_retryable() => {
                        pause(Duration::from_millis(3)).await
                    }
                    submitted => return submitted,
                }
            }
        };
        acks.push(driver.response(Box::pin(submitting)).await??);
        let is_interleaved = (0..PARTITIONS).any(|partition| {
            !in_partition(&list, partition)
                .is_sorted_by_key(|(key, _)| partition_of_key(key.as_bytes(), SOURCE_PARTITIONS))
        });
        if is_interleaved {
            events.count("interleaved");
        }
        inputs.extend(list);
    }
    if acks.len() > 1 {
        events.count("pipelined");
    }
    for ack in acks {
        if let Stored::Forwarded { .. } = driver.response(ack).await?? {
            events.count("forwarded");
        }
    }
    Ok(())
}

/// The records that belong to this partition of a destination.
fn in_partition(inputs: &[Input], partition: u32) -> impl Iterator<Item = &Input> {
    inputs.iter().filter(move |(key, _)| partition_of_key(key.as_bytes(), PARTITIONS) == partition)
}

async fn check(driver: &Driver, inputs: &[Input]) -> Checked {
    for (name, prefixes) in DESTINATIONS {
        for (partition, found) in (0..).zip(driver.read_topic(name).await?) {
            let mut found: Vec<_> =
                found.records.into_iter().map(|content| content.value).collect();
            // The copy and the output of one record may have either order.
            found.chunks_mut(prefixes.len()).for_each(<[String]>::sort);
            let values = |&(_, number): &Input| {
                prefixes.iter().map(move |prefix| format!("{prefix}{number}"))
            };
            let expected: Vec<_> = in_partition(inputs, partition).flat_map(values).collect();
            let rule = "a partition gets its copies and outputs once, in the order of the input";
            ensure!(
                found == expected,
                rule,
                "{name}/{partition}: {found:?} instead of {expected:?}"
            );
        }
    }
    Ok(())
}
