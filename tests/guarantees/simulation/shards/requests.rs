//! The requests that the scenarios share. Definitions go to the controller shard, and do not wait for the others.

use logmill_engine::{Engine, Produce, Subscribe};
use logmill_model::{
    ModuleDigest, Offset, Record, RecordBatch, ShardId, StartPosition, TopicPolicy,
};
use logmill_service::{Caller, Handler};
use logmill_wire::ops::TopicCreate;
use logmill_wire::{CorrectedRead, DeployRequest};

use super::model::Found;
use super::{Driver, deployment, read, read_records, topic};
use crate::broker::serve;
use crate::changes::Changes;
use crate::driver::module;
use crate::operation::{Kind, Place};
use crate::violation::{Checked, ensure};

/// A record for `tests/guests/simulated`, whose key is its ID.
pub(super) fn scripted(id: &str, verb: &str) -> Record {
    Record {
        key: Some(id.to_owned().into()),
        value: Some(format!("{id} {verb}").into()),
        ..Record::default()
    }
}

impl Driver {
    pub(super) fn controller(&self) -> Engine {
        self.engine(ShardId::CONTROLLER).unwrap()
    }

    /// A client of the shards that run now.
    pub(super) async fn caller(&self) -> Checked<Caller> {
        serve(self.runs.iter().flatten(), self.is_cluster().then_some(&*self.network)).await
    }

    /// Sends an operation through the service layer, while time passes.
    pub(super) async fn call<O: Handler>(&self, operation: O) -> Checked<O::Response> {
        Ok(self.response(Box::pin(self.caller().await?.call(operation))).await??)
    }

    /// Fails while a deployment has records without an outcome, or a shard has records to forward.
    pub(super) fn check_settled(&self, name: &str) -> Checked {
        for run in self.runs.iter().flatten() {
            let lanes = run.engine.reports().describe(&deployment(name))?.lanes;
            let is_idle = lanes.iter().all(|lane| lane.lag + lane.parked == 0);
            ensure!(is_idle, "each record has an outcome", "{name}: {lanes:?}");
        }
        self.check_forwarded()
    }

    pub(super) async fn create(&self, name: &str, partitions: u32, place: Place) -> Checked {
        self.create_with(name, partitions, place, TopicPolicy::default()).await
    }

    pub(super) async fn create_with(
        &self,
        name: &str,
        partitions: u32,
        place: Place,
        policy: TopicPolicy,
    ) -> Checked {
        let request = TopicCreate {
            placement: place.into(),
            ..TopicCreate::new(topic(name), partitions, policy)
        };
        self.controller().change(request).await?;
        Ok(())
    }

    pub(super) async fn delete_topic(&self, name: &str) -> Checked {
        Ok(self.controller().delete_topic(&topic(name)).await?)
    }

    pub(super) async fn upload(&self, kind: Kind) -> Checked<ModuleDigest> {
        self.upload_component(module::upload(kind).component).await
    }

    /// In a real cluster, the shards share their modules.
    pub(super) async fn upload_component(&self, component: bytes::Bytes) -> Checked<ModuleDigest> {
        let mut digest = None;
        for shard in self.shards() {
            let engine = self.engine(shard).unwrap();
            digest = Some(Box::pin(engine.components().upload(component.clone())).await?.digest);
        }
        Ok(digest.unwrap())
    }

    pub(super) async fn deploy(&self, request: DeployRequest) -> Checked {
        self.controller().deploy(request).await?;
        Ok(())
    }

    pub(super) async fn delete_deployment(&self, name: &str) -> Checked {
        self.controller().delete(&deployment(name)).await?;
        Ok(())
    }

    /// Lets time pass until all shards have applied all definitions.
    pub(super) async fn wait_for_replicas(&self) -> Checked {
        self.wait_for_shards(&self.shards()).await
    }

    pub(super) async fn wait_for_shards(&self, shards: &[ShardId]) -> Checked {
        let controller = self.controller();
        // Its deadline passes quickly, because time is skipped.
        let wait = async || {
            Ok(self.response(Box::pin(controller.shards().wait_for_replicas(shards))).await??)
        };
        self.eventually(wait).await
    }

    /// Produces in a shard to a partition of any. Returns whether that was acknowledged; otherwise it has no effect.
    pub(super) async fn send(
        &self,
        shard: ShardId,
        to: &str,
        partition: u32,
        records: &[Record],
    ) -> Checked<bool> {
        let Some(engine) = self.engine(shard) else { return Ok(false) };
        let name = topic(to);
        let batches = vec![Produce::new(partition, RecordBatch::from_records(records).unwrap())];
        let request = async { engine.topics().produce_across(&name, batches.into()).await?.await };
        self.attempt(Box::pin(request)).await
    }

