//! The outgoing bytes of a connection.
//!
//! Adding frames never blocks, so they are sent in the order in which they were added. For
//! backpressure, a task waits for capacity before it does work that results in frames. The frames
//! that accumulate during one write are sent together in the next.

use std::io;
use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use logmill_service::{MemoryBudget, MemoryPermit, tcp};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::{frame, limits};

/// A handle on the unsent frames of one connection.
#[derive(Clone, Default)]
pub(crate) struct SendBuffer(watch::Sender<Unsent>);

/// The frames that wait for the next write, and the settings of the writer.
#[derive(Default)]
struct Unsent {
    bytes: Vec<u8>,
    /// How many of the unsent bytes belong to deliveries, whose memory is covered by permits.
    delivery_bytes: usize,
    /// The memory permits of the deliveries in `bytes`, which are released once those are written.
    permits: Vec<MemoryPermit>,
    /// The idle time after which a heartbeat is sent; `None` sends none.
    heartbeat: Option<Duration>,
    /// Whether the buffer accepts no further frames.
    is_closed: bool,
}

impl SendBuffer {
    /// Adds the frame of a `method` on `channel`.
    pub(crate) fn method(&self, channel: u16, method: AMQPClass) {
        let mut frames = Vec::new();
        frame::put_method(&mut frames, channel, method);
        self.push(frames, None);
    }

    /// Adds whole encoded `frames`, unless the buffer is closed. Deliveries come with a memory
    /// `permit`, which is held until they are sent.
    pub(crate) fn push(&self, frames: Vec<u8>, permit: Option<MemoryPermit>) {
        if frames.is_empty() {
            return;
        }
        self.0.send_modify(|unsent| {
            if unsent.is_closed {
                return;
            }
            if let Some(permit) = permit {
                unsent.delivery_bytes += frames.len();
                unsent.permits.push(permit);
            }
            if unsent.bytes.is_empty() {
                unsent.bytes = frames;
            } else {
                unsent.bytes.extend_from_slice(&frames);
            }
        });
    }

    /// Sets the idle time after which a heartbeat is sent. It takes effect after the next frame.
    pub(crate) fn set_heartbeat(&self, idle_time: Option<Duration>) {
        self.0.send_modify(|unsent| unsent.heartbeat = idle_time);
    }

    /// Discards frames that are added from now on. The stream is shut down once the buffered frames
    /// are sent.
    pub(crate) fn close(&self) {
        self.0.send_modify(|unsent| unsent.is_closed = true);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.borrow().is_closed
    }

    /// Waits until consumers may lease more records. Never returns once the buffer is closed.
    pub(crate) async fn wait_for_delivery_capacity(&self) {
        let max = limits::UNSENT_DELIVERY_BYTES_MAX;
        self.wait(|unsent| !unsent.is_closed && unsent.bytes.len() < max).await;
    }

    /// Waits until more requests may be read. Buffered deliveries do not count, because the client
    /// may be unable to read them before it has sent its acknowledgments.
    pub(crate) async fn wait_for_reply_capacity(&self) {
        let max = limits::UNSENT_REPLY_BYTES_MAX;
        self.wait(|unsent| unsent.is_closed || unsent.bytes.len() - unsent.delivery_bytes < max)
            .await;
    }

    /// Waits until `is_ready` returns true for the buffer's state.
    async fn wait(&self, is_ready: impl FnMut(&Unsent) -> bool) {
        // This cannot fail, because `self` is a sender of the watch channel.
        let _ = self.0.subscribe().wait_for(is_ready).await;
    }

    /// Writes the buffered frames and heartbeats to `writer` until the buffer is closed and empty.
    /// A write error closes the buffer. The write also fails if the client stops reading while
    /// others wait for `memory`.
    pub(crate) async fn write_to(
        &self,
        mut writer: impl AsyncWrite + Unpin,
        memory: &MemoryBudget,
    ) -> io::Result<()> {
        loop {
            let heartbeat = self.0.borrow().heartbeat;
            let ready = self.wait(|unsent| unsent.is_closed || !unsent.bytes.is_empty());
            if timeout(heartbeat.unwrap_or(Duration::MAX), ready).await.is_err() {
                self.push(frame::HEARTBEAT.to_vec(), None);
            }

            let mut taken = Unsent::default();
            self.0.send_modify(|unsent| {
                taken.heartbeat = unsent.heartbeat;
                taken.is_closed = unsent.is_closed;
                std::mem::swap(unsent, &mut taken);
            });

            tcp::send(&mut writer, &taken.bytes, memory, || !self.is_closed())
                .await
                .inspect_err(|_| self.close())?;
            if taken.is_closed {
                return timeout(limits::REPLY_DEADLINE, writer.shutdown()).await?;
            }
        }
    }
}
