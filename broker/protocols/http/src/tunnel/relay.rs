//! Passes datagrams between a client's WebSocket and a broker's QUIC endpoint.
//!
//! The relay has no queues, only fixed buffers. While the client does not read, the UDP socket's
//! buffer fills and the kernel drops datagrams, which QUIC retransmits.
//!
//! Like quinn, the relay passes many datagrams in one system call where the kernel can do so
//! (*segmentation offload*). Those must have the same size, except that the last may be shorter.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::{FutureExt as _, SinkExt as _, StreamExt as _};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use logmill_wire::tunnel::DATAGRAM_BYTES_MAX;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_websockets::{Limits, Message, ServerBuilder, WebSocketStream};

use crate::limits;

/// The most bytes that the kernel delivers in one call.
const RECEIVE_BYTES: usize = 64 * 1024;
/// The most datagrams that are sent to the broker before other tasks get their turn. Together, they
/// fit in one system call, which takes less than 64 KiB.
const DATAGRAMS_PER_TURN: usize = 15;
/// The most Initial packets in a tunnel. One connection needs a few; more would be further
/// connections, which [`Handshakes`](super::Handshakes) could not count.
const INITIAL_PACKETS_MAX: u32 = 32;
/// The bit of a QUIC packet's first byte that is set in the *long header* of a handshake (RFC 9000,
/// section 17.2).
const LONG_HEADER: u8 = 0x80;
/// The bits of a long header's first byte that have the packet's type. Both are 0 in an Initial packet.
const PACKET_TYPE: u8 = 0x30;

type WebSocket = WebSocketStream<TokioIo<Upgraded>>;

