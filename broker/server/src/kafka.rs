//! The Kafka listener: connections, their limits, and frames. `logmill_kafka` answers the requests.
//!
//! A client may begin with TLS or without; beyond loopback it must. Until it has authenticated, it has a
//! deadline, may send only small requests, and can be displaced by newer connections. Afterwards it shares connection slots
//! and memory with the clients of other protocols.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::serve::Listener;
use bytes::{Bytes, BytesMut};
use logmill_engine::{BrokerView, Contents, Engine, Principal};
use logmill_kafka::{Answer, Later, Node, Reserved, Session};
use logmill_model::ShardId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{SetOnce, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;
use tracing::{Instrument as _, debug_span, info};

use crate::access::Access;
use crate::admission::{self, ConnectionPermit, Handshake, Handshakes};
use crate::broker::Broker;
use crate::config::split_host;
use crate::connection_file::reachable;
use crate::limits::{self, FRAME_DEADLINE, HELLO_DEADLINE, REPLY_DEADLINE};
use crate::memory_budget::{MemoryBudget, MemoryPermit};
use crate::process::{Owner, Process};

/// The first byte of a TLS connection. That of a request is 0, since none is so long.
const TLS_HANDSHAKE: u8 = 0x16;
/// How much of a frame is read at once.
const CHUNK_BYTES: usize = 64 * 1024;
/// How long a request may take after its client has gone. Those that wait for something end.
const GONE_WAIT: Duration = Duration::from_millis(500);
/// A client that accepts no byte of a response for this long is stalled.
const STALL_TIME: Duration = Duration::from_secs(1);

/// Where clients reach the broker: this host and port, or the address of their connection.
pub(crate) type Advertised = Option<(String, u16)>;

/// Accepts connections until the process stops.
pub(crate) async fn serve(
    process: Arc<Process>,
    mut listener: TcpListener,
    tls: watch::Receiver<Arc<rustls::ServerConfig>>,
    advertised: Advertised,
) {
    let mut clients = JoinSet::new();
    let handshakes = Handshakes::default();
    loop {
        tokio::select! {
            biased;
            () = process.ending() => break,
            Some(_) = clients.join_next() => {}
            (stream, peer) = Listener::accept(&mut listener) => {
                let visitor = Visitor::new(&handshakes, peer);
                let acceptor = TlsAcceptor::from(Arc::clone(&tls.borrow()));
                let (process, advertised) = (Arc::clone(&process), advertised.clone());
                let served = async move {
                    if let Err(reason) = accept(&process, stream, visitor, acceptor, advertised).await {
                        info!(%peer, reason, "Kafka connection closed");
                    }
                };
                clients.spawn(served.instrument(debug_span!("kafka", %peer)));
            }
        }
    }
    // Requests in flight get their answers.
    let _ =
        timeout(limits::GOODBYE_DEADLINE, async { while clients.join_next().await.is_some() {} })
            .await;
}

/// A connection that has not authenticated.
struct Visitor {
    peer: SocketAddr,
    handshake: Handshake,
    deadline: Instant,
}

impl Visitor {
    fn new(all: &Handshakes, peer: SocketAddr) -> Self {
        let handshake =
            Handshake::begin(all, admission::host(peer.ip()), limits::KAFKA_HANDSHAKES_MAX);
        Self { peer, handshake, deadline: Instant::now() + limits::AUTHENTICATION_DEADLINE }
    }

    /// Runs a step of the handshake, unless the deadline passes or the connection is displaced.
    async fn step<T>(&self, step: impl Future<Output = T>) -> Result<T, &'static str> {
        tokio::select! {
            done = step => Ok(done),
            () = sleep_until(self.deadline) => Err("it did not authenticate in time"),
            () = self.handshake.displaced() => Err("too many connections are unauthenticated"),
        }
    }

    /// Exchanges the handshake slot for a connection slot.
    fn admit(self, process: &Process) -> Result<ConnectionPermit, &'static str> {
        process.admission.admit(self.peer.ip()).ok_or("the connection limit is reached")
    }
}

