//! Serves subscribe streams, which send a client the batches of one partition.
//!
//! The client grants *credit*, in bytes, and returns it as it processes what it has received.
//! **Without credit nothing is read**, and no more than the credit is sent, except a single larger
//! batch. A *chunk* is the result of one read. A record is *unevaluated* if the subscription's
//! filter expression failed on it.

use logmill_model::Offset;
use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_wire::{
    Accepts, Credit, Data, Fault, Frame, Message, Progress, SubscribeOpen, SubscribeOpened,
    Unevaluated,
};
use tokio::sync::watch;
use tracing::debug;

use crate::client::Client;
use crate::error::StreamError;
use crate::read_ahead::ReadAhead;
use crate::stream::{FrameReader, FrameWriter};
use logmill_service::Subscription;

/// Serves a subscribe stream whose opening message is encoded in `bytes`.
pub(crate) async fn subscribe(
    client: &Client,
    bytes: &[u8],
    mut reader: FrameReader,
    mut writer: FrameWriter,
) {
    let (subscription, credit) = match open(client, bytes).await {
        Ok(opened) => opened,
        Err(error) => return error.end(&mut reader, writer).await,
    };
    reader.accept(Accepts::SUBSCRIBER);
    let (returned, returns) = watch::channel(0);
    let account = Account { credit, counted: 0, returned: returns };
    let stopped = writer.stopped();
    let end = tokio::select! {
        biased;
        () = client.caller.identity().home().stopping() => Err(Fault::shutting_down().into()),
        _ = stopped => Err(StreamError::Disconnected),
        error = receive_credit(&mut reader, returned) => Err(error),
        end = feed(client, subscription, account, &mut writer) => end,
    };
    match end {
        Ok(()) => writer.finish().await,
        Err(error) => error.end(&mut reader, writer).await,
    }
}

async fn open(client: &Client, bytes: &[u8]) -> Result<(Subscription, Credit), StreamError> {
    let open = SubscribeOpen::from_bytes(bytes)?;
    let SubscribeOpen { topic, partition, from, filter, credit, topic_id: before, corrected } =
        open;
    let subscription =
        client.caller.reader(&topic)?.subscribe(partition, from, filter, corrected, before).await?;
    debug!(%topic, partition, offset = %subscription.position(), "subscribe stream opened");
    Ok((subscription, Credit::new(credit)))
}

/// Adds the credit that the client returns to the total in `returned`. Returns only when the stream
/// cannot continue. If the client merely closes its sending side, its remaining credit is still
/// used.
async fn receive_credit(reader: &mut FrameReader, returned: watch::Sender<u64>) -> StreamError {
    loop {
        match reader.next().await {
            Ok(Some(Frame::Credit(bytes))) => {
                returned.send_modify(|all| *all = all.saturating_add(bytes));
            }
            Ok(Some(_)) => {
                let text = "only credit frames may follow the opening of a subscribe stream";
                return Fault::bad_request(text).into();
            }
            Ok(None) => {
                drop(returned);
                return std::future::pending().await;
            }
            Err(end) => return end.into(),
        }
    }
}

