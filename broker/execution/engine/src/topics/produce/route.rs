//! Runs a topic's routers on produced records, before those are committed.
//!
//! A *router* is a module that gets each record, and returns *outputs*: records for other topics,
//! which join the same commit. If a router fails on a record or rejects it, the whole request
//! fails.

use std::sync::atomic::Ordering;

use logmill_catalog::Catalog;
use logmill_model::limits::CALL_OUTPUT_BYTES_MAX;
use logmill_model::{
    DeploymentName, Lineage, Message, PlainBatch, RecordIndex, RecordRef, Timestamp, TopicName,
};
use logmill_runtime::Error;
use logmill_runtime::modules::active_version::Router;
use logmill_runtime::modules::outputs::{BatchAccumulator, TopicMissing};
use logmill_runtime::modules::router::{Routing, route_record, router_message};
use logmill_runtime::rules::deadline::RouteDeadline;
use logmill_runtime::rules::order::{InputBatch, InputOrder};
use logmill_state::database::Reader;
use logmill_state::internal::RecordWrite;
use logmill_state::seed::seed;
use logmill_wasm::{Failure, Instance};

use super::ProduceRequest;

/// One produced batch, decompressed, with the context that the topic's routers need to handle it.
pub(super) struct Route<'a> {
    catalog: &'a Catalog,
    now: Timestamp,
    topic: &'a TopicName,
    partition: u32,
    /// The index of the batch's append in the commit.
    append: usize,
    records: PlainBatch,
    /// The checksum of the batch as it was sent.
    crc: u32,
    /// The seed of each router's random numbers for this partition, in the order of the routers.
    seeds: Vec<u64>,
}

impl InputBatch for Route<'_> {
    fn records(&self) -> &PlainBatch {
        &self.records
    }

    fn produced(&self, index: u32) -> RecordIndex {
        RecordIndex { append: self.append, index }
    }
}

