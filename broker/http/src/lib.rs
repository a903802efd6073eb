//! The HTTP endpoint. `/healthz`, `/readyz` and `/metrics` are for everybody, also without TLS: **they tell nothing of
//! records and no secrets**. All other paths are guarded.
//!
//! | what | where |
//! |---|---|
//! | connections and their limits | `connections.rs`, `sending.rs` |
//! | health, readiness, metrics | `monitor.rs` |
//! | records in and out | `records.rs` |
//! | pages for people | `console.rs` |
//! | signatures of webhooks | `signature.rs` |
//! | the API of Amazon SQS | `sqs.rs` |
//! | who is served: TLS, hosts, origins | `guard.rs` |
//! | who asks: tokens, rights, memory | `client.rs` |
//! | bodies of requests | `body.rs` |
//! | errors | `failure.rs` |
//!
//! # Add a route
//!
//! Write `pub(super) fn routes() -> Router` in a file of its own, and merge it in `guarded`. The handler
//! takes an `Extension<Visitor>`, and gets a `Caller` from `Visitor::sign_in`.
//!
//! Read a body with `body::receive` alone: it bounds the body, and takes its memory from the budget of who sends it.
//! If authentication needs the body, use `body::receive_signed`.

#![forbid(unsafe_code)]

mod body;
mod client;
mod connections;
mod console;
mod failure;
mod guard;
mod limits;
mod monitor;
mod records;
mod sending;
mod signature;
mod sqs;
mod warnings;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::middleware::from_fn_with_state;
use logmill_console::{History, SAMPLE_INTERVAL};
use logmill_service::{Phase, SecretsKey, Service, clock, metrics};
use logmill_wire::Fault;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, timeout};

use failure::Failure;

pub use console::ConsoleMode;
pub use guard::Exposure;
#[doc(hidden)]
pub use records::fuzzing;
pub use warnings::add_warning;

/// The HTTP endpoint: open before the engine recovers, and until everything else has stopped.
pub struct HttpServer {
    pub address: SocketAddr,
    endpoint: Arc<Endpoint>,
    serving: JoinHandle<()>,
    upkeep: JoinHandle<((), ())>,
    stop: watch::Sender<bool>,
}

/// What all routes share.
pub(crate) struct Endpoint {
    started: OnceLock<Started>,
    phase: watch::Receiver<Phase>,
    /// The figures for the console's charts.
    history: Mutex<Arc<History>>,
    /// Places for pages of the console that follow the broker. Other clients of the same machine need connections too.
    followed: Arc<Semaphore>,
}

impl Endpoint {
    /// What is known once the log is open. Call it only behind [`guard::check`].
    fn started(&self) -> &Started {
        self.started.get().expect("the guard refuses requests until then")
    }

    fn history(&self) -> Arc<History> {
        Arc::clone(&self.history.lock())
    }

    /// Adds to the figures, as long as the server runs.
    async fn keep_history(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let endpoint = Arc::clone(&self);
            let sample = move || {
                let Some(started) = endpoint.started.get() else { return };
                metrics::poll(&started.service);
                let text = metrics::registry().render();
                let mut history = endpoint.history.lock();
                Arc::make_mut(&mut history).add(clock::now(), &text);
            };
            // An error: the server is stopping.
            let _ = tokio::task::spawn_blocking(sample).await;
        }
    }
}

/// What is known once the log is open.
pub struct Started {
    pub service: Arc<Service>,
    pub tls: watch::Receiver<Arc<rustls::ServerConfig>>,
    pub exposure: Exposure,
    pub console: Option<ConsoleMode>,
    /// Encrypts the sessions of the console.
    pub session_key: Arc<SecretsKey>,
}

impl HttpServer {
    /// Answers from now on, though the log is not open yet.
    pub async fn open(address: SocketAddr, phase: watch::Receiver<Phase>) -> std::io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        metrics::registry();
        let endpoint = Arc::new(Endpoint {
            started: OnceLock::new(),
            phase,
            history: Mutex::default(),
            followed: Arc::new(Semaphore::new(limits::FOLLOWED_PAGES_MAX)),
        });
        let (stop, stopped) = watch::channel(false);
        let routes = monitor::routes(Arc::clone(&endpoint)).merge(guarded(&endpoint));
        let routes = routes.fallback(|| async { no_such_path() });
        let serving =
            tokio::spawn(connections::accept(listener, Arc::clone(&endpoint), routes, stopped));
        let history = Arc::clone(&endpoint).keep_history();
        let upkeep = tokio::spawn(async { tokio::join!(metrics::keep_up(), history) });
        Ok(Self { address, endpoint, serving, upkeep, stop })
    }

    /// Serves all paths from now on. Call it once.
    pub fn start(&self, started: Started) {
        // An error: it was called before.
        let _ = self.endpoint.started.set(started);
    }

    /// Ends it, after the last answers if they are received soon.
    pub async fn close(self) {
        self.upkeep.abort();
        self.stop.send_replace(true);
        let mut serving = self.serving;
        // Don't wait for slow clients.
        if timeout(limits::CLOSE_DEADLINE, &mut serving).await.is_err() {
            serving.abort();
        }
    }
}

/// All paths that are not for everybody.
fn guarded(endpoint: &Arc<Endpoint>) -> Router {
    let all = records::routes().merge(sqs::routes()).merge(console::routes(endpoint));
    all.route_layer(from_fn_with_state(Arc::clone(endpoint), guard::check))
}

fn no_such_path() -> Failure {
    let text = "nothing is at this path; the console is at /, and /healthz, /readyz and /metrics are for monitors";
    Failure::new(axum::http::StatusCode::NOT_FOUND, Fault::bad_request(text))
}