    /// Repeats [`send`](Self::send) until it is acknowledged.
    pub(super) async fn store(
        &self,
        shard: ShardId,
        to: &str,
        partition: u32,
        records: &[Record],
    ) -> Checked {
        let send = async || {
            let is_stored = self.send(shard, to, partition, records).await?;
            ensure!(is_stored, "a current shard accepts records", "{to}/{partition} in {shard}");
            Ok(())
        };
        self.eventually(send).await
    }

    /// Reads each partition from the shard that the placement rule names.
    pub(super) async fn read_topic(&self, name: &str) -> Checked<Vec<Found>> {
        let first = &self.runs.iter().flatten().next().unwrap().engine;
        let record = first.topics().record(&topic(name))?;
        let offset = record.layout.placement.shard_offset;
        let place =
            if record.layout.placement.spread { Place::Spread(offset) } else { Place::In(offset) };
        let mut partitions = Vec::new();
        for partition in 0..record.partitions {
            let engine = self.engine(place.shard_of(partition, self.runs.len() as u16)).unwrap();
            partitions.push(read(&engine, name, partition).await?);
        }
        Ok(partitions)
    }

    /// The records of a topic, which need not exist.
    pub(super) async fn records_if_any(&self, name: &str) -> Checked<Vec<Record>> {
        let mut all = Vec::new();
        for run in self.runs.iter().flatten() {
            let Ok(found) = run.engine.topics().record(&topic(name)) else { continue };
            for partition in found.local_partitions() {
                all.extend(read_records(&run.engine, name, partition.index).await?.1);
            }
        }
        Ok(all)
    }

    /// The corrected view of a topic. The records of each partition are in their order, and have their offsets or IDs.
    pub(super) async fn read_corrected(&self, name: &str) -> Checked<Vec<(Offset, Record)>> {
        let mut all = Vec::new();
        for run in self.runs.iter().flatten() {
            let Ok(found) = run.engine.topics().record(&topic(name)) else { continue };
            for partition in found.local_partitions() {
                let reading = read_corrected_partition(&run.engine, name, partition.index);
                all.extend(self.response(Box::pin(reading)).await??);
            }
        }
        Ok(all)
    }

    /// The sorted IDs of a topic's records. An output has the ID of its input.
    pub(super) async fn read_ids(&self, name: &str) -> Checked<Vec<String>> {
        let records = self.read_topic(name).await?.into_iter().flat_map(|found| found.records);
        let mut ids: Vec<_> = records
            .map(|record| record.value.split([' ', '/']).next().unwrap().to_owned())
            .collect();
        ids.sort();
        Ok(ids)
    }

    /// Fails while a running shard has records to forward.
    pub(super) fn check_forwarded(&self) -> Checked {
        for run in self.runs.iter().flatten() {
            let queues = run.engine.shards().queues();
            ensure!(queues.is_empty(), "forwarding queues end empty", "{queues:?}");
        }
        Ok(())
    }

    /// Lets time pass until nothing is left to forward, and each of these topics has exactly these records.
    pub(super) async fn expect(&self, rule: &str, names: &[&str], ids: &[String]) -> Checked {
        let mut ids = ids.to_vec();
        ids.sort();
        let check = async || {
            self.check_forwarded()?;
            for name in names {
                let found = self.read_ids(name).await?;
                ensure!(found == ids, rule, "{name} has {found:?} instead of {ids:?}");
            }
            self.check_forwarded()
        };
        self.eventually(check).await
    }
}

async fn read_corrected_partition(
    engine: &Engine,
    name: &str,
    partition: u32,
) -> Checked<Vec<(Offset, Record)>> {
    // So few bytes that a read stops and continues everywhere.
    const CHUNK_BYTES: usize = 200;
    let corrected = Some(CorrectedRead::default());
    let request = Subscribe {
        topic: topic(name),
        partition,
        from: StartPosition::Earliest,
        filter: None,
        corrected,
    };
    let mut view = engine.topics().subscribe(request).await?;
    let mut records = Vec::new();
    loop {
        let chunk = view.next(CHUNK_BYTES).await?;
        for stored in &chunk.batches {
            for (delta, record) in stored.batch.decompressed().unwrap().to_records() {
                records.push((RecordBatch::offset_at(stored.envelope.base_offset, delta), record));
            }
        }
        if chunk.next == CorrectedRead::END {
            return Ok(records);
        }
    }
}
