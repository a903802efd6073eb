//! Relays that slow down an object store, and break the link between two brokers.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::{Rng, pause};

const BUFFER_BYTES: usize = 65_536;
/// Chunks of one connection that wait for their delay.
const CHUNKS_MAX: usize = 256;

/// A TCP relay that delays each request by 20 to 50 ms, until it is dropped.
#[derive(Debug)]
pub struct SlowRelay {
    /// The address on which the relay listens.
    pub address: SocketAddr,
    extra_delay: Arc<Mutex<Duration>>,
    _tasks: JoinSet<()>,
}

impl SlowRelay {
    /// Starts a relay to a server.
    pub async fn to(server: SocketAddr, mut rng: Rng) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let extra_delay = Arc::default();
        let shared_delay = Arc::clone(&extra_delay);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(delay(client, server, rng.fork(), Arc::clone(&shared_delay)));
            }
        });
        Self { address, extra_delay, _tasks: tasks }
    }

    /// Delays the following requests by this much more.
    pub fn set_extra_delay(&self, delay: Duration) {
        *self.extra_delay.lock().unwrap() = delay;
    }
}

/// Relays one connection until either side closes it. A request arrives even if its client has given up.
async fn delay(
    mut client: TcpStream,
    server: SocketAddr,
    mut rng: Rng,
    extra_delay: Arc<Mutex<Duration>>,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    // The delays of a request's chunks overlap.
    let (chunks, mut waiting) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let receive = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
            let due = Instant::now()
                + Duration::from_millis(rng.between(20, 50))
                + *extra_delay.lock().unwrap();
            chunks.send((due, buffer[..length].to_vec())).await.unwrap();
        }
        let extra_delay = *extra_delay.lock().unwrap();
        pause(extra_delay).await;
    };
    let send = async {
        while let Some((due, chunk)) = waiting.recv().await {
            pause(due.saturating_duration_since(Instant::now())).await;
            if to_server.write_all(&chunk).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = receive => {}
        () = send => {}
        _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
    }
    Ok(())
}

/// A TCP relay for one connection that counts its round trips, whatever the speed of the machine:
/// it passes on what the server sends only once neither side sends more.
#[derive(Debug)]
pub struct LockstepRelay {
    /// The address on which the relay listens.
    pub address: SocketAddr,
    round_trips: Arc<AtomicU64>,
    _tasks: JoinSet<std::io::Result<()>>,
}

impl LockstepRelay {
    /// The silence that ends a round trip.
    const SILENCE: Duration = Duration::from_millis(300);

    /// Starts a relay to a server.
    pub async fn to(server: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut server = TcpStream::connect(server).await.unwrap();
        let round_trips = Arc::<AtomicU64>::default();
        let counter = Arc::clone(&round_trips);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let (mut client, _) = listener.accept().await?;
            let mut request = vec![0; BUFFER_BYTES];
            let mut responses = Vec::new();
            loop {
                tokio::select! {
                    biased;
                    read = client.read(&mut request) => match read? {
                        0 => return Ok(()),
                        length => server.write_all(&request[..length]).await?,
                    },
                    Ok(1..) = server.read_buf(&mut responses) => {}
                    () = pause(Self::SILENCE), if !responses.is_empty() => {
                        counter.fetch_add(1, Ordering::Relaxed);
                        client.write_all(&std::mem::take(&mut responses)).await?;
                    }
                }
            }
        });
        Self { address, round_trips, _tasks: tasks }
    }

    /// The round trips since the last call.
    #[must_use]
    pub fn take_round_trips(&self) -> u64 {
        self.round_trips.swap(0, Ordering::Relaxed)
    }
}

/// A UDP relay at the address that a broker advertises, until it is dropped.
#[derive(Debug)]
pub struct PeerRelay {
    filter: Arc<Filter>,
    _tasks: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Filter {
    blocked: Mutex<Option<SocketAddr>>,
    dropped: AtomicU64,
}

impl Filter {
    fn passes(&self, peer: SocketAddr) -> bool {
        let is_blocked = *self.blocked.lock().unwrap() == Some(peer);
        self.dropped.fetch_add(is_blocked.into(), Ordering::Relaxed);
        !is_blocked
    }
}

impl PeerRelay {
    /// Starts to relay the packets for `advertised` to `listen`.
    pub async fn start(advertised: SocketAddr, listen: SocketAddr) -> Self {
        let front = Arc::new(UdpSocket::bind(advertised).await.unwrap());
        let filter = Arc::new(Filter::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(relay_packets(front, listen, Arc::clone(&filter)));
        Self { filter, _tasks: tasks }
    }

    /// Drops the packets from and to the broker that listens at `peer`, which is also where its links come from.
    pub fn block(&self, peer: SocketAddr) {
        *self.filter.blocked.lock().unwrap() = Some(peer);
    }

    /// Relays all packets again, and returns how many were dropped.
    #[must_use]
    pub fn unblock(&self) -> u64 {
        *self.filter.blocked.lock().unwrap() = None;
        self.filter.dropped.swap(0, Ordering::Relaxed)
    }
}

/// Relays packets both ways, with a socket toward the broker for each peer. One that can't be sent is lost.
async fn relay_packets(front: Arc<UdpSocket>, listen: SocketAddr, filter: Arc<Filter>) {
    let mut peers = HashMap::<SocketAddr, Arc<UdpSocket>>::new();
    let mut replies = JoinSet::new();
    let mut packet = vec![0; BUFFER_BYTES];
    loop {
        let Ok((length, peer)) = front.recv_from(&mut packet).await else { continue };
        if !filter.passes(peer) {
            continue;
        }
        let back = peers.entry(peer).or_insert_with(|| {
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            socket.set_nonblocking(true).unwrap();
            let back = Arc::new(UdpSocket::from_std(socket).unwrap());
            let (from, front, filter) =
                (Arc::clone(&back), Arc::clone(&front), Arc::clone(&filter));
            replies.spawn(async move {
                let mut packet = vec![0; BUFFER_BYTES];
                while let Ok((length, _)) = from.recv_from(&mut packet).await {
                    if filter.passes(peer) {
                        let _ = front.send_to(&packet[..length], peer).await;
                    }
                }
            });
            back
        });
        let _ = back.send_to(&packet[..length], listen).await;
    }
}
