//! A minimal Kafka client for requests that real clients do not send on demand. It uses the
//! non-flexible message versions of <https://kafka.apache.org/protocol>.

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::{Connector, within};

/// API keys.
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "the protocol's names")]
pub enum Api {
    Produce = 0,
    Fetch = 1,
    ListOffsets = 2,
    Metadata = 3,
    OffsetCommit = 8,
    OffsetFetch = 9,
    FindCoordinator = 10,
    JoinGroup = 11,
    Heartbeat = 12,
    LeaveGroup = 13,
    SyncGroup = 14,
    DescribeGroups = 15,
    ListGroups = 16,
    SaslHandshake = 17,
    ApiVersions = 18,
    CreateTopics = 19,
    DeleteTopics = 20,
    DeleteRecords = 21,
    InitProducerId = 22,
    AddPartitionsToTxn = 24,
    AddOffsetsToTxn = 25,
    EndTxn = 26,
    TxnOffsetCommit = 28,
    DescribeAcls = 29,
    CreateAcls = 30,
    DeleteAcls = 31,
    DescribeConfigs = 32,
    AlterConfigs = 33,
    DescribeLogDirs = 35,
    SaslAuthenticate = 36,
    CreatePartitions = 37,
    DeleteGroups = 42,
    IncrementalAlterConfigs = 44,
    OffsetDelete = 47,
    DescribeCluster = 60,
    DescribeProducers = 61,
    DescribeTransactions = 65,
    ListTransactions = 66,
    ConsumerGroupHeartbeat = 68,
    ConsumerGroupDescribe = 69,
}

/// Encoded fields, with a method to append each protocol type. An array is its `i32` length
/// followed by its elements.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Fields(pub Vec<u8>);

#[expect(missing_docs, reason = "the protocol's types")]
impl Fields {
    pub fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }

    pub fn i16(self, number: i16) -> Self {
        self.raw(&number.to_be_bytes())
    }

    pub fn i32(self, number: i32) -> Self {
        self.raw(&number.to_be_bytes())
    }

    pub fn i64(self, number: i64) -> Self {
        self.raw(&number.to_be_bytes())
    }

    pub fn string(self, text: &str) -> Self {
        self.i16(text.len().try_into().unwrap()).raw(text.as_bytes())
    }

    pub fn bytes(self, bytes: &[u8]) -> Self {
        self.i32(bytes.len().try_into().unwrap()).raw(bytes)
    }

    /// An array of `count` equal elements.
    pub fn repeated(self, count: usize, element: &Self) -> Self {
        self.i32(count.try_into().unwrap()).raw(&element.0.repeat(count))
    }

    /// The start of an array with one topic and its partition 0.
    pub fn partition(self, topic: &str) -> Self {
        self.i32(1).string(topic).i32(1).i32(0)
    }

    fn varint(mut self, number: usize) -> Self {
        let mut zigzag = number << 1;
        while zigzag >= 0x80 {
            self.0.push(zigzag.to_le_bytes()[0] | 0x80);
            zigzag >>= 7;
        }
        self.raw(&zigzag.to_le_bytes()[..1])
    }

    fn nullable(self, text: Option<&str>) -> Self {
        match text {
            Some(text) => self.varint(text.len()).raw(text.as_bytes()),
            None => self.raw(&[1]),
        }
    }
}

/// Starts a message.
pub fn fields() -> Fields {
    Fields::default()
}

/// A request with its header and length.
#[must_use]
pub fn frame(api: Api, version: i16, body: &Fields) -> Vec<u8> {
    let request = fields().i16(api as i16).i16(version).i32(0).string("test").raw(&body.0);
    fields().bytes(&request.0).0
}

/// A record without a key, as it appears at the end of a batch.
pub fn record(value: &str, headers: &[(&str, Option<&str>)]) -> Fields {
    keyed_record(None, value, headers)
}

/// Like [`record`], with an optional key.
pub fn keyed_record(key: Option<&str>, value: &str, headers: &[(&str, Option<&str>)]) -> Fields {
    let mut record =
        fields().raw(&[0; 3]).nullable(key).nullable(Some(value)).varint(headers.len());
    for (name, value) in headers {
        record = record.nullable(Some(name)).nullable(*value);
    }
    fields().varint(record.0.len()).raw(&record.0)
}