/// The reason that a tunnel was closed, other than that the client closed it.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the upgrade failed: {0}")]
    Upgrade(#[from] hyper::Error),
    #[error(transparent)]
    WebSocket(#[from] tokio_websockets::Error),
    #[error("the UDP socket failed: {0}")]
    Udp(#[from] io::Error),
    #[error("the client sent text instead of a datagram")]
    Text,
    #[error("the client began more than one QUIC connection")]
    SeveralConnections,
    #[error("the tunnel is not used")]
    Idle,
}

/// The UDP side of one tunnel.
pub(super) struct Relay {
    /// The address that the broker sees in place of the client's.
    pub(super) address: SocketAddr,
    socket: UdpSocket,
    offload: UdpSocketState,
    broker: SocketAddr,
    /// Counts the tunnel toward its token's limit on handshakes. `None` once the broker has sent a
    /// packet that is not part of a handshake.
    handshake: Option<OwnedSemaphorePermit>,
    /// The number of Initial packets that the client has sent.
    initial_packets: u32,
    unsent: Batch,
}

/// Datagrams that one system call can send.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// The size of the first datagram.
    datagram_bytes: usize,
}

impl Batch {
    /// Whether a datagram of this size can be appended, if one call sends at most `datagrams_max`.
    fn has_room(&self, bytes: usize, datagrams_max: usize) -> bool {
        if self.bytes.is_empty() {
            return true;
        }
        let is_last_complete = self.bytes.len().is_multiple_of(self.datagram_bytes);
        let count = self.bytes.len() / self.datagram_bytes;
        is_last_complete && bytes <= self.datagram_bytes && count < datagrams_max
    }

    fn push(&mut self, datagram: &[u8]) {
        if self.bytes.is_empty() {
            self.datagram_bytes = datagram.len();
        }
        self.bytes.extend_from_slice(datagram);
    }
}

impl Relay {
    /// Opens a UDP socket for the QUIC endpoint at `broker`.
    pub(super) fn bind(broker: SocketAddr, handshake: OwnedSemaphorePermit) -> io::Result<Self> {
        let local: IpAddr = match broker.ip() {
            ip if ip.is_loopback() => ip,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = std::net::UdpSocket::bind((local, 0))?;
        // This also makes the socket nonblocking.
        let offload = UdpSocketState::new((&socket).into())?;
        Ok(Self {
            address: socket.local_addr()?,
            socket: UdpSocket::from_std(socket)?,
            offload,
            broker,
            handshake: Some(handshake),
            initial_packets: 0,
            unsent: Batch::default(),
        })
    }

    /// Waits for the upgrade to a WebSocket, and relays datagrams until that is closed.
    pub(super) async fn run(mut self, upgrade: OnUpgrade) -> Result<(), Error> {
        let upgraded =
            timeout(limits::HELLO_DEADLINE, upgrade).await.map_err(|_| Error::Idle)??;
        let one_datagram = Limits::default().max_payload_len(Some(DATAGRAM_BYTES_MAX.into()));
        let mut client = ServerBuilder::new().limits(one_datagram).serve(TokioIo::new(upgraded));

        let result = self.exchange(&mut client).await;
        // This sends the close frame. The client may already be gone.
        let _ = timeout(limits::GOODBYE_DEADLINE, client.close()).await;
        result
    }

    async fn exchange(&mut self, client: &mut WebSocket) -> Result<(), Error> {
        let mut received = vec![0; RECEIVE_BYTES];
        let mut last_received = Instant::now();
        let mut idle = Box::pin(sleep_until(last_received + self.silence_max()));
        loop {
            tokio::select! {
                message = client.next() => {
                    let Some(message) = message else { return Ok(()) };
                    self.pass_to_broker(message?, client).await?;
                }
                meta = self.receive(&mut received) => {
                    let meta = meta?;
                    self.pass_to_client(&received[..meta.len], meta.stride, client).await?;
                    last_received = Instant::now();
                }
                () = &mut idle => {
                    let deadline = last_received + self.silence_max();
                    if deadline <= Instant::now() {
                        return Err(Error::Idle);
                    }
                    idle.as_mut().reset(deadline);
                }
            }
        }
    }

    /// Returns how long the broker may send nothing before the tunnel is closed.
    fn silence_max(&self) -> Duration {
        if self.handshake.is_some() { limits::HELLO_DEADLINE } else { limits::TUNNEL_IDLE_TIMEOUT }
    }

    /// Sends the datagram of `first`, and those of the messages that have already arrived after it.
    async fn pass_to_broker(
        &mut self,
        first: Message,
        client: &mut WebSocket,
    ) -> Result<(), Error> {
        self.add(&first, client).await?;
        for _ in 1..DATAGRAMS_PER_TURN {
            // The end of the stream is seen again by the next read.
            let Some(Some(message)) = client.next().now_or_never() else { break };
            self.add(&message?, client).await?;
        }
        self.send().await?;
        // The QUIC endpoint may run on this thread, and must read before its socket overflows.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Adds the datagram of a message to those for the broker.
    async fn add(&mut self, message: &Message, client: &mut WebSocket) -> Result<(), Error> {
        if message.is_text() {
            return Err(Error::Text);
        }
        if !message.is_binary() {
            // The library has queued its response to this control frame. A client that sends pings
            // and never reads must not grow that queue.
            return Ok(client.flush().await?);
        }

        let datagram = &message.as_payload()[..];
        let Some(first_byte) = datagram.first() else { return Ok(()) };
        if first_byte & (LONG_HEADER | PACKET_TYPE) == LONG_HEADER {
            self.initial_packets += 1;
            if self.initial_packets > INITIAL_PACKETS_MAX {
                return Err(Error::SeveralConnections);
            }
        }

        if !self.unsent.has_room(datagram.len(), self.offload.max_gso_segments()) {
            self.send().await?;
        }
        self.unsent.push(datagram);
        Ok(())
    }

    /// Sends the unsent datagrams to the broker.
    async fn send(&mut self) -> io::Result<()> {
        let Batch { bytes, datagram_bytes } = &self.unsent;
        if bytes.is_empty() {
            return Ok(());
        }
        let transmit = Transmit {
            destination: self.broker,
            ecn: None,
            contents: bytes,
            segment_size: (bytes.len() > *datagram_bytes).then_some(*datagram_bytes),
            src_ip: None,
        };
        let send = || self.offload.send((&self.socket).into(), &transmit);
        self.socket.async_io(Interest::WRITABLE, send).await?;
        self.unsent.bytes.clear();
        Ok(())
    }

    /// Receives one or more datagrams from the broker into `buffer`, and discards those of any
    /// other sender. Can be canceled without losing any.
    async fn receive(&self, buffer: &mut [u8]) -> io::Result<RecvMeta> {
        loop {
            let mut meta = [RecvMeta::default()];
            let receive = || {
                self.offload.recv((&self.socket).into(), &mut [IoSliceMut::new(buffer)], &mut meta)
            };
            self.socket.async_io(Interest::READABLE, receive).await?;
            let [meta] = meta;
            if meta.addr == self.broker && meta.len > 0 {
                return Ok(meta);
            }
        }
    }

    /// Sends received datagrams of `datagram_bytes` each to the client, and waits until they are
    /// written. The HTTP connection's write timeout limits that wait.
    async fn pass_to_client(
        &mut self,
        datagrams: &[u8],
        datagram_bytes: usize,
        client: &mut WebSocket,
    ) -> Result<(), Error> {
        for datagram in datagrams.chunks(datagram_bytes) {
            if datagram[0] & LONG_HEADER == 0 {
                self.handshake = None;
            }
            client.feed(Message::binary(datagram.to_vec())).await?;
        }
        Ok(client.flush().await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_datagram_of_a_batch_may_be_shorter() {
        let mut batch = Batch::default();
        batch.push(&[0; 100]);
        assert!(!batch.has_room(101, 3));
        assert!(!batch.has_room(100, 1));
        assert!(batch.has_room(100, 3));

        batch.push(&[0; 60]);
        assert!(!batch.has_room(40, 3));
    }
}
