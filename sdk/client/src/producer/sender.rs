//! The task that sends a producer's batches to one shard, and receives the responses. It takes the
//! batches from a *queue* that it shares with the producer.
//!
//! It uses one stream at a time, and opens a new one if that is lost. An idempotent producer
//! *registers* with the shard to get an *identity*, under which the broker recognizes resent
//! batches. Registering with a name *fences* the previous producer of that name, whose batches are
//! rejected from then on.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::internal::shard_of_partition;
use logmill_model::{Compression, ProducerName, ShardId, TopicName, limits};
use logmill_wire::{Accepts, ErrorCode, Fault, Frame, ProduceOpen, ProduceOpened, StreamKind};
use quinn::Connection;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::queue::{InFlightOutcome, Outgoing, StreamFailure};
use super::{ProducerOptions, Shared};
use crate::admin::register_producer;
use crate::retry::Retry;
use crate::stream::{self, FrameReader, FrameWriter, unexpected};
use crate::{Client, Error};

/// How long to wait for the broker's reason after a write to the stream has failed.
const REASON_WAIT: Duration = Duration::from_secs(2);

/// Batches up to this size are compressed on the sending task, since that takes microseconds.
/// Larger ones are compressed on a blocking thread.
const COMPRESS_INLINE_BYTES_MAX: usize = 16 * 1024;

/// Buffered frames are flushed at this size, in bytes.
const WRITE_BYTES: usize = 16 << 10;

/// The state that a producer needs to open its streams.
pub(super) struct BatchSender {
    /// The message that opens a stream, with the producer's identity once it has registered.
    open: ProduceOpen,
    name: Option<ProducerName>,
    /// Whether the producer registers and resends unacknowledged batches.
    idempotent: bool,
    /// The topic's partitions and shards, as this shard reported them when the first stream was
    /// opened.
    pub(super) layout: Layout,
    /// The backoff and time limit for opening another stream, which each ack resets.
    retry: Retry,
}

/// The number of a topic's partitions, and the shards that they are spread over.
#[derive(Clone)]
pub(super) struct Layout {
    pub(super) partitions: u32,
    /// The topic's shards, to which the partitions are assigned round-robin. Never empty.
    shards: Vec<ShardId>,
}

impl Layout {
    /// Creates the layout from the response with which `shard` has opened a stream. An empty list
    /// of shards means that the whole topic is in that shard.
    fn new(
        ProduceOpened { partitions, shards }: ProduceOpened,
        shard: ShardId,
    ) -> Result<Self, Error> {
        if !(1..=limits::PARTITIONS_MAX).contains(&partitions) || shards.len() > partitions as usize
        {
            return Err(Error::Protocol(format!("a topic of {partitions} partitions")));
        }
        Ok(Self { partitions, shards: if shards.is_empty() { vec![shard] } else { shards } })
    }

    /// Returns whether two layouts can describe the same topic, which may gain partitions but never
    /// moves one to another shard.
    fn agrees_with(&self, other: &Self) -> bool {
        (0..self.partitions.min(other.partitions)).all(|partition| {
            shard_of_partition(&self.shards, partition)
                == shard_of_partition(&other.shards, partition)
        })
    }
}

/// A produce stream, with the connection that it is on.
pub(super) struct Stream {
    connection: Connection,
    writer: FrameWriter,
    reader: FrameReader,
}

/// Opens a produce stream, and waits for the broker's response.
async fn open(connection: Connection, open: ProduceOpen) -> Result<(Stream, ProduceOpened), Error> {
    let (writer, mut reader) = stream::open(&connection, StreamKind::Produce, &open).await?;
    let opened = reader.reply(Accepts::ACKS).await?;
    Ok((Stream { connection, writer, reader }, opened))
}

/// The sender for one shard of a topic, with the first stream that was opened to that shard.
pub(super) struct Started {
    pub(super) sender: BatchSender,
    pub(super) stream: Stream,
}

