//! The HTTP endpoint. `/healthz`, `/readyz`, `/metrics` and `/openapi.json` are public, even without
//! TLS: **without a token, they must expose no names, records or secrets**. All other routes are
//! *guarded*: they are served only after the broker has recovered its log, and only to requests
//! that pass the TLS, host and origin checks.
//!
//! | Concern | File |
//! |---|---|
//! | connections and their limits | `connections.rs`, `write_timeout.rs` |
//! | health, readiness, metrics | `monitor.rs` |
//! | producing and reading records | `records.rs` |
//! | receiving and settling the records of queues | `queues.rs` |
//! | reading the state of modules | `state.rs` |
//! | web console | `console.rs` |
//! | webhook signatures | `signature.rs` |
//! | Amazon SQS and SNS APIs | `sqs.rs`, `sns.rs` |
//! | QUIC in a WebSocket | `tunnel.rs` |
//! | TLS, host and origin checks | `guard.rs` |
//! | authentication | `client.rs` |
//! | forwarding to the owner in a cluster | `forwarding.rs` |
//! | path parameters and request bodies | `path.rs`, `body.rs` |
//! | errors | `failure.rs` |
//! | the `OpenAPI` document | `openapi.rs` |
//!
//! # Add a route
//!
//! Write `pub(super) fn routes() -> Routes` in a new file, and merge it in `guarded` and in
//! [`openapi()`]. `Routes` takes each handler together with its documentation. The handler takes an
//! `Extension<Visitor>`, and gets a `Caller` from `Visitor::sign_in`. Run the tests with
//! `LOGMILL_BLESS=1` to update the reference. If its path names a topic or deployment, add it to
//! `forwarding::resource`.
//!
//! Always read bodies with `body::receive`, which limits their size and charges the client's memory
//! budget. If authentication needs the body, use `body::receive_signed`.

#![forbid(unsafe_code)]

mod body;
mod client;
mod connections;
mod console;
mod failure;
mod forwarding;
mod guard;
mod limits;
mod monitor;
mod openapi;
mod path;
mod queues;
mod records;
mod signature;
mod sns;
mod sqs;
mod state;
mod tunnel;
mod warnings;
mod write_timeout;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::middleware::from_fn_with_state;
use axum::{Extension, Router};
use logmill_console::{History, SAMPLE_INTERVAL};
use logmill_service::{ForwardedStream, Phase, Service, clock, metrics};
use logmill_sqs::NotificationRenderer;
use logmill_task::{EssentialTasks, Task, TaskSupervisor};
use logmill_wire::{Fault, Protocol};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{MissedTickBehavior, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use failure::Failure;

pub use console::ConsoleMode;
pub use failure::status_for;
pub use guard::Exposure;
pub use openapi::document::openapi;
#[doc(hidden)]
pub use records::fuzzing;
pub use tunnel::TunnelSettings;
pub use warnings::add_warning;

/// The broker's HTTP server. It opens before the log is recovered, so that health checks work
/// during recovery, and closes after all other components.
pub struct HttpServer {
    /// The address that the listener is bound to.
    pub address: SocketAddr,
    endpoint: Arc<Endpoint>,
    /// The task that accepts and serves connections.
    serving: Task<()>,
    /// The task that samples metrics for the console's charts.
    sampling: Task<()>,
    /// Passes the streams in which other brokers forward requests to the `serving` task.
    forwarded_streams: mpsc::Sender<ForwardedStream>,
    /// Tells the `serving` task to stop when dropped.
    stop: DropGuard,
}

/// State shared by all routes.
pub(crate) struct Endpoint {
    /// The state for the guarded routes. Unset until the log is recovered.
    started: OnceLock<Started>,
    /// The broker's lifecycle phase, for the readiness check.
    phase: watch::Receiver<Phase>,
    /// Metric samples for the console's charts.
    history: Mutex<Arc<History>>,
    /// One permit for each console page that may receive live updates. The number is limited to
    /// leave connections for other clients on the same host.
    live_pages: Arc<Semaphore>,
    sessions: Mutex<console::Sessions>,
    tunnel_handshakes: tunnel::Handshakes,
    /// Canceled when the server closes.
    stop: CancellationToken,
}

impl Endpoint {
    /// Returns the state that is available after recovery.
    ///
    /// # Panics
    /// If recovery has not finished. Call this only in routes behind [`guard::check`].
    fn started(&self) -> &Started {
        self.started.get().expect("the guard rejects requests until then")
    }

    fn history(&self) -> Arc<History> {
        Arc::clone(&self.history.lock())
    }

    /// Adds a sample of the metrics to the console's history every `SAMPLE_INTERVAL`. Never
    /// returns.
    async fn sample_metrics(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let endpoint = Arc::clone(&self);
            let sample = move || {
                let Some(started) = endpoint.started.get() else { return };
                metrics::collect::remove_deleted(&started.service);
                let text = metrics::collect::charted(&started.service);
                let ends = metrics::collect::topic_ends(&started.service);
                let now = clock::now();

                let mut shared = endpoint.history.lock();
                let history = Arc::make_mut(&mut shared);
                history.add(now, &text);
                history.add_topics(now, ends);
            };
            // Fails only during shutdown.
            let _ = logmill_task::blocking(sample).await;
        }
    }
}