/// Sends the existing batches and then new ones, as far as the credit allows. Returns once the
/// client has closed its sending side, and its remaining credit is used up.
async fn feed(
    client: &Client,
    mut subscription: Subscription,
    mut account: Account,
    writer: &mut FrameWriter,
) -> Result<(), StreamError> {
    let start = subscription.position();
    let end = subscription.end();
    let opened = SubscribeOpened {
        start,
        end,
        topic_id: Some(subscription.topic_id),
        snapshot: subscription.snapshot(),
    };
    writer.push(&Frame::Reply(opened.to_bytes()?));
    if start == end {
        writer.push(&progress(start, end));
    }

    let unsent = &client.unsent;
    // The read-ahead budget of the chunk that is being sent.
    let mut _held = None;
    // The read-ahead budget for a chunk that did not fit, and is read again.
    let mut reserved = None;
    loop {
        writer.flush().await.map_err(|_| StreamError::Disconnected)?;
        _held = None;
        let Some(room) = account.wait_for(1).await else { return Ok(()) };
        let bytes_max = reserved.as_ref().map_or_else(|| unsent.chunk_bytes(), ReadAhead::bytes);
        let bytes_max = usize::try_from(room).unwrap_or(usize::MAX).min(bytes_max);
        let chunk = subscription.next(bytes_max).await?;
        let sizes = chunk.batches.iter().map(|stored| stored.batch.bytes().len());
        let bytes = sizes.chain(chunk.unevaluated.iter().map(Unevaluated::body_bytes)).sum();

        let is_large = bytes > SHARED_BATCH_BYTES_MAX;
        if is_large && !account.credit.allows(bytes as u64) {
            // Other readers need the memory of a large record while the application is busy.
            drop(chunk);
            subscription.rewind();
            reserved = None;
            if account.wait_for(bytes as u64).await.is_none() {
                return Ok(());
            }
            continue;
        }

        _held = reserved.take().or_else(|| unsent.hold(bytes));
        if _held.is_none() {
            // The chunk exceeds the read-ahead budget, so it is read again once there is room.
            drop(chunk);
            subscription.rewind();
            reserved = Some(unsent.reserve(bytes).await);
            continue;
        }

        let is_empty = chunk.batches.is_empty();
        let batches = chunk
            .batches
            .into_iter()
            .map(|stored| Data { envelope: stored.envelope, batch: stored.batch.bytes().clone() });
        for (bytes, frame) in interleave(batches.collect(), chunk.unevaluated) {
            if !account.credit.allows(bytes) {
                // The client returns credit only for what it has received.
                writer.flush().await.map_err(|_| StreamError::Disconnected)?;
                if account.wait_for(bytes).await.is_none() {
                    return Ok(());
                }
            }
            account.credit.spend(bytes);
            if let Frame::Data(data) = &frame {
                let meter = client.caller.identity().meter();
                meter.record_sent(data.envelope.records as usize, data.batch.len());
            }
            writer.push(&frame);
        }

        if is_empty || chunk.next == chunk.end {
            writer.push(&progress(chunk.next, chunk.end));
        }
        if is_large {
            writer.flush_in_time().await.map_err(|_| StreamError::Disconnected)?;
        }
    }
}

/// Returns the frames of a chunk in sending order, as pairs of the credit that a frame costs and
/// the frame. The report of a batch's unevaluated records precedes that batch, because a client may
/// stop reading after any batch.
fn interleave(batches: Vec<Data>, unevaluated: Vec<Unevaluated>) -> Vec<(u64, Frame)> {
    let report = |records: Unevaluated| (records.body_bytes() as u64, Frame::Unevaluated(records));
    let mut frames = Vec::with_capacity(batches.len() + unevaluated.len());
    let mut unevaluated = unevaluated.into_iter().peekable();
    for data in batches {
        let end = data.envelope.end_offset();
        // The offsets of a corrected read do not ascend. Its clients stop only at its end, so the order does not matter.
        while let Some(records) = unevaluated.next_if(|next| next.offsets.first() < Some(&end)) {
            frames.push(report(records));
        }
        frames.push((data.body_bytes(), Frame::Data(data)));
    }
    frames.extend(unevaluated.map(report));
    frames
}

fn progress(next: Offset, end: Offset) -> Frame {
    Frame::Progress(Progress { next, end })
}

/// The balance of a subscription's credit.
struct Account {
    credit: Credit,
    /// The part of the total in `returned` that has already been added to `credit`.
    counted: u64,
    /// The total credit that the client has returned since the start. The channel closes when no
    /// more will come.
    returned: watch::Receiver<u64>,
}

impl Account {
    /// Waits until the credit allows sending `bytes`, and returns the available credit, at least 1.
    /// Returns `None` if the client lacks the credit and will return no more.
    async fn wait_for(&mut self, bytes: u64) -> Option<u64> {
        loop {
            let returned = *self.returned.borrow_and_update();
            self.credit.give_back(returned - self.counted);
            self.counted = returned;
            if self.credit.allows(bytes) {
                return Some(self.credit.available().max(1));
            }
            if self.returned.changed().await.is_err() {
                return None;
            }
        }
    }
}
