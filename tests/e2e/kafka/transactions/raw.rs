//! A transactional producer and a consumer that send single requests. Methods return Kafka's error codes.

use std::collections::BTreeMap;

use bytes::{Buf as _, Bytes};
use logmill_tests::kafka::{
    Api, Connection, Fields, after_partition, fields, keyed_record, record,
};
use logmill_tests::{Connector, until};

pub(super) const UNCOMMITTED: u8 = 0;
pub(super) const COMMITTED: u8 = 1;
/// No test takes this long.
const TIMEOUT_MS: i32 = 600_000;
/// The errors that clients retry: an unknown topic, an unavailable leader or coordinator, and
/// `CONCURRENT_TRANSACTIONS`.
const RETRIABLE: [i16; 6] = [3, 6, 14, 15, 16, 51];

/// A string in a flexible version.
fn compact(start: Fields, text: &str) -> Fields {
    start.raw(&[u8::try_from(text.len() + 1).unwrap()]).raw(text.as_bytes())
}

pub(super) struct Producer {
    pub(super) kafka: Connection,
    pub(super) name: &'static str,
    pub(super) id: i64,
    pub(super) epoch: i16,
    sequences: BTreeMap<String, i32>,
}

impl Producer {
    /// A producer that is not registered yet.
    pub(super) fn new(kafka: Connection, name: &'static str) -> Self {
        Self { kafka, name, id: -1, epoch: -1, sequences: BTreeMap::new() }
    }

    pub(super) async fn start(broker: &Connector, name: &'static str) -> Self {
        let mut producer = Self::new(Connection::authenticated(broker, "").await, name);
        assert_eq!(producer.register(TIMEOUT_MS).await, 0);
        producer
    }

    pub(super) async fn register(&mut self, timeout_ms: i32) -> i16 {
        let request = fields().string(self.name).i32(timeout_ms);
        let mut response = until("the coordinator is ready", async || {
            let response = self.kafka.call(Api::InitProducerId, 1, &request).await.slice(4..);
            (!RETRIABLE.contains(&response.clone().get_i16())).then_some(response)
        })
        .await;
        let error = response.get_i16();
        (self.id, self.epoch) = (response.get_i64(), response.get_i16());
        self.sequences.clear();
        error
    }

    /// Requests the next epoch for its own identity (KIP-360).
    pub(super) async fn bump_epoch(&mut self) {
        let request = compact(fields().raw(&[0]), self.name).i32(TIMEOUT_MS);
        let request = request.i64(self.id).i16(self.epoch).raw(&[0]);
        let mut response = self.kafka.call(Api::InitProducerId, 4, &request).await.slice(5..);
        self.epoch += 1;
        let granted = (response.get_i16(), response.get_i64(), response.get_i16());
        assert_eq!(granted, (0, self.id, self.epoch));
        self.sequences.clear();
    }

    /// Skips a sequence, as librdkafka does after a rejected batch.
    pub(super) fn skip_sequence(&mut self, topic: &str) {
        *self.sequences.entry(topic.to_owned()).or_default() += 1;
    }

    fn identity(&self) -> Fields {
        fields().string(self.name).i64(self.id).i16(self.epoch)
    }

    /// Adds partition 0 of a topic, without retries.
    pub(super) async fn try_add(&mut self, topic: &str) -> i16 {
        let request = self.identity().partition(topic);
        let response = self.kafka.call(Api::AddPartitionsToTxn, 2, &request).await;
        after_partition(response.slice(4..)).get_i16()
    }

    pub(super) async fn add(&mut self, topic: &str) -> i16 {
        until("the partition can be added", async || {
            Some(self.try_add(topic).await).filter(|error| !RETRIABLE.contains(error))
        })
        .await
    }

    /// Produces to partition 0. Also returns the response as text, which has the error message.
    pub(super) async fn produce(&mut self, topic: &str, value: &str) -> (i16, String) {
        self.produce_record(topic, &record(value, &[])).await
    }

    async fn produce_record(&mut self, topic: &str, record: &Fields) -> (i16, String) {
        const TRANSACTIONAL: i16 = 0x10;
        let sequence = self.sequences.entry(topic.to_owned()).or_default();
        let checked = fields().i16(TRANSACTIONAL).i32(0).i64(1).i64(1).i64(self.id).i16(self.epoch);
        let checked = checked.i32(*sequence).repeated(1, record);
        let crc = crc32c::crc32c(&checked.0).cast_signed();
        let batch = fields().i64(0).bytes(&fields().i32(0).raw(&[2]).i32(crc).raw(&checked.0).0);
        let request = fields().string(self.name).i16(-1).i32(30_000);
        let request = request.partition(topic).bytes(&batch.0);
        let mut response = after_partition(self.kafka.call(Api::Produce, 8, &request).await);
        let error = response.get_i16();
        *sequence += i32::from(error == 0);
        (error, String::from_utf8_lossy(&response).into_owned())
    }

    /// Adds a partition and produces to it, which must succeed.
    pub(super) async fn write(&mut self, topic: &str, value: &str) {
        assert_eq!(self.add(topic).await, 0);
        let (error, text) = self.produce(topic, value).await;
        assert_eq!(error, 0, "{text}");
    }

    /// Like [`write`](Self::write), with a key.
    pub(super) async fn write_keyed(&mut self, topic: &str, key: &str, value: &str) {
        assert_eq!(self.add(topic).await, 0);
        let record = keyed_record(Some(key), value, &[]);
        let (error, text) = self.produce_record(topic, &record).await;
        assert_eq!(error, 0, "{text}");
    }

