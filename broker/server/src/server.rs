//! Starts, runs and stops a server.
//!
//! A *shard* is a log with one owning broker, and its *engine* runs requests. A standalone broker
//! has one shard, and a cluster assigns shards to its brokers. The *journal* is the file to which a
//! log appends commits; *sealing* it closes it cleanly. A *link* is a connection between two
//! brokers. An *essential* task is one without which the broker cannot run.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use logmill_engine::{Cluster, Engine, HttpClient, LogStore, Options, Tracer};
use logmill_http::{Exposure, HttpServer, Started, TunnelSettings};
use logmill_model::{ClusterId, ShardId};
use logmill_quic::{LinkAcceptor, QuicLinks, transport};
use logmill_service::{Fault, Phase, Service, Shard};
use logmill_sqs::{NotificationRenderer, parse_queue_policy};
use logmill_task::{EssentialTasks, Task};
use logmill_wire::Protocol;
use parking_lot::Mutex;
use quinn::VarInt;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{error, info, warn};

use crate::connection_file::{ConnectionFile, reachable};
use crate::credentials::{Credentials, Reloader};
use crate::files::{CONNECTION_FILE, DIRECTORY};
use crate::http_client::{Proxy, Requests};
use crate::identity::LinkIdentity;
use crate::listeners::{self, BoundListener};
use crate::secrets_key::SecretsKeyFile;
use crate::shards::Shards;
use crate::traces::SpanExporter;
use crate::{Error, Settings, limits, preflight, private_file};

/// A future that starts or stops a server. It is boxed, so that callers do not compile the whole
/// server again.
pub type ServerFuture<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

/// A running server. Stop it with [`shutdown`](Self::shutdown); if it is only dropped, it accepts
/// no more work, but running work is not finished and the journal is not sealed.
pub struct Server {
    address: SocketAddr,
    reloader: Arc<Reloader>,
    _certificate_watch: Task<()>,
    /// The engine of a standalone broker, or `None` in a cluster.
    engine: Option<Engine>,
    /// The task that serves the assigned shards in a cluster, or `None` for a standalone broker.
    shards: Option<ClusterShards>,
    /// The tasks of the QUIC and TCP listeners.
    listeners: Vec<Task<()>>,
    phase: watch::Sender<Phase>,
    http_server: HttpServer,
    pub(crate) tasks: EssentialTasks,
}

/// The task that serves the shards which the cluster assigns to this broker.
struct ClusterShards {
    serving: Task<()>,
    /// Dropping this guard makes the task hand the shards off, and exit.
    stop: DropGuard,
}

/// Creates a data directory and its parents, accessible only to their owner. An existing directory
/// stays as it is.
///
/// # Errors
/// [`Error::File`].
pub fn create_data_directory(path: &Path) -> Result<(), Error> {
    private_file::create_directory(path)
}

/// Starts a standalone server. When the future resolves, clients can connect.
///
/// It binds its addresses, opens the engine (which locks the data directory and recovers the log),
/// and then opens the QUIC endpoint. The settings' `create_topics` and `default_partitions`
/// override those of the options.
///
/// # Errors
/// If startup fails. Nothing is left running, and if the engine did not open, the data directory is
/// unchanged.
pub fn serve(settings: Settings, options: Options) -> ServerFuture<Server> {
    Box::pin(serve_standalone(settings, options))
}

async fn serve_standalone(settings: Settings, options: Options) -> Result<Server, Error> {
    let bound = Bound::new(&settings).await?;
    let options = bound.options(&settings, options);
    let engine = match Engine::open(options).await {
        Ok(engine) => engine,
        Err(error) => {
            bound.http_server.close().await;
            return Err(error.into());
        }
    };

    let started = bound.start(settings, engine.recovered().cluster, None).await;
    match started {
        Ok(mut server) => {
            let shard = Shard::new(engine.clone(), server.phase.subscribe());
            server.reloader.service.set_shard(engine.shard(), Some(Arc::new(shard)));
            info!(address = %server.address, http = %server.http_address(), epoch = %engine.epoch(), "ready");
            server.engine = Some(engine);
            Ok(server)
        }
        Err(error) => {
            if let Err(shutdown_error) = engine.shutdown().await {
                warn!(error = %shutdown_error, "the engine failed to stop");
            }
            Err(error)
        }
    }
}

