//! Handles Fetch, which reads records, and ListOffsets, which finds offsets by time.
//!
//! To *translate* a stored batch means to convert it to Kafka's format. An *empty batch* only fills
//! offsets, because its records were aborted or removed. A *route-only* topic passes its records on
//! to other topics and stores none.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use logmill_model::{
    Envelope, KafkaCodec, Offset, RecordBatch, StartPosition, Timestamp, TransactionRole,
};
use logmill_service::{Caller, Isolation, PartitionChunk, TimeLookup, TimeTarget, TopicReader};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::translation::{INLINE_BYTES_MAX, Translator};
use super::{NO_EPOCH, index, signed};
use crate::backlog::Key;
use crate::error::{self, NONE, OFFSET_OUT_OF_RANGE, UNSUPPORTED_FOR_MESSAGE_FORMAT};
use crate::messages::{
    FetchPartition, FetchRequest, FetchResponse, FetchedPartition, FetchedTopic,
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
    ListedPartition, ListedTopic,
};
use crate::records::{self, Encoding};
use crate::session::Session;

/// The maximum size of a response, unless a single batch is larger.
pub(crate) const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum size of a response's records before compression, which bounds the work for it.
const TRANSLATED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The first version of Fetch whose clients can read Zstandard.
const ZSTD_VERSION: i16 = 10;
/// The version of Fetch that identifies the kafka-go client, which delivers control records to the
/// application.
const KAFKA_GO_VERSION: i16 = 10;
/// The size in bytes of each further read with which a fetch skips consecutive empty batches. Each
/// such read counts toward [`TRANSLATED_BYTES_MAX`].
const SKIP_BYTES: usize = 1024 * 1024;
/// The maximum time that a ListOffsets request scans for timestamps. The client's retry continues
/// the scan.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(10);
/// The maximum time to wait for new records.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The maximum number of route-only topics for which a warning is logged on one connection.
const ROUTE_ONLY_WARNINGS_MAX: usize = 16;

/// The pause between the reads of a fetch that waits for `min_bytes` to accumulate.
const GATHER_WAIT: Duration = Duration::from_millis(20);

/// The special time with which ListOffsets asks for the end of a partition.
const LATEST: i64 = -1;
/// The special time with which ListOffsets asks for the start of a partition.
const EARLIEST: i64 = -2;
/// The special time with which ListOffsets asks for the record with the highest timestamp.
const MAX_TIMESTAMP: i64 = -3;

static TRANSLATOR: Translator = Translator::new();

/// How the batches of a topic are written for a client.
#[derive(Clone, Copy)]
struct Format {
    /// The topic's compression codec. `None` keeps the codec that each batch was produced with.
    codec: Option<KafkaCodec>,
    uses_append_time: bool,
    is_route_only: bool,
    /// The version of the Fetch request.
    version: i16,
    isolation: Isolation,
}

impl Format {
    fn encoding(self, batch: &RecordBatch) -> Encoding {
        let codec = match self.codec.unwrap_or_else(|| batch.codec()) {
            KafkaCodec::Zstd if self.version < ZSTD_VERSION => KafkaCodec::Gzip,
            codec => codec,
        };
        Encoding { codec, uses_append_time: self.uses_append_time, allows_empty: false }
    }

    /// The offset up to which the client may read: the partition's stable end if it reads only
    /// committed records, and otherwise the partition's end.
    fn end(self, chunk: &PartitionChunk) -> Offset {
        if self.isolation == Isolation::Committed { chunk.stable_end } else { chunk.end }
    }

    /// Estimates the work of translating `batch`, as the size in bytes of an uncompressed batch
    /// that takes as long.
    fn cost(self, batch: &RecordBatch) -> usize {
        let bytes = batch.records_bytes();
        match (batch.codec(), self.encoding(batch).codec) {
            (KafkaCodec::Uncompressed, KafkaCodec::Uncompressed) => bytes + 64,
            (_, KafkaCodec::Gzip) => bytes + INLINE_BYTES_MAX,
            _ => 8 * (bytes + 1024),
        }
    }
}