async fn accept(
    process: &Process,
    mut stream: TcpStream,
    visitor: Visitor,
    tls: TlsAcceptor,
    advertised: Advertised,
) -> Result<(), String> {
    let broken = |error: std::io::Error| error.to_string();
    stream.set_nodelay(true).map_err(broken)?;
    let local = reachable(stream.local_addr().map_err(broken)?);
    let address = advertised.unwrap_or_else(|| (local.ip().to_string(), local.port()));
    let mut first = [0];
    visitor.handshake.set_silent(true);
    // Not logged: health checks connect and send nothing.
    let Ok(Ok(1)) = visitor.step(stream.peek(&mut first)).await else { return Ok(()) };
    visitor.handshake.set_silent(false);
    let is_tls = first[0] == TLS_HANDSHAKE;
    if !is_tls && !local.ip().is_loopback() {
        return Err("it has no TLS: set security.protocol to SSL or SASL_SSL".to_owned());
    }
    // All shards that are here can be reached with this connection, and it learns where the others are.
    let broker = match visitor.step(process.owner(process.first_shard())).await? {
        Some(Owner::Here(broker)) => broker,
        Some(Owner::Elsewhere(owner)) => {
            // The owner authenticates the client, and closes the connection if that fails.
            return tokio::select! {
                end = relay(process, &mut stream, &owner) => end,
                () = visitor.handshake.displaced() => Ok(()),
            };
        }
        None => return Err("no broker owns the log at the moment".to_owned()),
    };
    let client = KafkaClient::new(broker, visitor.peer, address);
    if is_tls {
        let stream = visitor.step(tls.accept(stream)).await?.map_err(broken)?;
        return client.serve(stream, visitor).await;
    }
    client.serve(stream, visitor).await
}

/// Connects a client to the broker that owns the shard. From there it learns all addresses.
async fn relay(
    process: &Process,
    client: &mut TcpStream,
    owner: &BrokerView,
) -> Result<(), String> {
    let id = owner.id;
    let owner =
        owner.address.kafka.as_ref().ok_or("the owner of the log serves no Kafka clients")?;
    let connected = timeout(HELLO_DEADLINE, TcpStream::connect(owner)).await;
    let connected = connected.map_err(|_| format!("{owner} does not answer"))?;
    let mut owner = connected.map_err(|error| format!("can't reach {owner}: {error}"))?;
    owner.set_nodelay(true).map_err(|error| error.to_string())?;
    let moved = async {
        let Some(cluster) = &process.cluster else { return };
        let owns = |it: &BrokerView| it.id == id && it.shards.contains(&ShardId::FIRST);
        // An error: the broker stops.
        let _ = cluster.brokers().wait_for(|all| !all.iter().any(owns)).await;
    };
    let (mut from_client, mut to_client) = client.split();
    let (mut from_owner, mut to_owner) = owner.split();
    let requests = async {
        tokio::io::copy(&mut from_client, &mut to_owner).await?;
        to_owner.shutdown().await
    };
    tokio::select! {
        // Metadata now names this broker as a leader, and the client would keep using this connection.
        () = process.serves_a_shard() => {}
        () = moved => {}
        () = process.ending() => {}
        // A client that has sent its last request still gets the responses.
        Err(_) = requests => {}
        _ = tokio::io::copy(&mut from_owner, &mut to_client) => {}
    }
    Ok(())
}

/// The broker as a client sees it.
struct Host {
    broker: Arc<Broker>,
    /// The access of the client, which changes when it signs in.
    access: watch::Sender<Option<Access>>,
    /// For decoded requests and their responses.
    answers: MemoryBudget,
}

impl logmill_kafka::Broker for Host {
    fn engines(&self) -> Vec<Engine> {
        self.broker.engines()
    }

    fn contents(&self) -> Option<watch::Receiver<Arc<Contents>>> {
        self.broker.cluster.as_ref().map(|cluster| cluster.contents())
    }

    fn nodes(&self) -> Vec<Node> {
        let node = |it: BrokerView| {
            let (host, port) = split_host(it.address.kafka.as_deref()?)?;
            let (id, shards) = (it.id.cast_signed(), it.shards.clone());
            Some(Node { id, host, port, is_self: it.is_self, shards })
        };
        self.broker.brokers().into_iter().filter_map(node).collect()
    }