/// Starts a server whose shards come from a cluster. When the future resolves, clients can connect,
/// and learn which broker owns their shard.
///
/// `options` gets the controller shard's log, and returns the engine options that serve as the
/// template for all shards.
///
/// # Errors
/// If startup fails. Nothing is left running.
pub fn serve_cluster(
    settings: Settings,
    options: impl FnOnce(&Settings, Arc<dyn LogStore>) -> Options,
    cluster: Arc<dyn Cluster>,
) -> ServerFuture<Server> {
    let options = options(&settings, cluster.store(ShardId::CONTROLLER));
    Box::pin(serve_shards(settings, options, cluster))
}

async fn serve_shards(
    settings: Settings,
    options: Options,
    cluster: Arc<dyn Cluster>,
) -> Result<Server, Error> {
    let bound = Bound::new(&settings).await?;
    let options = bound.options(&settings, options).in_cluster(Arc::clone(&cluster))?;
    let mut server = bound.start(settings, cluster.id(), Some(Arc::clone(&cluster))).await?;

    let service = Arc::clone(&server.reloader.service);
    let link = server.reloader.link.as_ref().map(LinkIdentity::credential);
    let address = server.connection().advertised(
        &server.reloader.settings,
        link,
        options.secrets_key.as_deref(),
    );
    let tasks = server.tasks.clone();
    tokio::select! {
        () = Arc::clone(&cluster).join(address, &tasks) => {}
        task = tasks.panicked() => return Err(server.stop_after_panic(task).await),
    }

    let stop = CancellationToken::new();
    let shards = Shards { service, cluster, options };
    let serving = tasks.spawn("shard manager", shards.run(stop.clone()));
    server.shards = Some(ClusterShards { serving, stop: stop.drop_guard() });
    info!(address = %server.address, http = %server.http_address(), "ready");
    Ok(server)
}

/// A server whose sockets are bound, but which has not started. Binding comes first, so that the
/// data directory is not touched if an address is in use.
struct Bound {
    socket: UdpSocket,
    tcp: Vec<BoundListener>,
    http_server: HttpServer,
    secrets: SecretsKeyFile,
    /// Renders SNS messages for the SQS API and for the webhooks of all shards.
    renderer: NotificationRenderer,
    proxy: Option<Proxy>,
    phase: watch::Sender<Phase>,
    tasks: EssentialTasks,
}

impl Bound {
    async fn new(settings: &Settings) -> Result<Self, Error> {
        preflight::check(settings)?;
        let proxy = settings.proxy()?;
        let secrets = SecretsKeyFile::read(settings)?;

        let (phase, watched) = watch::channel(Phase::Serving);
        let socket = UdpSocket::bind(settings.listen)
            .map_err(|cause| Error::Listen { address: settings.listen, cause })?;
        let tcp = listeners::bind(settings)?;

        let tasks = EssentialTasks::default();
        let renderer = NotificationRenderer::new(secrets.key.clone());
        let http_server = HttpServer::open(settings.http, watched, &tasks, renderer.clone())
            .await
            .map_err(|cause| Error::Listen { address: settings.http, cause })?;
        Ok(Self { socket, tcp, http_server, secrets, renderer, proxy, phase, tasks })
    }

    /// Applies the server's settings to the engine options.
    fn options(&self, settings: &Settings, options: Options) -> Options {
        let secrets_key = self.secrets.key.clone();
        let http_client = Some(Arc::new(Requests::new(self.proxy.as_ref())) as Arc<dyn HttpClient>);
        let create_topics = settings.create_topics;
        let tracer =
            settings.otlp.as_deref().map(|url| Arc::new(SpanExporter::new(url)) as Arc<dyn Tracer>);
        let default_partitions = settings.default_partitions;
        let webhook_formats = listeners::webhook_formats(&self.renderer);
        Options {
            create_topics,
            default_partitions,
            secrets_key,
            http_client,
            tracer,
            webhook_formats,
            queue_policy_parser: Some(parse_queue_policy),
            reader_namings: listeners::READER_NAMINGS,
            ..options
        }
    }

