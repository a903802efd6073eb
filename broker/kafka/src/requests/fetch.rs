//! Reads records, and finds offsets by time.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{Offset, StartPosition, Timestamp};
use logmill_service::{Caller, PartitionChunk, TopicReader};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{NO_EPOCH, index, signed};
use crate::error::{self, NONE, OFFSET_OUT_OF_RANGE, UNSUPPORTED_FOR_MESSAGE_FORMAT};
use crate::messages::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, FetchedPartition, FetchedTopic,
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
    ListedPartition, ListedTopic,
};
use crate::records;
use crate::session::Session;

/// The maximum size of a response, unless a single batch is larger.
pub(crate) const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The maximum time to wait for new records.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The polling interval while waiting for `min_bytes`.
const GATHER_WAIT: Duration = Duration::from_millis(20);

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
/// The record with the highest timestamp, which is the last because append times are monotonic.
const NEWEST: i64 = -3;

pub(crate) async fn fetch(session: &mut Session, _: i16, request: FetchRequest) -> FetchResponse {
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let until = Instant::now() + wait.min(WAIT_MAX);
    let bytes_max = usize::try_from(request.max_bytes).unwrap_or(0).min(RESPONSE_BYTES_MAX);
    let bytes_min = usize::try_from(request.min_bytes).unwrap_or(0).min(bytes_max);
    let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
    let bytes_wanted: usize =
        partitions.map(|partition| usize::try_from(partition.max_bytes).unwrap_or(0)).sum();
    let caller = session.caller();
    let readers: Vec<_> = request.topics.iter().map(|topic| reader(&caller, &topic.name)).collect();
    // A throttled fetch returns no records, so that the client does not time out.
    let is_ready =
        timeout_at(until.max(Instant::now() + GATHER_WAIT), caller.ready_to_read()).await.is_ok();
    let bytes_max = if is_ready { bytes_max } else { 0 };
    loop {
        // Subscribe before reading, so that no record is missed.
        let mut ends = watch_ends(&readers, &request);
        let mut topics = Vec::new();
        let mut left = bytes_max;
        let mut is_failed = false;
        let mut has_records = false;
        let mut records = 0;
        let mut bytes_read = 0;
        if ends.iter().any(|(from, end)| signed(end.borrow().0) > *from) {
            session.reserve(bytes_max.min(bytes_wanted)).await;
        }
        for (FetchTopic { name, partitions }, found) in request.topics.iter().zip(&readers) {
            let mut fetched = Vec::new();
            for partition in partitions {
                let response = match &found {
                    Ok(reader) => {
                        read(reader, partition, left, is_ready && !has_records, &mut records).await
                    }
                    Err(error) => partition_error(partition, *error),
                };
                let bytes = response.records.as_ref().map_or(0, Bytes::len);
                (left, has_records) = (left.saturating_sub(bytes), has_records || bytes > 0);
                bytes_read += bytes;
                is_failed |= response.error != NONE;
                fetched.push(response);
            }
            topics.push(FetchedTopic { name: name.clone(), partitions: fetched });
        }
        match has_records {
            true => session.reserve(bytes_max - left).await,
            false => session.release_response().await,
        }
        let has_enough = bytes_max - left >= bytes_min || is_failed || !is_ready;
        if has_enough || ends.is_empty() || timeout_at(until, any_changed(&mut ends)).await.is_err()
        {
            caller.record_sent(records, bytes_read);
            return FetchResponse { topics, ..FetchResponse::default() };
        }
        if bytes_min > 1 {
            // More records may follow, and reading them one at a time is slow.
            sleep_until(until.min(Instant::now() + GATHER_WAIT)).await;
        }
    }
}

fn reader(caller: &Caller, name: &str) -> Result<TopicReader, i16> {
    caller.reader(&name.parse().map_err(|_| error::INVALID_TOPIC)?).map_err(error::read_code)
}

/// The requested offset and the end of each partition.
fn watch_ends(
    readers: &[Result<TopicReader, i16>],
    request: &FetchRequest,
) -> Vec<(i64, watch::Receiver<Offset>)> {
    let mut ends = Vec::new();
    for (topic, reader) in request.topics.iter().zip(readers) {
        let Ok(reader) = reader else { continue };
        for FetchPartition { partition, offset, .. } in &topic.partitions {
            ends.extend(reader.watch_end(index(*partition)).map(|end| (*offset, end)));
        }
    }
    ends
}

