//! A client's connection to a broker, which it reestablishes when it is lost.
//!
//! A cluster divides its data into *shards*, each of which is owned by one broker at a time; a
//! standalone broker has one shard. A [`Client`] is connected to the owner of one shard. The client
//! that the application has created is the *first* client. It is for shard 0, the *controller*, and
//! keeps a client for each other shard that has been needed.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use logmill_model::{ShardId, TopicName};
use logmill_wire::{BrokerName, DeploymentDescription, Welcome};
use parking_lot::Mutex;
use quinn::{Connection, VarInt};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::handshake::FIRST_RESPONSE_TIMEOUT;
use crate::link::Link;
use crate::retry::Retry;
use crate::{
    Admin, ConnectOptions, DeadLetterReader, Error, Producer, ProducerOptions, SubscribeOptions,
    Subscriber, Worker, WorkerOptions,
};

/// A connection to a broker. Cheap to clone; producers and subscribers keep the connection open.
///
/// If the connection is lost, such as by a restart of the broker, the client reconnects when
/// needed. Producers and subscriptions resume, and so do [`Admin`] requests unless they may already
/// have had an effect. Reconnecting reads the connection file again, because the broker may have a
/// new address.
///
/// ```no_run
/// # async fn example() -> Result<(), logmill_client::Error> {
/// use logmill_client::{Client, ConnectOptions};
///
/// let client = Client::connect(ConnectOptions::discover(None)?).await?;
/// println!("connected to logmill {}", client.welcome().server);
/// client.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

/// The state that all clones of a [`Client`] share.
#[derive(Debug)]
struct Inner {
    /// The connect options, including the shard that this client is for.
    options: ConnectOptions,
    /// The broker's response to the hello of the initial connection.
    welcome: Welcome,
    /// The current connection, which may be lost. Locked only to copy or replace it.
    link: Mutex<Link>,
    /// The brokers to try when the connection is lost, since any of them may then own the shard.
    brokers: Mutex<Vec<BrokerName>>,
    /// The time and the error of the last attempt to reconnect, if it failed. The lock is held during
    /// an attempt, so that concurrent callers share its result.
    reconnect_failure: tokio::sync::Mutex<Option<(Instant, Error)>>,
    /// Set once the application has closed the client. The clients of all shards share it.
    closed: Arc<SetOnce<()>>,
    /// The first client, which is that of the controller shard. `None` in the first client itself.
    first: Option<Weak<Self>>,
    /// The clients of the other shards. Only the first client keeps any.
    others: Mutex<BTreeMap<ShardId, Client>>,
}

impl Client {
    /// Connects to a broker, and authenticates with the token of the options.
    ///
    /// # Errors
    /// - [`Error::Connect`] if the broker cannot be reached, or the TLS handshake fails.
    /// - [`Error::Fingerprint`] if the broker's certificate is not the pinned one.
    /// - [`Error::Options`] if the options are invalid.
    /// - [`Error::Rejected`] if the token is invalid.
    pub async fn connect(mut options: ConnectOptions) -> Result<Self, Error> {
        let (link, welcome) =
            Link::await_owner(&options, options.timeout, options.retry_for).await?;
        // Trying both transports on each later connection would slow down every failover.
        options.transport = link.transport;
        options.has_connected = true;
        Ok(Self::new(options, link, welcome, Arc::default(), None))
    }