    /// Creates the service, and starts all listeners. On failure, closes the HTTP server.
    async fn start(
        self,
        settings: Settings,
        id: ClusterId,
        cluster: Option<Arc<dyn Cluster>>,
    ) -> Result<Server, Error> {
        let Self { socket, tcp, http_server, secrets, phase, tasks, .. } = self;
        let http = http_server.address;
        let addresses = tcp.iter().map(|bound| (bound.listener.protocol, reachable(bound.address)));
        let listening = secrets.store().and_then(|()| {
            listen(settings, id, socket, http, addresses.collect(), phase.subscribe(), cluster)
        });
        let Listening { reloader, address, links } = match listening {
            Ok(listening) => listening,
            Err(error) => {
                http_server.close().await;
                return Err(error);
            }
        };

        let Reloader { settings, endpoint, service, tls, fingerprint, .. } = &reloader;
        http_server.start(Started {
            service: Arc::clone(service),
            tls: tls.subscribe(),
            exposure: Exposure {
                is_behind_proxy: settings.http_behind_proxy,
                allows_plaintext: settings.allow_plaintext,
                has_certificate: settings.certificate().is_some(),
            },
            console: settings.console,
            tunnel: TunnelSettings {
                is_enabled: settings.http_tunnel,
                quic: reachable(address),
                fingerprint: fingerprint.subscribe(),
            },
        });

        let windows = transport::WindowBudget::new(settings.half_memory());
        let accepting = logmill_quic::accept(Arc::clone(service), endpoint.clone(), windows, links);
        let mut listeners = vec![tasks.spawn("QUIC listener", accepting)];
        for BoundListener { listener, socket, .. } in tcp {
            let serving = (listener.serve)(settings, Arc::clone(service), socket, tls.subscribe());
            listeners.push(tasks.spawn(listener.task, serving));
        }

        let reloader = Arc::new(reloader);
        let watching = tasks.spawn("certificate watch", Arc::clone(&reloader).watch_certificate());
        Ok(Server {
            address,
            reloader,
            _certificate_watch: watching.abort_on_drop(),
            engine: None,
            shards: None,
            listeners,
            phase,
            http_server,
            tasks,
        })
    }
}

/// An open QUIC endpoint with its service, which does not accept connections yet.
struct Listening {
    reloader: Reloader,
    /// The endpoint's address, with the real port if 0 was requested.
    address: SocketAddr,
    /// Recognizes the connections of other brokers. `None` for a standalone broker.
    links: Option<LinkAcceptor>,
}

/// Reads or creates the server's credentials, writes the connection file, opens the QUIC endpoint
/// and creates the service.
fn listen(
    settings: Settings,
    id: ClusterId,
    socket: UdpSocket,
    http: SocketAddr,
    tcp: Vec<(Protocol, SocketAddr)>,
    phase: watch::Receiver<Phase>,
    cluster: Option<Arc<dyn Cluster>>,
) -> Result<Listening, Error> {
    let directory = settings.data.join(DIRECTORY);
    private_file::create_directory(&directory)?;
    let credentials = Credentials::read(&settings)?;
    let address =
        socket.local_addr().map_err(|cause| Error::Listen { address: settings.listen, cause })?;
    let data = settings.data.canonicalize();
    let data = data.map_err(|cause| Error::file("find", &settings.data, cause))?;
    // The HTTP listener is always enabled, and is not in `tcp`.
    let tcp_listeners = tcp.len() + 1;
    let connection =
        credentials.connection_file(&settings, reachable(address), reachable(http), tcp, data);

    let secret = credentials.identity.derive_secret(&id.0);
    let tcp_tls = Arc::new(credentials.identity.to_tls(None)?);
    let link = cluster.is_some().then(LinkIdentity::generate).transpose()?;
    let links = link.as_ref().map(|link| link.acceptor(address)).transpose()?;
    let tls = credentials.identity.to_tls(Some(logmill_wire::ALPN))?;

    // Written before accepting connections: clients of the previous process read it again.
    connection.write(&settings.data.join(CONNECTION_FILE))?;
    let endpoint = transport::endpoint(tls, &secret, socket, address)
        .map_err(|cause| Error::Listen { address, cause })?;

    let configured_max = settings.connections_max.map(|max| max as usize);
    let connections_max =
        logmill_service::admission::connections_max(configured_max, tcp_listeners);
    let mut service = Service::new(connections_max, settings.half_memory(), phase, cluster.clone());
    service.allows_plaintext = settings.allow_plaintext;
    if settings.allow_plaintext {
        tracing::warn!(
            "allow_plaintext is set: anyone who can read the traffic of clients without TLS gets their tokens and records"
        );
    }
    let service = Arc::new(service);
    service.set_operator_tokens(credentials.tokens.tokens.clone());
    if let Some(link) = &link {
        service.set_links(Arc::new(QuicLinks::new(endpoint.clone(), link.secret.clone())));
    }

    let tls = watch::Sender::new(tcp_tls);
    let fingerprint = watch::Sender::new(credentials.identity.fingerprint());
    let current = Mutex::new(credentials);
    let reloader = Reloader {
        settings,
        endpoint,
        service,
        connection,
        link,
        cluster,
        current,
        tls,
        fingerprint,
    };
    Ok(Listening { reloader, address, links })
}

