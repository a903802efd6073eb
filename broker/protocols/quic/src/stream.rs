//! Reads and writes the frames of a QUIC stream, with the encoding of [`logmill_wire`], memory
//! budgets and timeouts.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use logmill_service::{MemoryBudget, MemoryPermit, TransferDeadline, metrics};
use logmill_wire::limits::REPLY_BYTES_MAX;
use logmill_wire::{Accepts, Decoded, Decoder, ErrorCode, Fault, Frame, FrameBuffer, Message};
use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use tokio::time::timeout;

use crate::limits;

/// Why no more frames can be read from a stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadEnd {
    /// The bytes are not a valid frame.
    #[error(transparent)]
    Malformed(#[from] logmill_wire::Error),
    /// The stream ended within a frame.
    #[error("the stream ended in the middle of a frame")]
    Truncated,
    /// A frame did not arrive in time.
    #[error("a frame stalled for {} s, or arrived too slowly", limits::FRAME_DEADLINE.as_secs())]
    TimedOut,
    /// The memory of an incomplete frame was reclaimed for other clients.
    #[error(
        "the broker reclaimed the memory of an incomplete frame for other clients; send it again"
    )]
    Reclaimed,
    /// The client reset the stream or disconnected.
    #[error(transparent)]
    Disconnected(#[from] ReadError),
}

/// Reads the frames that a client sends on one stream.
pub(crate) struct FrameReader {
    stream: RecvStream,
    decoder: Decoder,
    /// The bytes that were received, but are not decoded yet.
    rest: Bytes,
    /// The timeout for the frame or upload that is arriving. `None` between frames, where a client
    /// may be idle.
    deadline: Option<TransferDeadline>,
}

impl FrameReader {
    pub(crate) fn new(stream: RecvStream, accepts: Accepts) -> Self {
        Self { stream, decoder: Decoder::new(accepts), rest: Bytes::new(), deadline: None }
    }

    /// Sets which frames are accepted from now on.
    pub(crate) fn accept(&mut self, accepts: Accepts) {
        self.decoder.accept(accepts);
    }

    /// Waits for the first byte of a frame. Returns `false` at the end of the stream.
    async fn has_frame(&mut self) -> Result<bool, ReadEnd> {
        while self.rest.is_empty() && self.decoder.is_between_frames() {
            if !self.fetch().await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the next frame. Returns `None` at the end of the stream. This method is cancellation
    /// safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, ReadEnd> {
        if !self.has_frame().await? {
            return Ok(None);
        }
        loop {
            if let Some(frame) = self.decode()? {
                return Ok(Some(frame));
            }
            self.fetch_more().await?;
        }
    }

    /// Like [`next`](Self::next), but reserves memory in `budget` as the frame's bytes arrive, once
    /// there are at least `uncharged` of them. The returned permit does not cover the bytes that
    /// completed the frame, so the caller must grow it.
    pub(crate) async fn next_within(
        &mut self,
        budget: &MemoryBudget,
        uncharged: usize,
    ) -> Result<Option<(Frame, MemoryPermit)>, ReadEnd> {
        if !self.has_frame().await? {
            return Ok(None);
        }
        let mut memory = budget.permit();
        loop {
            if let Some(frame) = self.decode()? {
                return Ok(Some((frame, memory)));
            }
            let (bytes, missing) = self.decoder.incomplete();
            if bytes >= uncharged {
                memory.grow(bytes, missing).await;
            }
            tokio::select! {
                biased;
                more = self.fetch_more() => more?,
                () = memory.evicted() => return Err(ReadEnd::Reclaimed),
            }
        }
    }

    /// The size of the next chunk of the stream that has arrived and is not decoded yet, or 0 if
    /// there is none. Never waits.
    pub(crate) fn waiting_bytes(&mut self) -> Result<usize, ReadEnd> {
        if self.rest.is_empty()
            && let Poll::Ready(Err(end)) =
                pin!(self.fetch()).poll(&mut Context::from_waker(Waker::noop()))
        {
            return Err(end);
        }
        Ok(self.rest.len())
    }

    /// Decodes the next frame from at most `bytes` of the [waiting bytes](Self::waiting_bytes), and
    /// subtracts the bytes that it has used from `bytes`. Returns `None` if they complete no frame.
    pub(crate) fn decode_within(&mut self, bytes: &mut usize) -> Result<Option<Frame>, ReadEnd> {
        let mut part = self.rest.slice(..*bytes);
        let decoded = self.decoder.feed(&mut part);
        self.rest.advance(*bytes - part.len());
        *bytes = part.len();
        self.frame_of(decoded)
    }

    fn decode(&mut self) -> Result<Option<Frame>, ReadEnd> {
        let decoded = self.decoder.feed(&mut self.rest);
        self.frame_of(decoded)
    }

    fn frame_of(&mut self, decoded: Decoded) -> Result<Option<Frame>, ReadEnd> {
        match decoded {
            Decoded::Frame(frame) => {
                self.deadline = None;
                Ok(Some(frame))
            }
            Decoded::Malformed(error) => Err(error.into()),
            Decoded::Incomplete => Ok(None),
        }
    }

    /// Waits for more of the current frame.
    async fn fetch_more(&mut self) -> Result<(), ReadEnd> {
        if self.fetch_in_time().await? { Ok(()) } else { Err(ReadEnd::Truncated) }
    }

    /// Like [`fetch`](Self::fetch), but fails if the current frame or upload has stalled.
    async fn fetch_in_time(&mut self) -> Result<bool, ReadEnd> {
        let mut deadline =
            self.deadline.clone().unwrap_or_else(|| TransferDeadline::new(limits::FRAME_DEADLINE));
        let is_open = deadline.wait(self.fetch()).await.map_err(|_| ReadEnd::TimedOut)??;
        deadline.advance(self.rest.len());
        self.deadline = Some(deadline);
        Ok(is_open)
    }

    /// Reads the next chunk of the raw bytes that follow the last frame. Returns `None` at the end
    /// of the stream.
    pub(crate) async fn raw(&mut self) -> Result<Option<Bytes>, ReadEnd> {
        if self.rest.is_empty() && !self.fetch_in_time().await? {
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.rest)))
    }

    /// Stops reading and sends the error code to the client.
    pub(crate) fn stop(&mut self, code: ErrorCode) {
        // Fails if the stream is already closed.
        let _ = self.stream.stop(VarInt::from_u32(code.number().into()));
    }

    /// Reads more bytes into `rest`, which must be empty. Returns `false` at the end of the stream.
    async fn fetch(&mut self) -> Result<bool, ReadEnd> {
        let chunk = self.stream.read_chunk(limits::STREAM_WINDOW_BYTES as usize, true).await?;
        let Some(chunk) = chunk else { return Ok(false) };
        self.rest = chunk.bytes;
        Ok(true)
    }
}

