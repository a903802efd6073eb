//! The outgoing bytes of a connection.
//!
//! Adding frames never waits, so their order is that of the decisions. Whoever causes frames waits for
//! room beforehand. All that accumulates during one write is sent in the next.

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
pub(crate) struct Outbox(watch::Sender<Unsent>);

#[derive(Default)]
struct Unsent {
    bytes: Vec<u8>,
    /// The part of `bytes` that `permits` cover.
    delivery_bytes: usize,
    permits: Vec<MemoryPermit>,
    /// The longest silence towards the client.
    heartbeat: Option<Duration>,
    /// Whether no further frame will be sent.
    is_closed: bool,
}

impl Outbox {
    pub(crate) fn method(&self, channel: u16, method: AMQPClass) {
        let mut frames = Vec::new();
        frame::put_method(&mut frames, channel, method);
        self.push(frames, None);
    }

    /// Adds whole frames. Deliveries come with a permit, which is held until they are sent.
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

    /// From the next frame on, sends a heartbeat after each silence of this length.
    pub(crate) fn set_heartbeat(&self, silence: Option<Duration>) {
        self.0.send_modify(|unsent| unsent.heartbeat = silence);
    }

    /// Accepts no further frames. The stream ends after the present ones.
    pub(crate) fn close(&self) {
        self.0.send_modify(|unsent| unsent.is_closed = true);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.borrow().is_closed
    }

    /// Waits until records may be leased. That is never the case once it is closed.
    pub(crate) async fn room_for_deliveries(&self) {
        let max = limits::UNSENT_DELIVERY_BYTES_MAX;
        self.wait(|unsent| !unsent.is_closed && unsent.bytes.len() < max).await;
    }

    /// Waits until requests may be read. Deliveries do not count: their client may be unable to read before
    /// it has sent its acknowledgments.
    pub(crate) async fn room_for_replies(&self) {
        let max = limits::UNSENT_REPLY_BYTES_MAX;
        self.wait(|unsent| unsent.is_closed || unsent.bytes.len() - unsent.delivery_bytes < max)
            .await;
    }

    async fn wait(&self, is_ready: impl FnMut(&Unsent) -> bool) {
        // This handle keeps the channel open.
        let _ = self.0.subscribe().wait_for(is_ready).await;
    }

    /// Sends frames and heartbeats until it is closed. An error closes it.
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
                (taken.heartbeat, taken.is_closed) = (unsent.heartbeat, unsent.is_closed);
                std::mem::swap(unsent, &mut taken);
            });
            tcp::send(&mut writer, &taken.bytes, memory).await.inspect_err(|_| self.close())?;
            if taken.is_closed {
                return writer.shutdown().await;
            }
        }
    }
}