    /// Adds the group `g`.
    pub(super) async fn add_group(&mut self) -> i16 {
        let request = self.identity().string("g");
        self.kafka.call(Api::AddOffsetsToTxn, 2, &request).await.slice(4..).get_i16()
    }

    /// Adds an offset of the group `g` for partition 0 of `t`.
    pub(super) async fn add_offset(&mut self, generation: i32, member: &str, offset: i64) -> i16 {
        let request = compact(compact(fields().raw(&[0]), self.name), "g");
        let request = compact(request.i64(self.id).i16(self.epoch).i32(generation), member);
        let request = request.raw(b"\0\x02\x02t\x02").i32(0).i64(offset).i32(-1).raw(&[0; 4]);
        self.kafka.call(Api::TxnOffsetCommit, 3, &request).await.slice(13..).get_i16()
    }

    pub(super) async fn commit(&mut self) -> i16 {
        self.end(true).await
    }

    pub(super) async fn abort(&mut self) -> i16 {
        self.end(false).await
    }

    async fn end(&mut self, commits: bool) -> i16 {
        let request = self.identity().raw(&[u8::from(commits)]);
        self.kafka.call(Api::EndTxn, 2, &request).await.slice(4..).get_i16()
    }
}

/// The offset of the group `g` for partition 0 of `t`.
pub(super) async fn group_offset(kafka: &mut Connection, is_stable: bool) -> Result<i64, i16> {
    let request = fields().raw(b"\0\x02g\x02\x02t\x02").i32(0).raw(&[0, u8::from(is_stable), 0]);
    let mut response = kafka.call(Api::OffsetFetch, 7, &request).await.slice(13..);
    let offset = response.get_i64();
    response.advance(4);
    let metadata = response.get_u8().saturating_sub(1);
    response.advance(metadata.into());
    match response.get_i16() {
        0 => Ok(offset),
        error => Err(error),
    }
}

/// The latest offset of partition 0 according to ListOffsets.
pub(super) async fn latest(kafka: &mut Connection, topic: &str, isolation: u8) -> i64 {
    let request = fields().i32(-1).raw(&[isolation]).partition(topic).i64(-1);
    until("the partition has a leader", async || {
        let response = kafka.call(Api::ListOffsets, 2, &request).await;
        let mut partition = after_partition(response.slice(4..));
        (partition.get_i16() == 0).then(|| partition.slice(8..).get_i64())
    })
    .await
}

/// The batches of partition 0, each of which must have one short record without a key. A control batch is
/// `COMMIT` or `ABORT`, or has no record.
pub(super) async fn batches(kafka: &mut Connection, topic: &str, isolation: u8) -> Vec<Batch> {
    let ends = (latest(kafka, topic, UNCOMMITTED).await, latest(kafka, topic, COMMITTED).await);
    let mut batches: Vec<Batch> = Vec::new();
    loop {
        let offset = batches.last().map_or(0, |batch| batch.offset + 1);
        let request = fields().i32(-1).i32(0).i32(1).i32(1 << 20).raw(&[isolation]);
        let request = request.partition(topic).i64(offset).i32(1 << 20);
        let mut response = after_partition(kafka.call(Api::Fetch, 4, &request).await.slice(4..));
        assert_eq!((response.get_i16(), (response.get_i64(), response.get_i64())), (0, ends));
        assert!(response.get_i32() <= 0, "the broker removes aborted records itself");
        if response.get_i32() == 0 {
            return batches;
        }
        while response.has_remaining() {
            let length = 12 + response.slice(8..).get_u32() as usize;
            let batch = Batch::parse(&response.split_to(length));
            assert!(batch.offset >= offset, "{batch:?}");
            batches.push(batch);
        }
    }
}

/// The values that a consumer with this isolation level gets.
pub(super) async fn fetched(kafka: &mut Connection, topic: &str, isolation: u8) -> Vec<String> {
    let batches = batches(kafka, topic, isolation).await.into_iter();
    batches.filter(|batch| !batch.is_control).map(|batch| batch.text).collect()
}

#[derive(Debug)]
pub(super) struct Batch {
    /// Its last offset.
    offset: i64,
    is_control: bool,
    /// The producer ID and epoch, if it is transactional.
    pub(super) producer: Option<(i64, i16)>,
    pub(super) text: String,
}

impl Batch {
    fn parse(bytes: &Bytes) -> Self {
        assert_eq!(bytes.slice(17..).get_u32(), crc32c::crc32c(&bytes[21..]));
        let attributes = bytes.slice(21..).get_i16();
        let is_control = attributes & 0x20 != 0;
        // From the length of the key on.
        let text = match (is_control, bytes.get(65..).unwrap_or_default()) {
            (true, []) => String::new(),
            (true, [8, 0, 0, 0, 0, ..]) => "ABORT".to_owned(),
            (true, [8, 0, 0, 0, 1, ..]) => "COMMIT".to_owned(),
            (false, [1, _, value @ .., 0]) => String::from_utf8(value.to_vec()).unwrap(),
            _ => panic!("unexpected batch {bytes:?}"),
        };
        let producer = (bytes.slice(43..).get_i64(), bytes.slice(51..).get_i16());
        let producer = (attributes & 0x10 != 0).then_some(producer);
        let offset = bytes.slice(..8).get_i64() + i64::from(bytes.slice(23..).get_i32());
        Self { offset, is_control, producer, text }
    }
}
