//! Reads requests and sends replies, within the memory budgets.
//!
//! Many clients send a whole pipeline before they read a reply. So **reading continues while replies are unsent**, for
//! as long as those get memory.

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

/// The memory of a queued chunk of replies, or of an item of a reply, apart from its bytes.
const OVERHEAD_BYTES: usize = 128;

pub(crate) struct Input {
    reader: ReadHalf<Box<dyn LinkStream>>,
    buffer: BytesMut,
    parser: Parser,
    /// Covers the requests that are incomplete or queued, once they are large.
    memory: Option<MemoryPermit>,
    /// The size of the next read. It grows while reads fill it.
    chunk_bytes: usize,
}

impl Input {
    pub(crate) fn new(reader: ReadHalf<Box<dyn LinkStream>>) -> Self {
        let (buffer, parser, memory) = Default::default();
        Self { reader, buffer, parser, memory, chunk_bytes: CHUNK_BYTES_MIN }
    }

    /// The next request that has arrived.
    pub(crate) fn next(&mut self, bytes_max: usize) -> Result<Option<Request>> {
        self.parser.next(&mut self.buffer, bytes_max)
    }

    /// Waits for more bytes, while a transaction holds `queued_bytes`. Returns false at the end of the stream.
    pub(crate) async fn fill(
        &mut self,
        budget: Option<&MemoryBudget>,
        queued_bytes: usize,
    ) -> Result<bool, Closed> {
        let held = queued_bytes + self.parser.held_bytes() + self.buffer.len();
        let Some(budget) = budget.filter(|_| held > UNRESERVED_BYTES) else {
            self.release_memory();
            return Ok(self.read().await);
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

    /// Frees the memory of the large requests that have run.
    pub(crate) fn release_memory(&mut self) {
        if self.memory.take().is_some() {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
    }

    /// Resolves if the client disconnects. Keeps what it sends meanwhile. Cancellation safe.
    pub(crate) async fn closed(&mut self) {
        while self.buffer.len() < UNRESERVED_BYTES {
            if !self.read().await {
                return;
            }
        }
        std::future::pending().await
    }

    async fn read(&mut self) -> bool {
        self.buffer.reserve(self.chunk_bytes);
        let mut reader = (&mut self.reader).take(self.chunk_bytes as u64);
        // Most clients leave without ending TLS, and some reset the connection.
        let read = reader.read_buf(&mut self.buffer).await.unwrap_or(0);
        self.chunk_bytes = (2 * read).clamp(CHUNK_BYTES_MIN, UNRESERVED_BYTES);
        read > 0
    }
}

type Chunk = (Vec<u8>, MemoryPermit);

/// Collects replies. A command that returns entries first asks whether there [is room](Self::has_room) for each.
pub(crate) struct Output {
    pub(crate) version: Version,
    encoded: Vec<u8>,
    chunks: mpsc::Sender<Chunk>,
    budget: MemoryBudget,
    memory: MemoryPermit,
    /// The bytes that `memory` covers, and those that the next reply has so far.
    reserved: usize,
    used: usize,
}

impl Output {
    /// Also returns the future that sends the replies. That ends once this is dropped and all are sent.
    pub(crate) fn new(
        mut writer: WriteHalf<Box<dyn LinkStream>>,
        budget: MemoryBudget,
    ) -> (Self, impl Future<Output = io::Result<()>>) {
        // The memory runs out first.
        let (chunks, mut queued) = mpsc::channel::<Chunk>(RESPONSE_BYTES_MAX / OVERHEAD_BYTES);
        let (version, encoded, reserved, used) = Default::default();
        let memory = budget.permit();
        let output =
            Self { version, encoded, chunks, budget: budget.clone(), memory, reserved, used };
        let sending = async move {
            while let Some((bytes, _memory)) = queued.recv().await {
                tcp::send(&mut writer, &bytes, &budget, || !queued.is_closed()).await?;
            }
            timeout(REPLY_DEADLINE, writer.shutdown()).await?
        };
        (output, sending)
    }

    pub(crate) fn push(&mut self, reply: impl Into<Reply>) {
        reply.into().encode(self.version, &mut self.encoded);
    }

    /// Whether enough is collected that it should be sent before the next command runs.
    pub(crate) fn is_due(&self) -> bool {
        self.reserved > 0 || self.encoded.len() >= UNRESERVED_BYTES
    }

    /// Sends the collected replies once they have memory, and frees what was reserved beyond that.
    pub(crate) async fn flush(&mut self) {
        if self.encoded.is_empty() && self.reserved == 0 {
            return;
        }
        let mut memory = std::mem::replace(&mut self.memory, self.budget.permit());
        (self.reserved, self.used) = (0, 0);
        if !self.encoded.is_empty() {
            let bytes = self.encoded.len() + OVERHEAD_BYTES;
            memory.shrink(bytes);
            memory.grow(bytes, 0).await;
            // This fails if the client has left, which also ends its input.
            let _ = self.chunks.send((std::mem::take(&mut self.encoded), memory)).await;
        }
    }

    /// Waits for the memory to read further from the log.
    pub(crate) async fn reserve(&mut self) {
        if self.used >= self.reserved && self.used < REPLY_BYTES_MAX {
            self.reserved = self.used + READ_BYTES;
            self.memory.grow_for_read(self.reserved).await;
        }
    }

    /// Waits for the memory to encode the next reply. Its last entry may exceed what was reserved.
    pub(crate) async fn cover_reply(&mut self) {
        if self.used > self.reserved + UNRESERVED_BYTES {
            self.reserved = self.used;
            self.memory.grow(self.reserved, 0).await;
        }
    }

    /// Counts an item of the next reply.
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.used += bytes + OVERHEAD_BYTES;
    }

    /// Whether the next reply may get another item.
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