    fn sign_in(&self, name: &str, token: &str) -> Option<Principal> {
        let Some(access) = Access::of(&self.broker, token).filter(|it| it.is_of(name)) else {
            info!(name, "a Kafka client has an unknown or revoked token");
            return None;
        };
        self.access.send_replace(Some(access.clone()));
        Some(access.principal())
    }

    fn reservation(&self) -> Box<dyn Reserved> {
        Box::new(self.answers.permit())
    }
}

impl Reserved for MemoryPermit {
    fn grow(&mut self, bytes: usize) -> Later<'_, ()> {
        Box::pin(async move {
            Self::grow(self, bytes, 0).await;
        })
    }

    fn shrink(&mut self, bytes: usize) {
        Self::shrink(self, bytes);
    }
}

/// A connection after its handshake.
struct KafkaClient {
    broker: Arc<Broker>,
    session: Session,
    access: watch::Receiver<Option<Access>>,
    memory: MemoryBudget,
    response_memory: MemoryBudget,
}

impl KafkaClient {
    fn new(broker: Arc<Broker>, peer: SocketAddr, address: (String, u16)) -> Self {
        let anonymous = Access::of(&broker, "");
        let (access, changes) = watch::channel(anonymous.clone());
        let (memory, answers) = broker.memory_of(admission::host(peer.ip()));
        let host = Arc::new(Host { broker: Arc::clone(&broker), access, answers: answers.clone() });
        let principal = anonymous.as_ref().map(Access::principal);
        let session = Session::new(host, broker.engine.clone(), principal, address);
        Self { broker, session, access: changes, memory, response_memory: answers }
    }

    /// Serves requests until the client disconnects, or loses its rights. An error is the reason to disconnect it.
    async fn serve(
        self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        visitor: Visitor,
    ) -> Result<(), String> {
        let Self { broker, mut session, access, memory, response_memory } = self;
        visitor.step(Box::pin(authenticate(&mut stream, &mut session))).await??;
        let _permit = visitor.admit(&broker)?;
        let (reader, writer) = tokio::io::split(stream);
        let (frames, received) = mpsc::channel(limits::KAFKA_REQUESTS_MAX);
        let (answers, ready) = mpsc::channel(limits::KAFKA_REQUESTS_MAX);
        let gone = SetOnce::new();
        let read = async {
            let end = tokio::select! {
                end = read(reader, &memory, frames) => end,
                () = broker.stopping() => Ok(()),
            };
            // It is set once, here.
            let _ = gone.set(());
            end
        };
        let serve = async {
            let handle = handle(session, received, answers, &gone);
            tokio::try_join!(read, handle, write(writer, ready, &response_memory)).map(drop)
        };
        tokio::select! {
            end = serve => end,
            () = revoked(&broker, access) => Err("its token has ended, or has other rights now".to_owned()),
        }
    }
}

/// Serves small requests, one at a time, until the client has authenticated.
async fn authenticate(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    session: &mut Session,
) -> Result<(), String> {
    let broken = |error: std::io::Error| format!("it disconnected before authentication: {error}");
    for _ in 0..limits::KAFKA_HANDSHAKE_REQUESTS_MAX {
        if session.is_authenticated() {
            return Ok(());
        }
        let length = stream.read_u32().await.map_err(broken)? as usize;
        let max = limits::HANDSHAKE_BYTES_MAX;
        if length > max {
            return Err(format!(
                "a request has {length} bytes, at most {max} are allowed before authentication"
            ));
        }
        let mut request = vec![0; length];
        stream.read_exact(&mut request).await.map_err(broken)?;
        let response = session.handle(request.into()).await.map_err(|error| error.to_string())?;
        if let Some(response) = response.await {
            stream.write_all(&response.bytes).await.map_err(broken)?;
            stream.flush().await.map_err(broken)?;
        }
    }
    Err("it sent too many requests without authenticating".to_owned())
}