/// Opens a stream to each shard of a topic, in the order of its shards.
pub(super) async fn start_all(
    client: &Client,
    topic: &TopicName,
    options: &ProducerOptions,
) -> Result<Vec<Started>, Error> {
    let first = start(client, topic, options).await?;
    let layout = first.sender.layout.clone();

    let mut starting = JoinSet::new();
    for shard in layout.shards.iter().copied().filter(|shard| *shard != first.sender.shard()) {
        starting.spawn(start_in(
            client.clone(),
            shard,
            layout.clone(),
            topic.clone(),
            options.clone(),
        ));
    }

    let mut all = vec![first];
    while let Some(started) = starting.join_next().await {
        all.push(started.map_err(|error| Error::Options(error.to_string()))??);
    }
    if all.len() != layout.shards.len() {
        return Err(replaced(topic));
    }
    all.sort_by_key(|started| {
        layout.shards.iter().position(|shard| *shard == started.sender.shard())
    });
    Ok(all)
}

/// Opens a stream to one particular shard of a topic that is spread over several. Retries while
/// that shard redirects the stream, because it does not have its partitions yet.
async fn start_in(
    client: Client,
    shard: ShardId,
    layout: Layout,
    topic: TopicName,
    options: ProducerOptions,
) -> Result<Started, Error> {
    let client = client.wait_for_shard(shard).await?;
    let mut retry = client.retry();
    // After a redirect, registering the name would fence this producer's own stream to the other shard.
    let mut unnamed = options.clone();
    unnamed.name = None;
    loop {
        let started = start(&client, &topic, &unnamed).await?;
        if !started.sender.layout.agrees_with(&layout) {
            return Err(replaced(&topic));
        }
        if started.sender.shard() == shard {
            if options.name.is_none() {
                return Ok(started);
            }
            drop(started);
            return start(&client, &topic, &options).await;
        }
        let text = format!("shard {shard} does not have its partitions of topic {topic} yet");
        retry.wait(Fault::new(ErrorCode::NotOwner, text).into()).await?;
    }
}

/// Opens a stream to the client's shard, or to the shard that the broker redirects it to. A named
/// producer registers first.
async fn start(
    client: &Client,
    topic: &TopicName,
    options: &ProducerOptions,
) -> Result<Started, Error> {
    let mut request = ProduceOpen { topic: topic.clone(), partition: None, producer: None };
    let mut opening = client.retry();
    let (stream, opened) = loop {
        let client = opening.client().clone();
        if options.idempotent && options.name.is_some() {
            // From here on, an earlier client with this name is fenced.
            let register = |connection| register_producer(connection, options.name.clone());
            request.producer = Some(client.run(register).await?);
        }
        let attempt = |connection| open(connection, request.clone());
        let opened = opening.run(Error::is_connection_error, attempt).await?;
        // The producer must be registered in the shard of its stream.
        if request.producer.is_none() || opening.client().is_same(&client) {
            break opened;
        }
    };
    let sender = BatchSender {
        open: request,
        name: options.name.clone(),
        idempotent: options.idempotent,
        layout: Layout::new(opened, opening.client().shard_id())?,
        retry: Retry::new(opening.client().clone(), options.retry_for),
    };
    Ok(Started { sender, stream })
}

impl BatchSender {
    /// Returns the shard that this sender's latest stream was opened to.
    fn shard(&self) -> ShardId {
        self.retry.client().shard_id()
    }
}

fn replaced(topic: &TopicName) -> Error {
    let text = format!("topic {topic} was deleted and created again; open a new producer");
    Fault::new(ErrorCode::TopicReplaced, text).into()
}

