//! An HTTP server that responds as the test specifies and records its requests.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Instant;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::within;

/// A request that arrived.
#[derive(Debug, Clone)]
pub struct Received {
    /// The method and the path.
    pub target: String,
    /// The headers, by name in lower case.
    pub headers: BTreeMap<String, String>,
    /// The body as text.
    pub body: String,
    /// When it arrived.
    pub at: Instant,
}

/// The receiver's reaction to a request.
#[derive(Debug, Clone)]
pub enum Reply {
    /// Responds with this status, header lines and body.
    Status(u16, &'static str, String),
    /// Responds with 200, these header lines and a body that is not text.
    Binary(&'static str, Vec<u8>),
    /// Responds with 200 and this body, after this time.
    Late(std::time::Duration, String),
    /// Never responds.
    Hang,
    /// Closes the connection.
    Reset,
}

/// Chooses a reply from the request and the number of earlier requests with its idempotency key.
pub(crate) type Decide = dyn Fn(&Received, usize) -> Reply + Send + Sync;

/// The requests that arrived, in order, at all receivers that share it.
pub type Ledger = Arc<watch::Sender<Requests>>;

/// The requests so far.
#[derive(Debug, Default)]
pub struct Requests {
    all: Vec<Received>,
    /// How many there were with each idempotency key.
    by_key: HashMap<String, usize>,
}

impl Deref for Requests {
    type Target = [Received];

    fn deref(&self) -> &[Received] {
        &self.all
    }
}

/// A receiver.
pub struct Receiver {
    /// The listening address.
    pub address: SocketAddr,
    /// The received requests.
    pub ledger: Ledger,
    serving: JoinSet<()>,
}

impl Received {
    /// Its idempotency key.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.headers["idempotency-key"]
    }
}

impl Reply {
    /// A response without headers or a body.
    #[must_use]
    pub fn status(status: u16) -> Self {
        Self::Status(status, "", String::new())
    }
}

impl Receiver {
    /// Starts a receiver on a free port.
    pub async fn start(decide: impl Fn(&Received, usize) -> Reply + Send + Sync + 'static) -> Self {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        Self::start_at(any, Arc::new(watch::Sender::default()), Arc::new(decide)).await
    }

    /// Starts a receiver at this address, for example to replace one that was killed.
    pub async fn start_at(address: SocketAddr, ledger: Ledger, decide: Arc<Decide>) -> Self {
        // A process that another test is starting can hold a copy of the former socket for a moment.
        let bind = async move || TcpListener::bind(address).await.ok();
        Self::start_on(crate::until("the receiver's port is free", bind).await, ledger, decide)
    }

    /// Starts one on this listener.
    pub fn start_on(listener: TcpListener, ledger: Ledger, decide: Arc<Decide>) -> Self {
        let address = listener.local_addr().unwrap();
        let to = Arc::clone(&ledger);
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                connections.spawn(serve(stream, Arc::clone(&to), Arc::clone(&decide)));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { address, ledger, serving }
    }

    /// Aborts all connections, like `kill -9`, and frees the address.
    pub async fn kill(mut self) {
        self.serving.shutdown().await;
    }

    /// The flags with which a module may send it any request, and repeat unsafe calls for a day.
    #[must_use]
    pub fn grants(&self) -> String {
        format!(
            "--allow-private --allow-http {0} --http-repeat {0}=header:Idempotency-Key,24h",
            self.address
        )
    }

    /// Its URL with this path.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Waits for `count` requests, and returns all received so far.
    pub async fn received(&self, count: usize) -> Vec<Received> {
        let mut ledger = self.ledger.subscribe();
        let what = format!("{count} requests arrive");
        within(&what, ledger.wait_for(|requests| requests.len() >= count)).await.unwrap().to_vec()
    }
}

async fn serve(stream: TcpStream, ledger: Ledger, decide: Arc<Decide>) {
    let mut stream = BufReader::new(stream);
    // Reading fails if the client has disconnected.
    while let Ok(Some(request)) = read(&mut stream).await {
        let mut before = 0;
        ledger.send_modify(|all| {
            let key = request.headers.get("idempotency-key").cloned().unwrap_or_default();
            let count = all.by_key.entry(key).or_default();
            (before, *count) = (*count, *count + 1);
            all.all.push(request.clone());
        });
        let (status, headers, body) = match decide(&request, before) {
            Reply::Status(status, headers, body) => (status, headers, body.into_bytes()),
            Reply::Binary(headers, body) => (200, headers, body),
            Reply::Late(delay, body) => {
                crate::pause(delay).await;
                (200, "", body.into_bytes())
            }
            Reply::Hang => std::future::pending().await,
            Reply::Reset => return,
        };
        let length = body.len();
        let head = format!("HTTP/1.1 {status} Status\r\n{headers}content-length: {length}\r\n\r\n");
        if stream.write_all(&[head.into_bytes(), body].concat()).await.is_err() {
            return;
        }
    }
}

async fn read(stream: &mut BufReader<TcpStream>) -> std::io::Result<Option<Received>> {
    let mut line = String::new();
    if stream.read_line(&mut line).await? == 0 {
        return Ok(None);
    }
    let target = line.trim_end().trim_end_matches(" HTTP/1.1").to_owned();
    let mut headers = BTreeMap::new();
    loop {
        line.clear();
        stream.read_line(&mut line).await?;
        let Some((name, value)) = line.trim_end().split_once(':') else { break };
        headers.insert(name.to_lowercase(), value.trim().to_owned());
    }
    let length = headers.get("content-length").map_or(0, |value| value.parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    let body = String::from_utf8_lossy(&body).into_owned();
    Ok(Some(Received { target, headers, body, at: Instant::now() }))
}