/// A topic that is open for a fetch, or the Kafka error code with which opening it failed.
type Source = Result<(TopicReader, Format), i16>;

/// A partition that a Fetch request asks for.
struct Wanted<'a> {
    /// The position of the partition in the request, counted across all topics.
    position: usize,
    key: Key,
    source: &'a Source,
    partition: &'a FetchPartition,
}

impl Wanted<'_> {
    /// Whether the partition has records at or after the requested offset.
    fn has_records(&self) -> bool {
        let Ok((reader, format)) = self.source else { return false };
        let end = reader.end(index(self.partition.partition), format.isolation);
        end.is_ok_and(|end| signed(end.0) > self.partition.offset)
    }
}

/// The running totals of a fetch response: what it holds, and what it has room for.
#[derive(Clone, Copy, Default)]
struct Tally {
    /// Whether the throughput quota of the client's token allows reading. If not, the response gets
    /// no records.
    is_ready: bool,
    /// How many more encoded bytes the response has room for.
    left: usize,
    /// The encoded size of the batches in the response, in bytes.
    sent: usize,
    /// The uncompressed size of the records that were translated for the response, in bytes.
    translated: usize,
    /// The bytes that count toward the request's `min_bytes`. As in Kafka, a partition with more
    /// records than fit counts as if it had filled its size limit.
    available: usize,
    records: usize,
}

/// The response for a partition, and whether records remain after those in it.
type Served = (FetchedPartition, bool);

/// Reads the requested partitions, again and again until the response has `min_bytes` or the wait
/// is over.
pub(crate) async fn fetch(
    session: &mut Session,
    version: i16,
    request: FetchRequest,
) -> FetchResponse {
    let bytes_max = size(request.max_bytes).min(RESPONSE_BYTES_MAX);
    let bytes_min = size(request.min_bytes).min(bytes_max);
    let caller = session.caller();
    let sources: Vec<Source> = request
        .topics
        .iter()
        .map(|topic| source(&caller, &topic.name, version, isolation(request.isolation)))
        .collect();

    let mut wanted = Vec::new();
    for (topic, source) in request.topics.iter().zip(&sources) {
        if source.as_ref().is_ok_and(|(_, format)| format.is_route_only) {
            warn_route_only(session, &topic.name);
        }
        for partition in &topic.partitions {
            let key = session.backlog.key(&topic.name, partition.partition);
            wanted.push(Wanted { position: wanted.len(), key, source, partition });
        }
    }
    wanted.sort_by_cached_key(|one| session.backlog.served_at(one.key));
    let bytes_wanted: usize = wanted.iter().map(|one| size(one.partition.max_bytes)).sum();

    let now = Instant::now();
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0)).min(WAIT_MAX);
    let shorter = session.backlog.wait_max(wanted.iter().map(|one| one.key), now);
    let until = match shorter {
        Some(shorter) if bytes_min <= 1 => now + shorter.min(wait),
        _ => now + wait,
    };

    // A throttled fetch returns no records, so that the client does not time out.
    let quota = caller.identity().meter().ready_to_read();
    let is_ready = timeout_at(now + wait.max(GATHER_WAIT), quota).await.is_ok();
    let bytes_max = if is_ready { bytes_max } else { 0 };

    let (served, tally) = loop {
        // Subscribe before reading, so that no record is missed.
        let mut ends = watch_ends(&wanted);
        if wanted.iter().any(Wanted::has_records) {
            session.reserve_for_read(bytes_max.min(bytes_wanted)).await;
        }
        let mut tally = Tally { is_ready, left: bytes_max, ..Tally::default() };
        let mut served = Vec::new();
        for one in &wanted {
            let result = read(session, one.source, one.partition, &mut tally).await;
            served
                .push(result.unwrap_or_else(|code| (partition_error(one.partition, code), false)));
        }

        match tally.sent {
            0 => session.release_response().await,
            sent => session.reserve(sent).await,
        }

        let is_failed = served.iter().any(|(response, _)| response.error != NONE);
        let is_done = tally.available >= bytes_min || is_failed || !is_ready || ends.is_empty();
        if is_done
            || Instant::now() >= until
            || timeout_at(until, any_changed(&mut ends)).await.is_err()
        {
            break (served, tally);
        }
        if bytes_min > 1 {
            // More records may follow, and reading them one at a time is slow.
            sleep_until(until.min(Instant::now() + GATHER_WAIT)).await;
        }
    };

    caller.identity().meter().record_sent(tally.records, tally.sent);

    let mut responses = Vec::new();
    let now = Instant::now();
    for (one, (response, has_more)) in wanted.iter().zip(served) {
        if response.records.as_ref().is_some_and(|records| !records.is_empty()) {
            session.backlog.record(one.key, has_more, now);
        }
        responses.push((one.position, response));
    }

    // The response lists the partitions in the order of the request.
    responses.sort_unstable_by_key(|(position, _)| *position);
    let mut responses = responses.into_iter().map(|(_, response)| response);
    let topics = request.topics.iter().map(|topic| FetchedTopic {
        name: topic.name.clone(),
        partitions: responses.by_ref().take(topic.partitions.len()).collect(),
    });
    FetchResponse { topics: topics.collect(), ..FetchResponse::default() }
}