/// A Produce v3 request with one record for partition 0. Without idempotence, `producer` and
/// `sequence` are −1.
pub fn produce(topic: &str, producer: i64, sequence: i32, record: &Fields) -> Fields {
    let checked =
        fields().i16(0).i32(0).i64(1).i64(1).i64(producer).i16(0).i32(sequence).repeated(1, record);
    let crc = crc32c::crc32c(&checked.0).cast_signed();
    let batch = fields().i64(0).bytes(&fields().i32(0).raw(&[2]).i32(crc).raw(&checked.0).0);
    fields().i16(-1).i16(-1).i32(30_000).partition(topic).bytes(&batch.0)
}

/// A Fetch v4 request for up to 4 MiB from the start of partition 0.
pub fn fetch(topic: &str) -> Fields {
    fields().i32(-1).i32(0).i32(1).i32(4 << 20).raw(&[0]).partition(topic).i64(0).i32(4 << 20)
}

/// Skips what [`Fields::partition`] writes.
#[must_use]
pub fn after_partition(mut response: Bytes) -> Bytes {
    response.advance(4);
    string(&mut response);
    response.slice(8..)
}

/// Reads a string.
pub fn string(response: &mut Bytes) -> String {
    let length = response.get_u16();
    String::from_utf8(response.split_to(length.into()).into()).unwrap()
}

/// A connection to the Kafka listener.
#[derive(Debug)]
pub struct Connection(pub TcpStream);

impl Connection {
    /// Connects without authentication.
    pub async fn open(broker: &Connector) -> Self {
        Self(TcpStream::connect(broker.connection().kafka.as_ref().unwrap()).await.unwrap())
    }

    /// Connects with the connector's token, whose name is `user`.
    pub async fn authenticated(broker: &Connector, user: &str) -> Self {
        let mut connection = Self::open(broker).await;
        connection.call(Api::SaslHandshake, 1, &fields().string("PLAIN")).await;
        let credentials = fields().bytes(format!("\0{user}\0{}", broker.token()).as_bytes());
        assert_eq!(connection.call(Api::SaslAuthenticate, 0, &credentials).await.get_i16(), 0);
        connection
    }

    /// The body of the next response; None if the broker has closed the connection.
    pub async fn receive(&mut self) -> Option<Bytes> {
        let read = async {
            let mut response = vec![0; self.0.read_u32().await.ok()? as usize];
            self.0.read_exact(&mut response).await.ok()?;
            Some(Bytes::from(response).slice(4..))
        };
        within("a Kafka response or the end of the connection", read).await
    }

    /// Sends a request and returns its response; None if the broker closes the connection.
    pub async fn try_call(&mut self, api: Api, version: i16, body: &Fields) -> Option<Bytes> {
        self.0.write_all(&frame(api, version, body)).await.ok()?;
        self.receive().await
    }

    /// Sends a request and returns its response.
    pub async fn call(&mut self, api: Api, version: i16, body: &Fields) -> Bytes {
        self.try_call(api, version, body).await.expect("the connection stays open")
    }

    /// Produces a record to partition 0, and returns the error code.
    pub async fn produce(&mut self, topic: &str, record: &Fields) -> i16 {
        after_partition(self.call(Api::Produce, 3, &produce(topic, -1, -1, record)).await).get_i16()
    }

    /// The first record batches of partition 0.
    pub async fn fetch(&mut self, topic: &str) -> Bytes {
        let mut partition =
            after_partition(self.call(Api::Fetch, 4, &fetch(topic)).await.slice(4..));
        assert_eq!(partition.get_i16(), 0);
        partition.slice(24..)
    }

    /// Joins a consumer group, and returns the generation and member id.
    ///
    /// # Errors
    /// The error code.
    pub async fn join(
        &mut self,
        group: &str,
        topic: &str,
        user_data: &[u8],
    ) -> Result<(i32, String), i16> {
        let subscription = fields().i16(0).i32(1).string(topic).bytes(user_data);
        let request = fields().string(group).i32(30_000).string("").string("consumer");
        let request = request.i32(1).string("range").bytes(&subscription.0);
        let mut response = self.call(Api::JoinGroup, 0, &request).await;
        let error = response.get_i16();
        let generation = response.get_i32();
        let [_protocol, _leader, member] = std::array::from_fn(|_| string(&mut response));
        if error == 0 { Ok((generation, member)) } else { Err(error) }
    }
}