/// Waits until the client's token is no longer accepted.
async fn revoked(broker: &Broker, mut access: watch::Receiver<Option<Access>>) {
    loop {
        let now = access.borrow_and_update().clone();
        let ended = async {
            match &now {
                Some(access) => access.ended(broker).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = ended => return,
            // An error: the session has ended.
            Ok(()) = access.changed() => {}
        }
    }
}

/// A request, and the memory that it takes until it is answered.
type Frame = (Bytes, MemoryPermit);

/// Reads requests until the client disconnects.
async fn read(
    mut reader: impl AsyncRead + Unpin,
    memory: &MemoryBudget,
    frames: mpsc::Sender<Frame>,
) -> Result<(), String> {
    loop {
        let mut length = [0; 4];
        match timeout(limits::KAFKA_IDLE_TIMEOUT, reader.read_exact(&mut length)).await {
            // An error: the client has disconnected.
            Err(_) | Ok(Err(_)) => return Ok(()),
            Ok(Ok(_)) => {}
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > limits::KAFKA_REQUEST_BYTES_MAX {
            let max = limits::KAFKA_REQUEST_BYTES_MAX;
            return Err(format!("a request has {length} bytes, at most {max} are allowed"));
        }
        let frame = timeout(FRAME_DEADLINE, read_frame(&mut reader, length, memory)).await;
        let Some(frame) = frame.map_err(|_| "a request took too long to arrive")?? else {
            return Ok(());
        };
        // An error: a request was malformed.
        if frames.send(frame).await.is_err() {
            return Ok(());
        }
    }
}

/// Reads one request, and takes memory as it arrives. None if the client has disconnected.
async fn read_frame(
    reader: &mut (impl AsyncRead + Unpin),
    length: usize,
    memory: &MemoryBudget,
) -> Result<Option<Frame>, String> {
    let (mut permit, mut bytes) = (memory.permit(), BytesMut::new());
    while bytes.len() < length {
        let next = (bytes.len() + CHUNK_BYTES).min(length);
        permit.grow(next, length - next).await;
        bytes.reserve(next - bytes.len());
        let mut part = (&mut *reader).take((next - bytes.len()) as u64);
        tokio::select! {
            read = part.read_buf(&mut bytes) => match read {
                Ok(0) | Err(_) => return Ok(None),
                Ok(_) => {}
            },
            () = permit.given_up() => return Err("a request came too slowly while others waited".to_owned()),
        }
    }
    Ok(Some((bytes.freeze(), permit)))
}

/// Handles requests in order. Their answers may come later.
async fn handle(
    mut session: Session,
    mut frames: mpsc::Receiver<Frame>,
    answers: mpsc::Sender<(Answer, MemoryPermit)>,
    gone: &SetOnce<()>,
) -> Result<(), String> {
    while let Some((frame, permit)) = frames.recv().await {
        let ended = async {
            gone.wait().await;
            sleep(GONE_WAIT).await;
        };
        let answer = tokio::select! {
            answer = answer(&mut session, frame) => answer?,
            () = ended => continue,
        };
        // An error: the client has disconnected.
        if answers.send((answer, permit)).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// The answer to a request, unless another broker owns the log by now.
async fn answer(session: &mut Session, frame: Bytes) -> Result<Answer, String> {
    let answer = session.handle(frame).await.map_err(|error| error.to_string())?;
    session.confirm().await.map_err(|error| error.to_string())?;
    Ok(answer)
}

/// Sends answers in the order of their requests.
async fn write(
    mut writer: impl AsyncWrite + Unpin,
    mut answers: mpsc::Receiver<(Answer, MemoryPermit)>,
    memory: &MemoryBudget,
) -> Result<(), String> {
    while let Some((answer, permit)) = answers.recv().await {
        let Some(answer) = answer.await else { continue };
        drop(permit);
        let sent = timeout(REPLY_DEADLINE, send(&mut writer, &answer.bytes, memory)).await;
        match sent.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                return Err("it does not read its responses".to_owned());
            }
            // The client has disconnected.
            Err(_) => return Ok(()),
        }
    }
    // A client that sees the end knows that it got everything.
    let _ = writer.shutdown().await;
    Ok(())
}

/// Sends a response. Times out if the client stalls while others wait for memory.
async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    mut response: &[u8],
    memory: &MemoryBudget,
) -> std::io::Result<()> {
    while !response.is_empty() {
        let stalled = async {
            sleep(STALL_TIME).await;
            memory.stalled().await;
        };
        let written = tokio::select! {
            biased;
            written = writer.write_buf(&mut response) => written?,
            () = stalled => return Err(ErrorKind::TimedOut.into()),
        };
        if written == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
    }
    writer.flush().await
}