impl Route<'_> {
    /// Runs `routers` on all batches of a request, visiting the records in `order`, and returns
    /// their outputs. Each record passes all routers before the next one starts, since several
    /// routers may write to one topic. Blocks while the modules run.
    pub(super) fn all(
        reader: &Reader,
        topic: &TopicName,
        request: &ProduceRequest,
        order: &InputOrder,
        routers: &[Router],
    ) -> Result<BatchAccumulator, Error> {
        let batches = &request.batches;
        let is_transactional = request.transaction.is_some();
        let mut outputs = BatchAccumulator::for_routers(is_transactional);
        if batches.is_empty() {
            return Ok(outputs);
        }

        let mut deadline = RouteDeadline::start();
        let now = reader.clock.now();
        let mut instances = Vec::with_capacity(routers.len());
        for router in routers {
            let taken = router.active.take_instance(now);
            instances.push(taken.map_err(|failure| failed(router, now, 0, None, &failure))?);
        }

        let catalog = reader.views.catalog();
        let routes = batches.iter().enumerate().map(|(append, produce)| {
            let partition = produce.partition;
            let seeds = routers.iter().map(|router| seed(&router.deployment, topic, partition));
            let records = produce.batch.decompressed().map_err(Error::from);
            records.map(|records| Route {
                catalog: &catalog,
                now,
                topic,
                partition,
                append,
                records,
                crc: produce.batch.crc(),
                seeds: seeds.collect(),
            })
        });

        let result = order.visit(routes, |route, record| {
            if let Err(detail) = deadline.check()
                && let Some(first) = routers.first()
            {
                return Err(rejected(&first.deployment, record.offset_delta, "deadline", detail));
            }
            for ((router, taken), seed) in routers.iter().zip(&mut instances).zip(&route.seeds) {
                route.run_router(router, &mut taken.instance, *seed, record, &mut outputs)?;
            }
            Ok(())
        });

        // Return the instances to their pools, also after a failure.
        for (router, instance) in routers.iter().zip(instances) {
            router.active.put_instance(instance);
        }
        result.map(|()| outputs)
    }

    /// Adds one output of `router`, for the record with this `index` in the batch, to `outputs`.
    /// The batch's checksum chooses the partition of an output without a key, so that a retry
    /// chooses the same.
    fn add(
        &self,
        write: &RecordWrite,
        router: &DeploymentName,
        index: u32,
        outputs: &mut BatchAccumulator,
    ) -> Result<(), Error> {
        match outputs.add(self.catalog, write, u64::from(self.crc)) {
            Ok(_) => Ok(()),
            Err(TopicMissing(topic)) => {
                Err(rejected(router, index, "not-granted", format!("topic {topic} does not exist")))
            }
        }
    }

    /// Calls one router on one record, and adds what it returns to `outputs`. Replaces `instance`
    /// if the call has left it unusable.
    fn run_router(
        &self,
        router: &Router,
        instance: &mut Instance,
        seed: u64,
        record: RecordRef<'_>,
        outputs: &mut BatchAccumulator,
    ) -> Result<(), Error> {
        let active = &router.active;
        let name = &router.deployment;
        let now = self.now;
        let index = record.offset_delta;
        let mut record = record.to_record(self.records.bytes());
        // Only the record of a delay or a cron entry has one.
        let lineage = Lineage::take_from(&mut record);
        let message = router_message(self.topic.clone(), self.partition, record);
        // The record has no offset yet, so a counter makes its random numbers unique.
        let number = active.calls.fetch_add(1, Ordering::Relaxed);
        let seed = active.guest.seed_key.for_call(seed, number, now);

        let reject = |failure: Failure| failed(router, now, index, Some(&message), &failure);
        let writes = match route_record(active, instance, &message, now, seed) {
            Routing::Accepted(writes) => writes,
            Routing::Unrouted => {
                return Err(rejected(name, index, "unrouted", Routing::UNROUTED_DETAIL.to_owned()));
            }
            Routing::Failed(failure) => return Err(reject(failure)),
        };
        if instance.needs_replacement() {
            *instance = active.guest.logged_instance(now).map_err(reject)?;
        }

        outputs.sources.clear();
        outputs.sources.push(self.produced(index));
        for (mut write, number) in writes.into_iter().zip(0_u64..) {
            let step = [b"router", name.as_str().as_bytes(), &number.to_be_bytes()];
            write.record.headers.extend(lineage.map(|lineage| lineage.step(&step).to_header()));
            self.add(&write, name, index, outputs)?;
        }
        check_output_size(name, index, outputs)
    }
}

/// Returns the error for the producer of a record on which a router has failed. `at` is that
/// record, or `None` if no instance could be created. A stack trace goes to the module's log
/// instead of to the producer.
fn failed(
    router: &Router,
    now: Timestamp,
    index: u32,
    at: Option<&Message>,
    failure: &Failure,
) -> Error {
    let detail = router.active.guest.log.withhold_trace(now, at, &failure.detail);
    rejected(&router.deployment, index, failure.reason.as_str(), detail)
}

/// Returns the error that rejects a request because of `router` and the record with this `index` in
/// its batch.
fn rejected(router: &DeploymentName, index: u32, reason: &str, detail: String) -> Error {
    let deployment = router.clone();
    let reason = reason.to_owned();
    Error::RouterRejected { deployment, index, reason, detail }
}

/// Checks that the outputs of all routers so far are within [`CALL_OUTPUT_BYTES_MAX`]. The error
/// blames `router` and the record with this `index`.
fn check_output_size(
    router: &DeploymentName,
    index: u32,
    outputs: &BatchAccumulator,
) -> Result<(), Error> {
    if outputs.bytes() > CALL_OUTPUT_BYTES_MAX {
        let detail = format!("more than {CALL_OUTPUT_BYTES_MAX} bytes for one batch");
        return Err(rejected(router, index, "output-limit", detail));
    }
    Ok(())
}
