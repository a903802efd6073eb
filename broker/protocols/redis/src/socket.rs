//! Reads the requests and sends the replies of a connection, within the broker's memory budgets.
//!
//! Many clients send a whole pipeline before they read a reply. So **reading continues while
//! replies are unsent**, for as long as those get memory.

use std::io;

use bytes::BytesMut;
use logmill_service::{LinkStream, MemoryBudget, MemoryPermit, tcp};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::error::{Closed, Result};
use crate::limits::{
    CHUNK_BYTES_MIN, FRAME_DEADLINE, READ_BYTES, REPLY_BYTES_MAX, REPLY_DEADLINE,
    RESPONSE_BYTES_MAX, UNRESERVED_BYTES,
};
use crate::resp::{Parser, Reply, Request, Version};

/// The estimated memory of a queued chunk of replies, or of one item of a reply, in addition to its
/// encoded bytes.
const OVERHEAD_BYTES: usize = 128;

/// Reads a connection's bytes, and parses them into requests.
pub(crate) struct Input {
    reader: ReadHalf<Box<dyn LinkStream>>,
    buffer: BytesMut,
    parser: Parser,
    /// The memory reserved for the incomplete request and the queued transaction; `None` while
    /// those are within [`UNRESERVED_BYTES`].
    memory: Option<MemoryPermit>,
    /// The maximum size of the next read from the socket, in bytes. It grows while reads fill it.
    chunk_bytes: usize,
}

impl Input {
    pub(crate) fn new(reader: ReadHalf<Box<dyn LinkStream>>) -> Self {
        Self {
            reader,
            buffer: BytesMut::new(),
            parser: Parser::default(),
            memory: None,
            chunk_bytes: CHUNK_BYTES_MIN,
        }
    }

    /// Returns the next request if all of it has arrived. Fails if it is malformed or exceeds
    /// `bytes_max`.
    pub(crate) fn next(&mut self, bytes_max: usize) -> Result<Option<Request>> {
        self.parser.next(&mut self.buffer, bytes_max)
    }

    /// Waits for more bytes, and returns `false` at the end of the stream.
    ///
    /// If the incomplete request and the `queued_bytes` of a transaction are large, this first
    /// reserves their memory from `budget`, and the client must then keep sending. `budget` is
    /// `None` before the client has authenticated.
    pub(crate) async fn fill(
        &mut self,
        budget: Option<&MemoryBudget>,
        queued_bytes: usize,
    ) -> Result<bool, Closed> {
        let held = queued_bytes + self.parser.held_bytes() + self.buffer.len();
        let budget = match budget {
            Some(budget) if held > UNRESERVED_BYTES => budget,
            _ => {
                self.release_memory();
                return Ok(self.read().await);
            }
        };

        let mut memory = self.memory.take().unwrap_or_else(|| budget.permit());
        memory.shrink(held);
        memory.grow(held, self.parser.missing_bytes(&self.buffer)).await;
        let is_open = tokio::select! {
            read = timeout(FRAME_DEADLINE, self.read()) => read.map_err(|_| Closed::Incomplete)?,
            () = memory.evicted() => return Err(Closed::Incomplete),
        };
        self.memory = Some(memory);
        Ok(is_open)
    }