impl Server {
    /// The QUIC address, with the real port if 0 was requested.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The HTTP address, with the real port if 0 was requested.
    #[must_use]
    pub fn http_address(&self) -> SocketAddr {
        self.http_server.address
    }

    /// The contents of `connection.json` as written at startup.
    #[must_use]
    pub fn connection(&self) -> &ConnectionFile {
        &self.reloader.connection
    }

    /// Returns a handle that reloads the certificate and tokens at runtime.
    #[must_use]
    pub fn reloader(&self) -> Arc<Reloader> {
        Arc::clone(&self.reloader)
    }

    /// The server's engine.
    ///
    /// # Panics
    /// If the server is part of a cluster, where it has one engine per shard that it currently
    /// owns.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        self.engine.as_ref().expect("a standalone broker has one engine")
    }

    /// Serves until `stop` resolves or an essential task panics, and then shuts down. If the
    /// journal fails first, which is fatal, only closes the connections.
    ///
    /// # Errors
    /// [`Error::Journal`] if the journal has failed, after which the process must exit;
    /// [`Error::Panicked`]; otherwise as [`shutdown`](Self::shutdown).
    pub async fn run_until(self, stop: impl Future<Output = ()>) -> Result<(), Error> {
        let failed = async {
            match &self.engine {
                Some(engine) => engine.failed().await,
                None => std::future::pending().await,
            }
        };
        let tasks = self.tasks.clone();
        let failure = tokio::select! {
            biased;
            failure = failed => failure,
            task = tasks.panicked() => return Err(self.stop_after_panic(task).await),
            () = stop => return self.shutdown().await,
        };
        error!(failure, "the journal failed; stopping the broker");
        self.close_connections().await;
        Err(Error::Journal(failure))
    }

    /// Finishes the outgoing HTTP requests in flight, stops accepting work, finishes running work,
    /// seals the journal, responds to in-flight requests, and closes all connections with a reason.
    /// Takes at most 15 seconds.
    ///
    /// # Errors
    /// [`Error::Unsettled`] when the engine did not stop in time; [`Error::Engine`] when the
    /// journal was not sealed. Acknowledged records are safe in both cases.
    pub fn shutdown(self) -> ServerFuture<()> {
        Box::pin(self.stop())
    }

    /// Shuts down after the essential task with this name has panicked, and returns the error that
    /// reports it.
    async fn stop_after_panic(self, task: &'static str) -> Error {
        if let Err(error) = self.shutdown().await {
            warn!(%error, "the broker failed to stop cleanly");
        }
        Error::Panicked { task }
    }

    async fn stop(mut self) -> Result<(), Error> {
        info!("shutting down");
        self.reloader.service.begin_leaving();
        if let Some(ClusterShards { serving, stop }) = self.shards.take() {
            // Keep serving clients until another broker has taken over.
            drop(stop);
            let handoff_max = logmill_engine::REQUESTS_FINISH_MAX + limits::SETTLE_DEADLINE;
            if timeout(handoff_max, serving).await.is_err() {
                warn!("shard handoff timed out");
            }
        }

        let engine = self.engine.take();
        if let Some(engine) = &engine {
            engine.finish_requests().await;
            engine.suspend_queue_lifetimes();
        }
        self.phase.send_replace(Phase::Stopping);
        let settled = async {
            match engine {
                Some(engine) => engine.shutdown().await,
                None => Ok(()),
            }
        };
        let settled = timeout(limits::SETTLE_DEADLINE, settled).await;

        self.close_connections().await;
        match settled {
            Ok(settled) => settled.map_err(Error::Engine),
            Err(_) => Err(Error::Unsettled { seconds: limits::SETTLE_DEADLINE.as_secs() }),
        }
    }

    /// Waits for the last responses to be sent, then closes all connections.
    async fn close_connections(self) {
        self.phase.send_replace(Phase::Settled);
        // Closing the links leaves the outcome of the remaining requests unknown.
        let _ = timeout(limits::GOODBYE_DEADLINE, self.reloader.service.forwarding_idle()).await;
        for task in self.listeners {
            let _ = timeout(limits::GOODBYE_DEADLINE, task.abort_on_drop()).await;
        }

        let fault = Fault::shutting_down();
        let code = VarInt::from_u32(fault.code.number().into());
        self.reloader.endpoint.close(code, fault.text.as_bytes());
        // Most connections are closed by then; the others would only repeat the close.
        let closing = timeout(limits::CLOSE_DEADLINE, self.reloader.endpoint.wait_idle());
        let _ = tokio::join!(closing, self.http_server.close());
    }
}