/// Logs a warning for a connection's first fetch of a route-only topic. The fetch does not fail,
/// since an error would also stop the consumers that match the topic by a pattern: Java's client
/// throws for every fetch error that it does not silently retry.
fn warn_route_only(session: &mut Session, topic: &str) {
    let logged = &mut session.route_only_topics;
    if logged.len() < ROUTE_ONLY_WARNINGS_MAX && logged.insert(topic.to_owned()) {
        tracing::warn!(
            %topic,
            client = ?session.client,
            "a Kafka consumer reads a route-only topic, which stores no records; consume a topic that its bindings or routers write to"
        );
    }
}

/// Converts a byte limit of a request to `usize`. A negative limit becomes zero.
fn size(bytes: i32) -> usize {
    usize::try_from(bytes).unwrap_or(0)
}

fn isolation(level: i8) -> Isolation {
    if level == 0 { Isolation::Uncommitted } else { Isolation::Committed }
}

fn source(caller: &Caller, name: &str, version: i16, isolation: Isolation) -> Source {
    let reader = reader(caller, name)?;
    let topic = reader.fetch_format().map_err(error::read_code)?;
    let format = Format {
        codec: topic.compression,
        uses_append_time: topic.uses_append_time,
        is_route_only: topic.is_route_only,
        version,
        isolation,
    };
    Ok((reader, format))
}

fn reader(caller: &Caller, name: &str) -> Result<TopicReader, i16> {
    caller.reader(&name.parse().map_err(|_| error::INVALID_TOPIC)?).map_err(error::read_code)
}