/// The state that the guarded routes need, which is available once the broker's log is open.
pub struct Started {
    /// The service that handles the requests.
    pub service: Arc<Service>,
    /// The current TLS configuration, which changes when the certificate is reloaded.
    pub tls: watch::Receiver<Arc<rustls::ServerConfig>>,
    /// How the endpoint is exposed to other machines, which decides whether requests need TLS.
    pub exposure: Exposure,
    /// The access that the console allows. `None` means full access for local users and read-only
    /// access for remote ones.
    pub console: Option<ConsoleMode>,
    /// Who may open a tunnel for QUIC, and where it leads.
    pub tunnel: TunnelSettings,
}

impl HttpServer {
    /// Binds the listener and serves the public routes, even before the log is open. `renderer`
    /// renders the SNS messages that SQS clients receive, and has the certificate that verifies
    /// those messages.
    ///
    /// # Errors
    /// If `address` cannot be bound.
    pub async fn open(
        address: SocketAddr,
        phase: watch::Receiver<Phase>,
        tasks: &EssentialTasks,
        renderer: NotificationRenderer,
    ) -> std::io::Result<Self> {
        let listener = logmill_service::tcp::bind(address)?;
        let address = listener.local_addr()?;
        metrics::install();

        let stop = CancellationToken::new();
        let endpoint = Arc::new(Endpoint {
            started: OnceLock::new(),
            phase,
            history: Mutex::default(),
            live_pages: Arc::new(Semaphore::new(limits::LIVE_PAGES_MAX)),
            sessions: Mutex::default(),
            tunnel_handshakes: tunnel::Handshakes::default(),
            stop: stop.clone(),
        });

        let routes = public(&endpoint).merge(guarded(&endpoint, renderer));
        let routes = routes.fallback(|| async { no_such_path() });
        let (forwarded_streams, incoming) = mpsc::channel(limits::FORWARDED_STREAMS_QUEUED_MAX);
        let accepting =
            connections::accept(listener, incoming, Arc::clone(&endpoint), routes, stop.clone());
        let serving = tasks.spawn("HTTP listener", accepting);

        let sampled = Arc::clone(&endpoint);
        let sample = move || Arc::clone(&sampled).sample_metrics();
        let sampling = TaskSupervisor::default()
            .spawn_restarted("metrics sampling", stop.clone(), sample)
            .abort_on_drop();
        Ok(Self {
            address,
            endpoint,
            serving,
            sampling,
            forwarded_streams,
            stop: stop.drop_guard(),
        })
    }

    /// Enables the guarded routes, once the log is open. Call this only once.
    pub fn start(&self, started: Started) {
        started.service.accept_forwarded(Protocol::Http, self.forwarded_streams.clone());

        // A weak reference, because the endpoint owns the service.
        let endpoint = Arc::downgrade(&self.endpoint);
        started.service.set_history(move |chart| {
            let history = endpoint.upgrade().map(|endpoint| endpoint.history());
            history.unwrap_or_default().excerpt(chart).to_bytes()
        });

        // Fails if already started.
        let _ = self.endpoint.started.set(started);
    }

    /// Shuts the server down, waiting up to `CLOSE_DEADLINE` for in-flight responses.
    pub async fn close(self) {
        self.sampling.abort();
        drop(self.stop);
        // Don't wait for slow clients.
        let _ = timeout(limits::CLOSE_DEADLINE, self.serving.abort_on_drop()).await;
    }
}

/// Returns the routes that need neither TLS nor a token.
fn public(endpoint: &Arc<Endpoint>) -> Router {
    let monitoring: Router = monitor::routes().into_router().with_state(Arc::clone(endpoint));
    monitoring.merge(openapi::document::routes().into_router())
}

/// Returns the routes that are served only to requests that pass [`guard::check`].
fn guarded(endpoint: &Arc<Endpoint>, renderer: NotificationRenderer) -> Router {
    let all = records::routes()
        .into_router()
        .merge(queues::routes().into_router())
        .merge(state::routes().into_router())
        .route_layer(from_fn_with_state(Arc::clone(endpoint), forwarding::route))
        // These forward their requests themselves: the console after it has applied its mode, SQS
        // after it has found the queue in the body, SNS always to shard 0, and the tunnel if it is
        // enabled.
        .merge(tunnel::routes(endpoint))
        .merge(console::routes(endpoint))
        .merge(sns::routes(sqs::routes()).route_layer(Extension(renderer)));
    all.route_layer(from_fn_with_state(Arc::clone(endpoint), guard::check))
}

fn no_such_path() -> Failure {
    let text = "path not found; the console is at /, the API is described at /openapi.json, and monitoring is at /healthz, /readyz and /metrics";
    Failure::new(axum::http::StatusCode::NOT_FOUND, Fault::bad_request(text))
}
