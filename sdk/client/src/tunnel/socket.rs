//! A socket for quinn whose datagrams pass through two bounded queues instead of the network. A
//! full queue drops datagrams, as a router does, so QUIC slows down and retransmits them.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

/// The capacity of each queue, in datagrams. It is at most 4 MiB, a broker's largest window.
const QUEUE_DATAGRAMS: usize = 1024;
/// The most datagrams that quinn passes in one call.
const DATAGRAMS_PER_CALL: usize = 10;

/// The end of the queues that quinn uses.
#[derive(Debug)]
pub(super) struct QueueSocket {
    local: SocketAddr,
    /// The address that all datagrams seem to come from.
    remote: SocketAddr,
    outgoing: mpsc::Sender<Bytes>,
    incoming: Mutex<mpsc::Receiver<Bytes>>,
}

/// The end of the queues that the WebSocket uses. Both close when quinn drops its socket.
pub(super) struct Queues {
    pub(super) outgoing: mpsc::Receiver<Bytes>,
    pub(super) incoming: mpsc::Sender<Bytes>,
}

impl QueueSocket {
    /// Creates a socket that reports these addresses, and the other end of its queues.
    pub(super) fn new(local: SocketAddr, remote: SocketAddr) -> (Self, Queues) {
        let (to_broker, outgoing) = mpsc::channel(QUEUE_DATAGRAMS);
        let (incoming, from_broker) = mpsc::channel(QUEUE_DATAGRAMS);
        let socket = Self { local, remote, outgoing: to_broker, incoming: Mutex::new(from_broker) };
        (socket, Queues { outgoing, incoming })
    }
}

impl AsyncUdpSocket for QueueSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut rest = Bytes::copy_from_slice(transmit.contents);
        let datagram_bytes = transmit.segment_size.unwrap_or(rest.len());
        while !rest.is_empty() {
            let datagram = rest.split_to(datagram_bytes.min(rest.len()));
            // If the queue is full or the tunnel is closed, the datagram is lost.
            let _ = self.outgoing.try_send(datagram);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // A closed tunnel is only silent. The client learns of it by other means, and an error
        // would make quinn log one.
        let Poll::Ready(Some(datagram)) = self.incoming.lock().poll_recv(cx) else {
            return Poll::Pending;
        };
        let len = datagram.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&datagram[..len]);
        meta[0] = RecvMeta { addr: self.remote, len, stride: len, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    fn max_transmit_segments(&self) -> usize {
        DATAGRAMS_PER_CALL
    }

    /// False, so that quinn discovers the largest datagram that the broker's relay can pass on.
    fn may_fragment(&self) -> bool {
        false
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
