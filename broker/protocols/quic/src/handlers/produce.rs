//! Produce streams: receives pipelined batches and responds to each.
//!
//! One task reads a batch, reserving memory as it arrives, validates it and submits it to the
//! engine, which fixes its order. A second task responds in stream order once each batch is
//! durable. Reading stops when memory runs out, which applies backpressure to the client.

use std::collections::HashSet;
use std::pin::Pin;

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{ProducerStamp, ShardId};
use logmill_service::{MemoryPermit, Produce, TopicWriter, metrics};
use logmill_wire::{
    Accepts, Ack, Append, AppendBatch, ErrorCode, Fault, Frame, Message, ProduceOpen, ProduceOpened,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::debug;

use crate::client::Client;
use crate::error::StreamError;
use crate::limits;
use crate::stream::{FrameReader, FrameWriter};

/// The pending response to a frame.
type PendingResponse = Pin<Box<dyn Future<Output = Vec<Frame>> + Send>>;

pub(crate) async fn produce(
    client: &Client,
    bytes: &[u8],
    mut reader: FrameReader,
    mut writer: FrameWriter,
) {
    let (open, topic, opened) = match open(client, bytes).await {
        Ok(opened) => opened,
        Err(error) => return error.end(&mut reader, writer).await,
    };
    if writer.reply(&opened).await.is_err() {
        return;
    }
    debug!(topic = %open.topic, "produce stream opened");
    reader.accept(Accepts::PRODUCER);
    let (queue, responses) = mpsc::channel(limits::PRODUCE_FRAMES_MAX);
    let responder = tokio::spawn(send_responses(writer, responses));
    let end = receive(client, &open, &topic, &mut reader, queue).await;
    if let Err(StreamError::Fault(fault)) = &end {
        reader.stop(fault.code);
    }
    let Ok(Some(writer)) = responder.await else { return };
    match end {
        Err(StreamError::Fault(fault)) => writer.reject(fault).await,
        _ => writer.finish().await,
    }
}

async fn open(
    client: &Client,
    bytes: &[u8],
) -> Result<(ProduceOpen, TopicWriter, ProduceOpened), StreamError> {
    let open = ProduceOpen::from_bytes(bytes)?;
    let topic = client.caller.writer(&open.topic)?;
    let partitions = topic.partitions(open.partition).await?;
    let shards = client.caller.spread_shards(&open.topic)?;
    Ok((open, topic, ProduceOpened { partitions, shards }))
}

/// Reads batches until the client ends the stream. Fails if the stream cannot continue.
async fn receive(
    client: &Client,
    open: &ProduceOpen,
    topic: &TopicWriter,
    reader: &mut FrameReader,
    queue: mpsc::Sender<PendingResponse>,
) -> Result<(), StreamError> {
    loop {
        let next = async {
            // Fails if the responder task has exited.
            let slot = queue.reserve().await.map_err(|_| StreamError::Disconnected)?;
            Ok::<_, StreamError>((slot, next(client, reader).await?))
        };
        let (slot, next) = client.caller.home().unless_stopping(next).await??;
        let Some((frame, memory)) = next else { return Ok(()) };
        slot.send(append(client, open, topic, frame, memory).await);
    }
}

/// The next batches, and the memory for them; None at the end of the stream.
async fn next(
    client: &Client,
    reader: &mut FrameReader,
) -> Result<Option<(Append, MemoryPermit)>, StreamError> {
    let Some((frame, mut memory)) = reader.next_within(client.caller.requests(), 0).await? else {
        return Ok(None);
    };
    let Some(append) = into_append(frame) else {
        let text = "only produce and append frames may follow the opening of a produce stream";
        return Err(Fault::bad_request(text).into());
    };
    if append.request == 0 {
        let text = "the request ID of a produce frame must be at least 1, got request 0";
        return Err(Fault::bad_request(text).into());
    }
    let bytes = total_bytes(&append);
    memory.shrink(bytes);
    memory.grow(bytes, 0).await;
    Ok(Some((append, memory)))
}

/// Converts a produce or append frame to an [`Append`]; None for other frames.
fn into_append(frame: Frame) -> Option<Append> {
    match frame {
        Frame::Append(append) => Some(append),
        Frame::Produce(produce) => {
            let first_sequence = None;
            let expected_end = None;
            let logmill_wire::Produce { request, partition, crc, batch } = produce;
            let batch = AppendBatch { partition, crc, first_sequence, expected_end, batch };
            Some(Append { request, batches: vec![batch] })
        }
        _ => None,
    }
}

fn total_bytes(append: &Append) -> usize {
    append.batches.iter().map(|part| part.batch.len()).sum()
}

/// Submits batches to the log. When this returns, their order is fixed.
async fn append(
    client: &Client,
    open: &ProduceOpen,
    topic: &TopicWriter,
    append: Append,
    memory: MemoryPermit,
) -> PendingResponse {
    let request = append.request;
    let partitions: Vec<u32> = append.batches.iter().map(|part| part.partition).collect();
    let durable = match async { topic.append(check(topic, open, append).await?).await }.await {
        Ok(durable) => durable,
        Err(fault) => return Box::pin(std::future::ready(vec![fault_frame(fault, request)])),
    };
    let shard = client.caller.home().id();
    Box::pin(async move {
        let outcome = durable.await;
        drop(memory);
        match outcome {
            Ok(acks) => {
                let acks = acks.into_iter().zip(partitions);
                acks.map(|(ack, partition)| ack_frame(ack, request, partition, shard)).collect()
            }
            Err(fault) => vec![fault_frame(fault, request)],
        }
    })
}

fn ack_frame(ack: logmill_service::Ack, request: u64, partition: u32, shard: ShardId) -> Frame {
    let logmill_service::Ack {
        base_offset, append_ts, csn, epoch, is_duplicate, duplicates, ..
    } = ack;
    Frame::Ack(Ack {
        request,
        base_offset,
        append_ts,
        csn,
        epoch,
        partition,
        shard,
        is_duplicate,
        duplicates,
    })
}

async fn check(
    topic: &TopicWriter,
    open: &ProduceOpen,
    append: Append,
) -> Result<Vec<Produce>, Fault> {
    let bad = |text: String| Fault::bad_request(text);
    if total_bytes(&append) > BATCH_BYTES_MAX {
        let text = format!(
            "the batches of a frame are too large; at most {BATCH_BYTES_MAX} bytes are allowed"
        );
        return Err(Fault::new(ErrorCode::BatchTooLarge, text));
    }
    let mut batches: Vec<Produce> = Vec::with_capacity(append.batches.len());
    let mut partitions = HashSet::new();
    for AppendBatch { partition, crc, first_sequence, expected_end, batch } in append.batches {
        if let Some(only) = open.partition.filter(|only| *only != partition) {
            return Err(bad(format!(
                "the stream was opened for partition {only}, but the frame is for partition {partition}"
            )));
        }
        if !partitions.insert(partition) {
            return Err(bad(format!("a frame has two batches for partition {partition}")));
        }
        let producer = match (first_sequence, open.producer) {
            (None, _) => None,
            (Some(first_sequence), Some(identity)) => {
                Some(ProducerStamp { id: identity.id, epoch: identity.epoch, first_sequence })
            }
            (Some(_), None) => {
                let text = "a batch has a sequence, but the stream was opened without a producer";
                return Err(bad(text.to_owned()));
            }
        };
        let batch = topic.validate(batch, crc).await?;
        batches.push(Produce { producer, expected_end, ..Produce::new(partition, batch) });
    }
    Ok(batches)
}

fn fault_frame(fault: Fault, request: u64) -> Frame {
    metrics::fault(fault.code);
    Frame::Fault(fault.for_request(request))
}

/// Sends responses in order, coalescing those that are ready. Returns None if the client does not
/// receive them.
async fn send_responses(
    mut writer: FrameWriter,
    mut responses: mpsc::Receiver<PendingResponse>,
) -> Option<FrameWriter> {
    while let Some(mut response) = responses.recv().await {
        loop {
            let ready = tokio::select! {
                biased;
                frames = &mut response => Some(frames),
                () = std::future::ready(()) => None,
            };
            let frames = match ready {
                Some(frames) => frames,
                None => {
                    flush(&mut writer).await?;
                    response.await
                }
            };
            frames.iter().for_each(|frame| writer.push(frame));
            if writer.buffered() >= limits::RESPONSES_BYTES {
                flush(&mut writer).await?;
            }
            match responses.try_recv() {
                Ok(next) => response = next,
                Err(_) => break,
            }
        }
        flush(&mut writer).await?;
    }
    Some(writer)
}

/// Flushes with a timeout, so a client that stops reading cannot pin the memory of its batches.
async fn flush(writer: &mut FrameWriter) -> Option<()> {
    timeout(limits::REPLY_DEADLINE, writer.flush()).await.ok()?.ok()
}