/// Waits until a partition has new records, or was deleted.
async fn any_changed(ends: &mut [(i64, watch::Receiver<Offset>)]) {
    type Change<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;
    let changed =
        |end| -> Change<'_> { Box::pin(async move { drop(watch::Receiver::changed(end).await) }) };
    let mut changes: Vec<Change<'_>> = ends.iter_mut().map(|(_, end)| changed(end)).collect();
    poll_fn(|context| {
        let mut polled = changes.iter_mut().map(|change| change.as_mut().poll(context));
        if polled.any(|poll| poll.is_ready()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

async fn read(
    reader: &TopicReader,
    partition: &FetchPartition,
    left: usize,
    is_first: bool,
    count: &mut usize,
) -> FetchedPartition {
    let Ok(offset) = u64::try_from(partition.offset) else {
        return partition_error(partition, OFFSET_OUT_OF_RANGE);
    };
    let wanted = usize::try_from(partition.max_bytes).unwrap_or(0);
    // The first batch is sent regardless of size, so that consumers always make progress.
    let bytes_max = if is_first { wanted.min(left).max(1) } else { wanted.min(left) };
    let index = index(partition.partition);
    let offset = Offset(offset);
    match reader.read(index, offset, bytes_max).await {
        Ok(PartitionChunk { batches, start, end }) => {
            let mut bytes = BytesMut::new();
            for stored in &batches {
                let size = stored.batch.records_bytes();
                if bytes.len() + size > bytes_max && !(is_first && bytes.is_empty()) {
                    break;
                }
                match stored.batch.decompressed(BATCH_BYTES_MAX) {
                    Ok(plain) => records::write_batch(&mut bytes, &stored.envelope, &plain),
                    // Serve the batches before the corrupt one.
                    Err(_) if !bytes.is_empty() => break,
                    Err(_) => return partition_error(partition, error::CORRUPT_MESSAGE),
                }
                *count += stored.batch.record_count() as usize;
            }
            FetchedPartition {
                partition: partition.partition,
                error: NONE,
                end: signed(end.0),
                stable_end: signed(end.0),
                start: signed(start.0),
                aborted: None,
                preferred_replica: -1,
                records: Some(bytes.freeze()),
            }
        }
        Err(error) => partition_error(partition, error::read_code(error)),
    }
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
    let mut topics = Vec::new();
    for ListOffsetsTopic { name, partitions } in request.topics {
        let found = reader(&session.caller(), &name);
        let mut listed = Vec::new();
        for ListOffsetsPartition { partition, time, .. } in partitions {
            let offset = match &found {
                Ok(reader) => find_offset(reader, partition, time).await,
                Err(error) => Err(*error),
            };
            let (error, offset) = offset.map_or_else(|error| (error, -1), |offset| (NONE, offset));
            // Echo the requested time, because the record itself is not read.
            let time = if offset < 0 || time < 0 { -1 } else { time };
            listed.push(ListedPartition { partition, error, time, offset, leader_epoch: NO_EPOCH });
        }
        topics.push(ListedTopic { name, partitions: listed });
    }
    ListOffsetsResponse { throttle_ms: 0, topics }
}

/// The offset of the first record appended at this time or later; −1 if there is none yet.
async fn find_offset(reader: &TopicReader, partition: i32, time: i64) -> Result<i64, i16> {
    let position = match time {
        LATEST | NEWEST => StartPosition::Latest,
        EARLIEST => StartPosition::Earliest,
        time => match u64::try_from(time) {
            Ok(time) => StartPosition::Time(Timestamp(time)),
            Err(_) => return Err(UNSUPPORTED_FOR_MESSAGE_FORMAT),
        },
    };
    let offset = reader.offset(index(partition), position).await;
    let offset = offset.map_err(error::read_code)?;
    if time == NEWEST {
        return Ok(signed(offset.0) - 1);
    }
    if time >= 0 {
        let end = reader.offset(index(partition), StartPosition::Latest).await;
        if offset == end.map_err(error::read_code)? {
            return Ok(-1);
        }
    }
    Ok(signed(offset.0))
}