/// Watches each partition for appends.
fn watch_ends(wanted: &[Wanted<'_>]) -> Vec<watch::Receiver<Offset>> {
    let ends = wanted.iter().filter_map(|Wanted { source, partition, .. }| {
        let (reader, _) = source.as_ref().ok()?;
        reader.watch_end(index(partition.partition)).ok()
    });
    ends.collect()
}

/// Waits until any of the watched partitions has new records, or was deleted.
async fn any_changed(ends: &mut [watch::Receiver<Offset>]) {
    type Change<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;
    let changed =
        |end| -> Change<'_> { Box::pin(async move { drop(watch::Receiver::changed(end).await) }) };
    let mut changes: Vec<Change<'_>> = ends.iter_mut().map(changed).collect();
    poll_fn(|context| {
        let mut polled = changes.iter_mut().map(|change| change.as_mut().poll(context));
        if polled.any(|poll| poll.is_ready()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Reads as much of a partition as the response has room for.
async fn read(
    session: &mut Session,
    source: &Source,
    partition: &FetchPartition,
    tally: &mut Tally,
) -> Result<Served, i16> {
    let (reader, format) = source.as_ref().map_err(|code| *code)?;
    let format = *format;
    let mut before = *tally;
    let offset = Offset(u64::try_from(partition.offset).map_err(|_| OFFSET_OUT_OF_RANGE)?);
    let limit = size(partition.max_bytes).min(before.left);
    // The first batch is sent regardless of size, so that consumers always make progress.
    let bytes_max = if before.is_ready && before.sent == 0 { limit.max(1) } else { limit };

    let number = index(partition.partition);
    let chunk = reader.read_isolated(number, offset, bytes_max, format.isolation).await;
    let mut chunk = chunk.map_err(error::read_code)?;

    // Skip a run of empty batches, so that the consumer needs no round trips for them.
    while before.translated < TRANSLATED_BYTES_MAX
        && let Some(next) = after_empty_batches(&chunk, format)
    {
        before.translated += SKIP_BYTES;
        let following = reader.read_isolated(number, next, SKIP_BYTES, format.isolation).await;
        let following = following.map_err(error::read_code)?;
        if following.batches.is_empty() {
            break;
        }
        chunk = following;
    }

    if let Some(large) = chunk.batches.iter().find(|stored| stored.batch.is_large()) {
        session.reserve(before.sent + before.left + large.batch.records_bytes()).await;
    }
    let PartitionChunk { start, end, stable_end, .. } = chunk;
    let cost: usize = chunk.batches.iter().map(|stored| format.cost(&stored.batch)).sum();
    let is_inline = cost <= INLINE_BYTES_MAX;
    let translated = TRANSLATOR.run(is_inline, move || translate(&chunk, format, limit, before));
    let (bytes, has_more, after) = translated.await.map_err(error::read_code)??;
    *tally = after;

    let response = FetchedPartition {
        partition: partition.partition,
        error: NONE,
        end: signed(end.0),
        stable_end: signed(stable_end.0),
        start: signed(start.0),
        // The broker has already removed their records.
        aborted: (format.isolation == Isolation::Committed).then(Vec::new),
        preferred_replica: -1,
        records: Some(bytes),
    };
    Ok((response, has_more))
}

/// Whether a batch only fills offsets, because its records were aborted or removed.
fn is_empty(envelope: &Envelope, batch: &RecordBatch) -> bool {
    batch.record_count() == 0 && !envelope.transaction.is_some_and(TransactionRole::is_marker)
}

/// Returns the offset at which to continue reading, if `chunk` has only empty batches and more
/// batches follow it.
fn after_empty_batches(chunk: &PartitionChunk, format: Format) -> Option<Offset> {
    let next = chunk.batches.last()?.envelope.end_offset();
    let are_empty = chunk.batches.iter().all(|stored| is_empty(&stored.envelope, &stored.batch));
    (are_empty && next < format.end(chunk)).then_some(next)
}

/// Translates the batches of `chunk` that fit into `limit` bytes. Returns their encoding, whether
/// records remain after them, and the updated tally.
///
/// Empty batches are omitted. If the chunk has no others, the last one is written, so that the
/// consumer advances.
fn translate(
    chunk: &PartitionChunk,
    format: Format,
    limit: usize,
    mut tally: Tally,
) -> Result<(Bytes, bool, Tally), i16> {
    let mut bytes = BytesMut::new();
    let mut has_more = false;
    let mut is_full = false;
    let end = format.end(chunk);
    for (position, stored) in chunk.batches.iter().enumerate() {
        let is_needed = bytes.is_empty() && position + 1 == chunk.batches.len();
        if !is_needed && is_empty(&stored.envelope, &stored.batch) {
            continue;
        }
        let plain = match stored.batch.decompressed() {
            Ok(plain) => plain,
            // Serve the batches before the corrupt one.
            Err(_) if !bytes.is_empty() => break,
            Err(_) => return Err(error::CORRUPT_MESSAGE),
        };

        let length = bytes.len();
        // A client that stays before the partition's last batch misses no record.
        let allows_empty = format.version == KAFKA_GO_VERSION
            && format.isolation == Isolation::Uncommitted
            && stored.envelope.end_offset() >= end;
        let encoding = Encoding { allows_empty, ..format.encoding(&stored.batch) };
        records::write_batch(&mut bytes, &stored.envelope, &plain, encoding);
        tally.translated += plain.bytes().len();
        is_full = bytes.len() >= tally.left || tally.translated >= TRANSLATED_BYTES_MAX;

        if bytes.len() > limit && tally.sent + length > 0 {
            bytes.truncate(length);
            has_more = true;
            break;
        }
        tally.records += plain.record_count() as usize;
        has_more = stored.envelope.end_offset() < end;
        if is_full {
            break;
        }
    }

    tally.sent += bytes.len();
    tally.available += match (is_full, has_more) {
        (true, _) => RESPONSE_BYTES_MAX,
        (false, true) => limit.max(bytes.len()),
        (false, false) => bytes.len(),
    };
    // The remaining partitions of a full response are not read.
    tally.left = if is_full { 0 } else { tally.left - bytes.len() };

    // The buffer has also held uncompressed records, but only its length is charged as memory.
    let is_sparse = bytes.capacity() > 2 * bytes.len();
    let bytes = if is_sparse { Bytes::copy_from_slice(&bytes) } else { bytes.freeze() };
    Ok((bytes, has_more, tally))
}

fn partition_error(partition: &FetchPartition, error: i16) -> FetchedPartition {
    FetchedPartition {
        partition: partition.partition,
        error,
        end: -1,
        stable_end: -1,
        start: -1,
        preferred_replica: -1,
        records: Some(Bytes::new()),
        ..FetchedPartition::default()
    }
}

pub(crate) async fn list_offsets(
    session: &mut Session,
    _: i16,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let until = Instant::now() + LOOKUP_TIME_MAX;
    let mut topics = Vec::new();
    for ListOffsetsTopic { name, partitions } in request.topics {
        let found = reader(&session.caller(), &name);
        let mut listed = Vec::new();
        for ListOffsetsPartition { partition, time, .. } in partitions {
            let offset = match &found {
                Ok(reader) => {
                    find_offset(reader, partition, time, isolation(request.isolation), until).await
                }
                Err(error) => Err(*error),
            };
            let (error, offset, time) = match offset {
                Ok((offset, time)) => (NONE, offset, time),
                Err(error) => (error, -1, -1),
            };
            listed.push(ListedPartition { partition, error, time, offset, leader_epoch: NO_EPOCH });
        }
        topics.push(ListedTopic { name, partitions: listed });
    }
    ListOffsetsResponse { throttle_ms: 0, topics }
}

/// Returns the offset for `time`, which is a timestamp or a special value such as [`LATEST`], and
/// the timestamp of the record at that offset. Either is −1 if it does not exist.
async fn find_offset(
    reader: &TopicReader,
    partition: i32,
    time: i64,
    isolation: Isolation,
    until: Instant,
) -> Result<(i64, i64), i16> {
    let partition = index(partition);
    let target = match time {
        LATEST | EARLIEST => {
            let offset = match time {
                LATEST => reader.confirmed_end(partition, isolation).await,
                _ => reader.offset(partition, StartPosition::Earliest).await,
            };
            let offset = offset.map_err(error::read_code)?;
            return Ok((signed(offset.0), -1));
        }
        MAX_TIMESTAMP => TimeTarget::Highest,
        time => TimeTarget::AtLeast(Timestamp(
            u64::try_from(time).map_err(|_| UNSUPPORTED_FOR_MESSAGE_FORMAT)?,
        )),
    };

    let uses_append_time = reader.fetch_format().map_err(error::read_code)?.uses_append_time;
    let lookup = TimeLookup { partition, target, uses_append_time, until };
    let found = reader.find_time(lookup).await.map_err(error::read_code)?;
    Ok(found.map_or((-1, -1), |(offset, time)| (signed(offset.0), signed(time.0))))
}

#[cfg(test)]
mod tests;