/// Runs the sending task of one shard: until the producer is dropped and all its batches are
/// complete, or until it fails permanently.
pub(super) async fn drive(shared: Arc<Shared>, mut sender: BatchSender, mut stream: Stream) {
    let end = loop {
        let failure = match ensure_registered(&shared, &mut sender, stream).await {
            Ok(stream) => exchange(&shared, stream, &mut sender.retry).await,
            Err(error) => StreamFailure::Stream(error),
        };
        if shared.queue().is_settled() {
            break ended();
        }
        match reopen(&shared, &mut sender, failure).await {
            Ok(next) => stream = next,
            Err(error) => break error,
        }
    };
    shared.queue().fail(&end);
}

/// Registers an idempotent producer once it has a batch to send, so that an idle producer leaves no
/// state in the broker. Returns the stream to send on. If the broker rejects the registration, the
/// pending batches fail.
async fn ensure_registered(
    shared: &Shared,
    sender: &mut BatchSender,
    mut stream: Stream,
) -> Result<Stream, Error> {
    while sender.idempotent && sender.open.producer.is_none() && !shared.queue().is_settled() {
        if shared.queue().is_idle() {
            tokio::select! {
                () = shared.work.notified() => continue,
                frame = stream.reader.next() => return Err(end_error(frame)),
            }
        }
        match register_producer(stream.connection.clone(), sender.name.clone()).await {
            Ok(identity) => {
                sender.open.producer = Some(identity);
                stream.writer.finish();
                stream = open(stream.connection, sender.open.clone()).await?.0;
            }
            // The shard is failing over. A second registration only abandons the first.
            Err(error)
                if error.is_connection_error() || error.code() == Some(ErrorCode::Unknown) =>
            {
                return Err(error);
            }
            Err(error @ Error::Rejected { .. }) => shared.queue().fail_unsent(&error),
            Err(error) => return Err(error),
        }
    }
    Ok(stream)
}

/// Converts the result of reading from a stream, when it is not a response to a batch, into the
/// error that ends the stream.
fn end_error(frame: Result<Option<Frame>, Error>) -> Error {
    match frame {
        Ok(Some(Frame::Fault(fault))) => fault.into(),
        Ok(Some(other)) => unexpected(&other),
        Ok(None) => ended(),
        Err(error) => error,
    }
}

/// Opens another stream after a failure, however long the outage lasts.
///
/// Whenever `retry_for` has passed, the pending batches fail, and the next record starts another
/// attempt. An error from this function fails the producer permanently.
async fn reopen(
    shared: &Shared,
    sender: &mut BatchSender,
    mut failure: StreamFailure,
) -> Result<Stream, Error> {
    loop {
        let had_identity = matches!(failure, StreamFailure::Stream(_));
        let error = match resume(shared, sender, failure).await {
            Err(error) if sender.idempotent && error.is_transient() => error,
            result => return result,
        };

        if !had_identity || !shared.queue().is_idle() {
            // Failed batches may have used their sequences, so later ones need a new identity.
            // Registering a name again could fence the producer that has taken over meanwhile.
            if sender.name.is_some() {
                return Err(error);
            }
            sender.open.producer = None;
            let mut queue = shared.queue();
            queue.renew(&error);
            queue.fail_unsent(&error.for_unsent());
        }

        while shared.queue().is_idle() {
            if shared.queue().is_settled() {
                return Err(error);
            }
            shared.work.notified().await;
        }
        sender.retry.succeeded();
        failure = StreamFailure::Stream(error);
    }
}

