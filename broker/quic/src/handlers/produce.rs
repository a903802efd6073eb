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

/// The future answer to a frame.
type Answer = Pin<Box<dyn Future<Output = Vec<Frame>> + Send>>;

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
    let (queue, answers) = mpsc::channel(limits::PRODUCE_FRAMES_MAX);
    let answering = tokio::spawn(answer(writer, answers));
    let end = receive(client, &open, &topic, &mut reader, queue).await;
    if let Err(StreamError::Fault(fault)) = &end {
        reader.stop(fault.code);
    }
    let Ok(Some(writer)) = answering.await else { return };
    match end {
        Err(StreamError::Fault(fault)) => writer.refuse(fault).await,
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
    Ok((open, topic, ProduceOpened { partitions }))
}

/// Reads batches until the client ends the stream. Fails if the stream cannot continue.
async fn receive(
    client: &Client,
    open: &ProduceOpen,
    topic: &TopicWriter,
    reader: &mut FrameReader,
    queue: mpsc::Sender<Answer>,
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
    let Some((frame, mut memory)) = reader.next_within(&client.caller.peer().requests).await?
    else {
        return Ok(None);
    };
    let Some(append) = batches_of(frame) else {
        let text = "only produce and append frames may follow the opening of a produce stream";
        return Err(Fault::bad_request(text).into());
    };
    if append.request == 0 {
        let text = "a produce frame has request 0; number them from 1";
        return Err(Fault::bad_request(text).into());
    }
    let bytes = bytes_of(&append);
    memory.shrink(bytes);
    memory.grow(bytes, 0).await;
    Ok(Some((append, memory)))
}

/// The batches of a frame; a produce frame has one.
fn batches_of(frame: Frame) -> Option<Append> {
    match frame {
        Frame::Append(append) => Some(append),
        Frame::Produce(it) => {
            let (first_sequence, expected_end) = (None, None);
            let logmill_wire::Produce { request, partition, crc, batch } = it;
            let batch = AppendBatch { partition, crc, first_sequence, expected_end, batch };
            Some(Append { request, batches: vec![batch] })
        }
        _ => None,
    }
}

fn bytes_of(append: &Append) -> usize {
    append.batches.iter().map(|it| it.batch.len()).sum()
}

/// Submits batches to the log. When this returns, their order is fixed.
async fn append(
    client: &Client,
    open: &ProduceOpen,
    topic: &TopicWriter,
    append: Append,
    memory: MemoryPermit,
) -> Answer {
    let request = append.request;
    let partitions: Vec<u32> = append.batches.iter().map(|it| it.partition).collect();
    let durable = match async { topic.append(check(topic, open, append).await?).await }.await {
        Ok(durable) => durable,
        Err(fault) => return Box::pin(std::future::ready(vec![refusal(fault, request)])),
    };
    let shard = client.caller.home().id();
    Box::pin(async move {
        let outcome = durable.await;
        drop(memory);
        match outcome {
            Ok(acks) => {
                let acks = acks.into_iter().zip(partitions);
                acks.map(|(ack, partition)| acked(ack, request, partition, shard)).collect()
            }
            Err(fault) => vec![refusal(fault, request)],
        }
    })
}

fn acked(ack: logmill_service::Ack, request: u64, partition: u32, shard: ShardId) -> Frame {
    let logmill_service::Ack { base_offset, append_ts, csn, epoch, is_duplicate, duplicates } = ack;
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
    if bytes_of(&append) > BATCH_BYTES_MAX {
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
                "the stream was opened for partition {only}, and a frame is for {partition}"
            )));
        }
        if !partitions.insert(partition) {
            return Err(bad(format!("a frame has two batches for partition {partition}")));
        }
        let producer = match (first_sequence, open.producer) {
            (None, _) => None,
            (Some(first_sequence), Some(it)) => {
                Some(ProducerStamp { id: it.id, epoch: it.epoch, first_sequence })
            }
            (Some(_), None) => {
                let text = "a batch has a sequence, and the stream was opened without a producer";
                return Err(bad(text.to_owned()));
            }
        };
        let batch = topic.validate(batch, crc).await?;
        batches.push(Produce { partition, batch, producer, expected_end });
    }
    Ok(batches)
}

fn refusal(fault: Fault, request: u64) -> Frame {
    metrics::fault(fault.code);
    Frame::Fault(fault.of_request(request))
}

/// Sends the answers in order; those that are ready at once are sent together. None if the client
/// doesn't receive them.
async fn answer(
    mut writer: FrameWriter,
    mut answers: mpsc::Receiver<Answer>,
) -> Option<FrameWriter> {
    while let Some(mut answer) = answers.recv().await {
        loop {
            let ready = tokio::select! {
                biased;
                frames = &mut answer => Some(frames),
                () = std::future::ready(()) => None,
            };
            let frames = match ready {
                Some(frames) => frames,
                None => {
                    flush(&mut writer).await?;
                    answer.await
                }
            };
            frames.iter().for_each(|frame| writer.push(frame));
            if writer.buffered() >= limits::RESPONSES_BYTES {
                flush(&mut writer).await?;
            }
            match answers.try_recv() {
                Ok(next) => answer = next,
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