    fn new(
        options: ConnectOptions,
        link: Link,
        welcome: Welcome,
        closed: Arc<SetOnce<()>>,
        first: Option<Weak<Inner>>,
    ) -> Self {
        let inner = Inner {
            options,
            brokers: Mutex::new(link.known_brokers(&welcome)),
            welcome,
            link: Mutex::new(link),
            reconnect_failure: tokio::sync::Mutex::default(),
            closed,
            first,
            others: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns a client that is connected to the owner of one shard.
    ///
    /// Only requests that name no topic or deployment need this, such as [`Admin::status`]. All
    /// others are routed automatically.
    ///
    /// # Errors
    /// The errors of [`connect`](Self::connect).
    pub async fn shard(&self, shard: ShardId) -> Result<Self, Error> {
        if shard == self.inner.options.shard {
            return Ok(self.clone());
        }

        let first = match &self.inner.first {
            None => Some(self.clone()),
            // The application may have dropped it.
            Some(first) => first.upgrade().map(|inner| Self { inner }),
        };
        let known = |first: &Self| match shard {
            ShardId::CONTROLLER => Some(first.clone()),
            _ => first.inner.others.lock().get(&shard).cloned(),
        };
        if let Some(known) = first.as_ref().and_then(known) {
            return Ok(known);
        }

        let mut options = self.inner.options.reloaded();
        options.shard = shard;
        let (link, welcome) = self.find_owner(&options).await?;
        let weak_first = first.as_ref().map(|first| Arc::downgrade(&first.inner));
        let client = Self::new(options, link, welcome, Arc::clone(&self.inner.closed), weak_first);
        if let Some(first) = first {
            first.inner.others.lock().insert(shard, client.clone());
        }
        Ok(client)
    }

    /// Returns the broker's response to the initial connection, which has its release and its
    /// limits.
    #[must_use]
    pub fn welcome(&self) -> &Welcome {
        &self.inner.welcome
    }

    /// Returns the admin API for topics, deployments and dead letters.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }

    /// Opens a producer for a topic, with the default options.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic does not exist, and [`Error::Disconnected`] if the
    /// connection is lost.
    pub async fn producer(&self, topic: TopicName) -> Result<Producer, Error> {
        self.producer_with(topic, ProducerOptions::default()).await
    }

    /// Opens a producer for a topic, with these options.
    ///
    /// # Errors
    /// The errors of [`producer`](Self::producer).
    pub async fn producer_with(
        &self,
        topic: TopicName,
        options: ProducerOptions,
    ) -> Result<Producer, Error> {
        Producer::open(self, topic, options).await
    }

    /// Subscribes to a topic.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic, partition or filter does not exist, and
    /// [`Error::Disconnected`] if the connection is lost.
    pub async fn subscribe(&self, options: SubscribeOptions) -> Result<Subscriber, Error> {
        Subscriber::open(self, options).await
    }

    /// Opens a reader of the dead letters that a [deployment](Admin::deployment) has now, with
    /// their records.
    ///
    /// # Errors
    /// The errors of [`subscribe`](Self::subscribe), except that a missing dead-letter topic counts
    /// as empty.
    pub async fn dead_letters(
        &self,
        deployment: &DeploymentDescription,
    ) -> Result<DeadLetterReader, Error> {
        DeadLetterReader::open(self, deployment).await
    }

    /// Creates a worker that processes the records of a queue.
    #[must_use]
    pub fn worker(&self, options: WorkerOptions) -> Worker {
        Worker::new(self, options)
    }

    /// Returns the shard that this client is connected to.
    pub(crate) fn shard_id(&self) -> ShardId {
        self.inner.options.shard
    }

    /// Returns whether two clients are clones of each other, and so share their connection and
    /// shard.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// Returns the name with which the client introduces itself to the broker.
    pub(crate) fn name(&self) -> &str {
        &self.inner.options.client_name
    }

    /// Returns a client for each shard of the cluster, starting with this one. Waits for shards
    /// that have no owner.
    pub(crate) fn all_shards(&self) -> BoxFuture<'_, Result<Vec<Self>, Error>> {
        Box::pin(async move {
            let mut all = vec![self.clone()];
            for shard in &self.inner.welcome.shards {
                all.push(self.wait_for_shard(*shard).await?);
            }
            Ok(all)
        })
    }

    /// Returns the client of a shard like [`shard`](Self::shard), but retries while the shard's
    /// owner is missing or unreachable.
    pub(crate) async fn wait_for_shard(&self, shard: ShardId) -> Result<Self, Error> {
        let mut retry = self.retry();
        loop {
            match self.shard(shard).await {
                Err(error) if error.is_connection_error() => retry.wait(error).await?,
                connected => return connected,
            }
        }
    }

    /// Closes the connection, and waits until the broker has been notified. In-flight requests
    /// fail, so flush producers first.
    pub async fn close(self) {
        // This fails if another clone was closed before.
        let _ = self.inner.closed.set(());
        let others: Vec<Self> = self.inner.others.lock().values().cloned().collect();
        for client in others.into_iter().chain([self]) {
            let endpoint = client.inner.link.lock().endpoint.clone();
            client.connection().close(VarInt::from_u32(0), b"done");
            endpoint.wait_idle().await;
        }
    }

    /// Returns the current connection, which may have been lost.
    pub(crate) fn connection(&self) -> Connection {
        self.inner.link.lock().connection.clone()
    }

    /// Returns the current connection, after one attempt to reconnect if it has been lost.
    pub(crate) async fn connected(&self) -> Result<Connection, Error> {
        if let Some(connection) = self.alive() {
            return Ok(connection);
        }
        // Reconnecting runs on its own task, because other callers wait for it. This caller may not
        // be polled for a long time, for example if the event loop of a Python binding stops.
        let client = self.clone();
        let mut reconnecting = JoinSet::new();
        reconnecting.spawn(async move { client.reconnect().await });
        match reconnecting.join_next().await {
            Some(Ok(result)) => result,
            _ => Err(runtime_shutting_down()),
        }
    }

    /// Returns the current connection, or `None` if it has been lost.
    fn alive(&self) -> Option<Connection> {
        let connection = self.connection();
        if connection.close_reason().is_none() { Some(connection) } else { None }
    }

    /// Tries once to reconnect, on behalf of all callers that wait for it. Uses the broker's
    /// current address from its connection file, if there is one.
    async fn reconnect(&self) -> Result<Connection, Error> {
        let requested = Instant::now();
        let mut failed = self.inner.reconnect_failure.lock().await;

        // Another caller may have made an attempt while this one waited for the lock.
        if let Some(connection) = self.alive() {
            return Ok(connection);
        }
        if let Some((failed_at, error)) = &*failed
            && *failed_at >= requested
        {
            return Err(error.clone());
        }
        // Fails if the client has been closed.
        self.sleep_unless_closed(Duration::ZERO).await?;

        match self.find_owner(&self.inner.options.reloaded()).await {
            Ok((link, welcome)) => {
                *self.inner.brokers.lock() = link.known_brokers(&welcome);
                let connection = link.connection.clone();
                *self.inner.link.lock() = link;
                if self.inner.closed.initialized() {
                    connection.close(VarInt::from_u32(0), b"done");
                }
                *failed = None;
                Ok(connection)
            }
            Err(error) => {
                // An overloaded broker rejected the connection, not the request.
                let is_overloaded = matches!(error, Error::Rejected { retryable: true, .. });
                let error = if is_overloaded { error.for_unsent() } else { error };
                if failed.is_none() {
                    tracing::warn!(%error, "lost the connection to the broker");
                }
                *failed = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    /// Connects to the owner of the shard in `options`. Concurrently tries all known brokers, since
    /// any of them may own the shard or know its owner.
    fn find_owner<'a>(
        &'a self,
        options: &'a ConnectOptions,
    ) -> BoxFuture<'a, Result<(Link, Welcome), Error>> {
        Box::pin(async move {
            let brokers = self.inner.brokers.lock().clone();
            let others = brokers.iter().filter(|broker| broker.address != options.address);
            let mut attempts = JoinSet::new();
            for options in others.map(|broker| options.at(broker)).chain([options.clone()]) {
                attempts.spawn(async move {
                    Link::await_owner(&options, FIRST_RESPONSE_TIMEOUT, FIRST_RESPONSE_TIMEOUT)
                        .await
                });
            }

            let mut failure = None;
            while let Some(attempt) = attempts.join_next().await {
                match attempt {
                    Ok(Ok(found)) => return Ok(found),
                    // An error from a broker is more informative than a timeout.
                    Ok(Err(error)) if failure.is_none() || error.code().is_some() => {
                        failure = Some(error)
                    }
                    _ => {}
                }
            }
            Err(failure.unwrap_or_else(runtime_shutting_down))
        })
    }

    /// Returns how long a request retries after a lost connection; see
    /// [`ConnectOptions::retry_for`].
    pub(crate) fn retry_for(&self) -> Duration {
        self.inner.options.retry_for
    }

    /// Creates a retry policy with the configured time limit.
    pub(crate) fn retry(&self) -> Retry {
        Retry::new(self.clone(), self.inner.options.retry_for)
    }

    /// Runs an operation on the connection, and again on a new one if the connection is lost before
    /// it has any effect.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Error>>>(
        &self,
        work: impl FnMut(Connection) -> F,
    ) -> Result<T, Error> {
        let mut retry = self.retry();
        // Boxed, because the futures of many calls contain this one.
        Box::pin(retry.run(Error::is_connection_error, work)).await
    }

    /// Sleeps for `wait`, and fails if the client is closed meanwhile.
    pub(crate) async fn sleep_unless_closed(&self, wait: Duration) -> Result<(), Error> {
        match timeout(wait, self.inner.closed.wait()).await {
            Err(_) => Ok(()),
            Ok(_) => Err(Error::Options("the client was closed".to_owned())),
        }
    }
}

fn runtime_shutting_down() -> Error {
    Error::Options("the runtime is shutting down".to_owned())
}

#[cfg(test)]
mod tests;
