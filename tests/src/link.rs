//! An unreliable link to a broker: it loses, delays and reorders packets, drops all of them, or changes the address
//! that they come from.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use logmill_client::{ConnectOptions, Trust};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::{Broker, Rng, pause};

const PACKET_BYTES_MAX: usize = 65_536;
/// The bit of the first byte that marks a packet of the handshake.
const LONG_HEADER: u8 = 0x80;

/// The properties of a link, in each direction.
#[derive(Debug, Clone, Copy)]
pub struct Quality {
    /// Percentage of lost packets.
    pub loss: u64,
    /// Minimum delay of a packet.
    pub delay: Duration,
    /// Maximum additional delay, so packets overtake each other.
    pub jitter: Duration,
}

/// A link to a broker, until it is dropped.
#[derive(Debug)]
pub struct Link {
    options: ConnectOptions,
    network: Arc<Network>,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
struct Network {
    quality: Quality,
    rng: Mutex<Rng>,
    is_cut: AtomicBool,
    /// How often the clients' addresses have changed.
    moves: AtomicUsize,
    /// Sends copies of packets from another address.
    copier: UdpSocket,
    /// Number of client sockets that have sent something.
    sockets: watch::Sender<usize>,
}

impl Link {
    /// Opens a link.
    pub async fn to(broker: &Broker, quality: Quality, rng: Rng) -> Self {
        let front = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = front.local_addr().unwrap();
        let file = broker.connection();
        let trust = Trust::Fingerprint(file.fingerprint);
        let options = ConnectOptions::new(address.to_string(), trust, broker.token());
        let network = Arc::new(Network {
            quality,
            rng: Mutex::new(rng),
            is_cut: AtomicBool::new(false),
            moves: AtomicUsize::new(0),
            copier: UdpSocket::bind("127.0.0.1:0").await.unwrap(),
            sockets: watch::Sender::new(0),
        });
        let mut tasks = JoinSet::new();
        let broker = file.address.parse().unwrap();
        tasks.spawn(forward(Arc::new(front), broker, Arc::clone(&network)));
        Self { options, network, _tasks: tasks }
    }

    /// The options to connect over the link.
    #[must_use]
    pub fn options(&self) -> ConnectOptions {
        self.options.clone()
    }

    /// Drops all packets, or stops doing so.
    pub fn set_cut(&self, is_cut: bool) {
        self.network.is_cut.store(is_cut, Ordering::Relaxed);
    }

    /// Gives each client a new source address, as in NAT rebinding.
    pub fn change_addresses(&self) {
        self.network.moves.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until a client connects from a new socket.
    pub async fn newcomer(&self) {
        let mut sockets = self.network.sockets.subscribe();
        // This fails if the link was dropped.
        let _ = sockets.changed().await;
    }
}

impl Network {
    /// Forwards a packet after its delay, unless it is lost.
    fn send(self: &Arc<Self>, packet: &[u8], from: &Arc<UdpSocket>, to: SocketAddr) {
        let Quality { loss, delay, jitter } = self.quality;
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_cut.load(Ordering::Relaxed) || rng.between(1, 100) <= loss {
            return;
        }
        let late = delay + rng.time_up_to(jitter);
        let packet = packet.to_vec();
        let from = Arc::clone(from);
        tokio::spawn(async move {
            pause(late).await;
            // A packet that can't be sent is lost.
            let _ = from.send_to(&packet, to).await;
        });
    }
}

/// Forwards packets both ways, with a socket towards the broker for each client socket.
async fn forward(front: Arc<UdpSocket>, broker: SocketAddr, network: Arc<Network>) {
    let mut clients = HashMap::new();
    let mut back = JoinSet::new();
    let mut packet = vec![0; PACKET_BYTES_MAX];
    loop {
        let Ok((length, client)) = front.recv_from(&mut packet).await else { continue };
        if !clients.contains_key(&client) {
            network.sockets.send_modify(|sockets| *sockets += 1);
        }
        let moves = network.moves.load(Ordering::Relaxed);
        if clients.get(&client).is_none_or(|(_, at)| *at != moves) {
            let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
            clients.insert(client, (Arc::clone(&socket), moves));
            let front = Arc::clone(&front);
            let network = Arc::clone(&network);
            back.spawn(async move {
                let mut packet = vec![0; PACKET_BYTES_MAX];
                loop {
                    if let Ok((length, _)) = socket.recv_from(&mut packet).await {
                        network.send(&packet[..length], &front, client);
                    }
                }
            });
        }
        // Simulates a replay attack on established connections. A copy that overtakes the first
        // packet of a handshake would take it over, which QUIC cannot prevent (RFC 9000, 21.2).
        if packet[0] & LONG_HEADER == 0 && packet[0].is_multiple_of(16) {
            // The copy may be lost.
            let _ = network.copier.send_to(&packet[..length], broker).await;
        }
        network.send(&packet[..length], &clients[&client].0, broker);
    }
}