/// Queues the in-flight batches for resending and opens another stream, retrying for up to
/// `retry_for`. Registers again first if the failure requires it.
async fn resume(
    shared: &Shared,
    sender: &mut BatchSender,
    failure: StreamFailure,
) -> Result<Stream, Error> {
    let must_register = matches!(failure, StreamFailure::Identity(_));
    let (StreamFailure::Stream(error) | StreamFailure::Identity(error)) = failure;
    if !sender.idempotent || !(must_register || error.is_transient()) {
        return Err(error);
    }

    // A fault without side effects follows the responses to all batches that were appended.
    let is_final_fault = matches!(error, Error::Rejected { no_side_effects: true, .. });
    let in_flight = if is_final_fault && !must_register {
        InFlightOutcome::NotAppended
    } else {
        InFlightOutcome::Unknown
    };
    shared.queue().suspend(in_flight);
    if must_register {
        shared.queue().renew(&error);
    }

    let shard = sender.shard();
    let BatchSender { open: opening, name, retry, .. } = sender;
    retry.wait(error).await?;
    if must_register {
        let register = |connection| register_producer(connection, name.clone());
        opening.producer = Some(retry.run(Error::is_transient, register).await?);
    }
    let (stream, opened) =
        retry.run(Error::is_transient, |connection| open(connection, opening.clone())).await?;
    if sender.shard() != shard || !Layout::new(opened, shard)?.agrees_with(&sender.layout) {
        return Err(replaced(&sender.open.topic));
    }
    Ok(stream)
}

/// Sends batches and receives their responses concurrently on one stream. Returns the reason that
/// the stream ended, also after a regular end.
async fn exchange(shared: &Shared, stream: Stream, retry: &mut Retry) -> StreamFailure {
    let Stream { mut writer, mut reader, .. } = stream;
    let mut receive = std::pin::pin!(receive(shared, &mut reader, retry));
    let sent = tokio::select! {
        end = &mut receive => return end,
        sent = send(shared, &mut writer) => sent,
    };
    match sent {
        // The stream ends after the broker's last response.
        Ok(()) => receive.await,
        Err(error) => timeout(REASON_WAIT, receive).await.unwrap_or(StreamFailure::Stream(error)),
    }
}

/// Sends the queue's batches until all have completed and no more can come. Small batches that are
/// ready together share one write.
async fn send(shared: &Shared, writer: &mut FrameWriter) -> Result<(), Error> {
    loop {
        let (batch, finished) = {
            let mut queue = shared.queue();
            (queue.next_batch(), queue.is_settled())
        };
        match batch {
            Some(batch) => {
                if writer.buffered() > 0 && batch.compresses(COMPRESS_INLINE_BYTES_MAX) {
                    // Do not hold buffered frames back during compression.
                    writer.flush().await?;
                }
                writer.push(&encode_frame(batch).await)?;
                if writer.buffered() >= WRITE_BYTES {
                    writer.flush().await?;
                }
            }
            None if writer.buffered() > 0 => writer.flush().await?,
            None if finished => {
                writer.finish();
                return Ok(());
            }
            None => shared.work.notified().await,
        }
    }
}

/// Encodes an append request as a frame, and compresses its batches if the producer is configured
/// to.
async fn encode_frame(mut batch: Outgoing) -> Frame {
    if !batch.compresses(COMPRESS_INLINE_BYTES_MAX) {
        return batch.into_frame();
    }
    let compressing = batch.clone();
    let compressed = tokio::task::spawn_blocking(move || compressing.into_frame()).await;
    compressed.unwrap_or_else(|_| {
        // The runtime is shutting down: send it uncompressed, if at all.
        batch.compression = Compression::None;
        batch.into_frame()
    })
}

/// Passes the broker's responses to the queue, until the stream ends or fails. Returns the reason.
async fn receive(shared: &Shared, reader: &mut FrameReader, retry: &mut Retry) -> StreamFailure {
    loop {
        let (request, response) = match reader.next().await {
            Ok(Some(Frame::Ack(ack))) => {
                // Streams that open but never get an ack don't reset the time limit.
                retry.succeeded();
                (ack.request, Ok(ack))
            }
            Ok(Some(Frame::Fault(fault))) if fault.request != 0 => {
                (fault.request, Err(fault.into()))
            }
            other => return end_error(other).into(),
        };
        if let Err(failure) = shared.queue().handle_response(request, response) {
            return failure;
        }
        shared.work.notify_one();
    }
}

fn ended() -> Error {
    Error::Disconnected { code: None, reason: "the broker closed the stream".to_owned() }
}