/// Writes the frames that the broker sends on one stream.
pub(crate) struct FrameWriter {
    stream: SendStream,
    queue: FrameBuffer,
}

impl FrameWriter {
    pub(crate) fn new(stream: SendStream) -> Self {
        Self { stream, queue: FrameBuffer::default() }
    }

    /// Queues a frame for the next [`flush`](Self::flush).
    pub(crate) fn push(&mut self, frame: &Frame) {
        if let Err(error) = self.queue.push(frame) {
            // Only a reply can exceed the limit of its type.
            let fault = Frame::Fault(Fault::new(ErrorCode::Internal, error.to_string()));
            self.queue.push(&fault).expect("fault text is truncated to its limit");
        }
    }

    /// The number of bytes that are queued for the next [`flush`](Self::flush).
    pub(crate) fn buffered(&self) -> usize {
        self.queue.bytes()
    }

    /// Sends the queued frames, waiting while the client's window is full. Cancel safe: data is
    /// removed from the queue as it is sent.
    pub(crate) async fn flush(&mut self) -> Result<(), WriteError> {
        let chunks = self.queue.chunks();
        self.stream.write_all_chunks(chunks).await?;
        chunks.clear();
        Ok(())
    }

    /// Like [`flush`](Self::flush), but resets the stream and fails if the client stalls.
    pub(crate) async fn flush_in_time(&mut self) -> Result<(), WriteError> {
        let mut deadline = TransferDeadline::new(limits::REPLY_DEADLINE);
        let chunks = self.queue.chunks();
        while !chunks.is_empty() {
            let Ok(written) = deadline.wait(self.stream.write_chunks(chunks)).await else {
                self.stream.reset(VarInt::from_u32(ErrorCode::Overloaded.number().into()))?;
                return Err(WriteError::ClosedStream);
            };
            let written = written?;
            deadline.advance(written.bytes);
            chunks.retain(|chunk| !chunk.is_empty());
        }
        Ok(())
    }

    /// Waits until the client stops receiving or disconnects.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + use<> {
        let stopped = self.stream.stopped();
        async {
            // The reason doesn't matter.
            let _ = stopped.await;
        }
    }

    /// Sends one frame.
    pub(crate) async fn send(&mut self, frame: &Frame) -> Result<(), WriteError> {
        self.push(frame);
        self.flush().await
    }

    /// Sends a message as a reply, in pages if it is longer than a frame. Fails if the client doesn't
    /// receive them in time.
    pub(crate) async fn reply(&mut self, message: &impl Message) -> Result<(), WriteError> {
        match message.to_bytes() {
            Ok(bytes) => self.reply_bytes(bytes).await,
            Err(error) => {
                let fault = Fault::new(ErrorCode::Internal, error.to_string());
                self.send(&Frame::Fault(fault)).await
            }
        }
    }

    /// As [`reply`](Self::reply), with an encoded message.
    pub(crate) async fn reply_bytes(&mut self, mut bytes: Bytes) -> Result<(), WriteError> {
        loop {
            let is_last = bytes.len() <= REPLY_BYTES_MAX;
            let page = bytes.split_to(bytes.len().min(REPLY_BYTES_MAX));
            let frame = if is_last { Frame::Reply(page) } else { Frame::Page(page) };
            self.push(&frame);
            self.flush_in_time().await?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Finishes the stream and waits until the client has received everything, disconnects or times
    /// out.
    pub(crate) async fn finish(mut self) {
        if self.stream.finish().is_ok() {
            // Nothing is left to do in any of these cases.
            let _ = timeout(limits::REPLY_DEADLINE, self.stream.stopped()).await;
        }
    }

    /// Ends the stream with an error.
    pub(crate) async fn reject(mut self, fault: Fault) {
        metrics::fault(fault.code);
        let frame = Frame::Fault(fault);
        let sent = timeout(limits::REPLY_DEADLINE, self.send(&frame)).await;
        if sent.is_ok_and(|sent| sent.is_ok()) {
            self.finish().await;
        }
    }
}