    /// Frees the memory that was reserved for large requests, and shrinks the buffer to its unread
    /// bytes.
    pub(crate) fn release_memory(&mut self) {
        if self.memory.take().is_some() {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
    }

    /// Waits until the client disconnects, and buffers what it sends in the meantime. Once that
    /// reaches [`UNRESERVED_BYTES`], this stops reading and never returns. This is cancellation
    /// safe.
    pub(crate) async fn closed(&mut self) {
        while self.buffer.len() < UNRESERVED_BYTES {
            if !self.read().await {
                return;
            }
        }
        std::future::pending().await
    }

    /// Reads once from the socket into the buffer. Returns `false` at the end of the stream, or
    /// after an error.
    async fn read(&mut self) -> bool {
        self.buffer.reserve(self.chunk_bytes);
        let mut reader = (&mut self.reader).take(self.chunk_bytes as u64);
        // Most clients leave without ending TLS, and some reset the connection.
        let read = reader.read_buf(&mut self.buffer).await.unwrap_or(0);
        self.chunk_bytes = (2 * read).clamp(CHUNK_BYTES_MIN, UNRESERVED_BYTES);
        read > 0
    }
}

/// Encoded replies that wait to be sent, and the permit for their memory.
type Chunk = (Vec<u8>, MemoryPermit);

/// Collects the replies of a connection, and passes them on for sending. A command that returns
/// entries checks for each whether the reply [has room](Self::has_room).
pub(crate) struct Output {
    pub(crate) version: Version,
    /// The replies since the last [`flush`](Self::flush).
    encoded: Vec<u8>,
    /// Passes flushed replies to the future that writes them to the socket.
    chunks: mpsc::Sender<Chunk>,
    budget: MemoryBudget,
    /// The memory that is reserved for the replies since the last flush.
    memory: MemoryPermit,
    /// The size of the memory that is reserved for the replies since the last flush, in bytes.
    reserved: usize,
    /// The number of bytes that the items of the reply in progress occupy so far.
    used: usize,
}

impl Output {
    /// Creates the output of a connection, and the future that writes its replies to `writer`. That
    /// future ends once the output is dropped and all replies are sent.
    pub(crate) fn new(
        mut writer: WriteHalf<Box<dyn LinkStream>>,
        budget: MemoryBudget,
    ) -> (Self, impl Future<Output = io::Result<()>>) {
        // With this capacity, the memory budget runs out before the channel is full.
        let (chunks, mut queued) = mpsc::channel::<Chunk>(RESPONSE_BYTES_MAX / OVERHEAD_BYTES);
        let output = Self {
            version: Version::default(),
            encoded: Vec::new(),
            chunks,
            budget: budget.clone(),
            memory: budget.permit(),
            reserved: 0,
            used: 0,
        };

        let sending = async move {
            while let Some((bytes, _memory)) = queued.recv().await {
                tcp::send(&mut writer, &bytes, &budget, || !queued.is_closed()).await?;
            }
            timeout(REPLY_DEADLINE, writer.shutdown()).await?
        };
        (output, sending)
    }

    /// Encodes `reply`, to be sent with the next flush.
    pub(crate) fn push(&mut self, reply: impl Into<Reply>) {
        reply.into().encode(self.version, &mut self.encoded);
    }

    /// Whether the collected replies are so large that they should be flushed before the next
    /// command runs.
    pub(crate) fn is_due(&self) -> bool {
        self.reserved > 0 || self.encoded.len() >= UNRESERVED_BYTES
    }

    /// Queues the collected replies for sending once they have memory, and frees what was reserved
    /// beyond that.
    pub(crate) async fn flush(&mut self) {
        if self.encoded.is_empty() && self.reserved == 0 {
            return;
        }
        let mut memory = std::mem::replace(&mut self.memory, self.budget.permit());
        self.reserved = 0;
        self.used = 0;
        if !self.encoded.is_empty() {
            let bytes = self.encoded.len() + OVERHEAD_BYTES;
            memory.shrink(bytes);
            memory.grow(bytes, 0).await;
            // This fails if the client has left, which also ends its input.
            let _ = self.chunks.send((std::mem::take(&mut self.encoded), memory)).await;
        }
    }

    /// Waits until the reply in progress has memory for the entries of another read from the log.
    /// Does nothing if it has reserved memory left, or has reached [`REPLY_BYTES_MAX`].
    pub(crate) async fn reserve(&mut self) {
        if self.used >= self.reserved && self.used < REPLY_BYTES_MAX {
            self.reserved = self.used + READ_BYTES;
            self.memory.grow_for_read(self.reserved).await;
        }
    }

    /// Waits for the memory to encode the reply in progress, whose last entry may have exceeded
    /// what was reserved by far.
    pub(crate) async fn cover_reply(&mut self) {
        if self.used > self.reserved + UNRESERVED_BYTES {
            self.reserved = self.used;
            self.memory.grow(self.reserved, 0).await;
        }
    }

    /// Counts an item of this many encoded `bytes` toward the size of the reply in progress.
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.used += bytes + OVERHEAD_BYTES;
    }

    /// Whether the reply in progress may get another item. Reserves more memory if that is
    /// necessary and possible without waiting.
    pub(crate) fn has_room(&mut self) -> bool {
        let wanted = self.used + READ_BYTES;
        if self.used >= self.reserved
            && self.used < REPLY_BYTES_MAX
            && self.memory.try_add(wanted - self.reserved)
        {
            self.reserved = wanted;
        }
        self.used < self.reserved
    }
}
