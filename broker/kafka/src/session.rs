//! The requests of one connection.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use logmill_engine::{Contents, Engine, Error, Principal};
use logmill_model::internal::TopicRecord;
use logmill_model::{Right, ShardId, TopicDescription, TopicName};
use tokio::sync::watch;

use crate::api::{self, Rejected};

/// The number of a broker without others.
const BROKER: i32 = 1;
/// Requests that need less memory, such as heartbeats, never wait for the budget.
const UNCHARGED_BYTES_MAX: usize = 2048;

/// The broker, as it appears to Kafka's clients.
pub trait Broker: Send + Sync {
    /// The engines of the shards that are served here; that of the first shard is the first one, if it is among them.
    fn engines(&self) -> Vec<Engine>;
    /// What each shard of the cluster has, if there is one.
    fn contents(&self) -> Option<watch::Receiver<Arc<Contents>>>;
    /// All brokers of the cluster that Kafka's clients can reach; none if there is only this one.
    fn nodes(&self) -> Vec<Node>;
    /// The rights that belong to a token, by its name and its secret. None if it is not accepted.
    fn sign_in(&self, name: &str, token: &str) -> Option<Principal>;
    /// An empty reservation in the client's budget for decoded requests and responses.
    fn reservation(&self) -> Box<dyn Reserved>;
}

/// Where a topic is.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place {
    pub(crate) partitions: u32,
    pub(crate) shard: ShardId,
    /// Differs from that of all other topics.
    pub(crate) id: u64,
}

/// A broker of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Its number, which it keeps.
    pub id: i32,
    /// Where clients reach it.
    pub host: String,
    /// The port there.
    pub port: u16,
    /// Whether it is this one.
    pub is_self: bool,
    /// The shards that it owns.
    pub shards: BTreeSet<ShardId>,
}

/// Memory that is freed when this is dropped.
pub trait Reserved: Send + Sync {
    /// Waits until it has at least this many bytes.
    fn grow(&mut self, bytes: usize) -> Later<'_, ()>;
    /// Frees what is more than this.
    fn shrink(&mut self, bytes: usize);
}

/// A future of a trait's method.
pub type Later<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The future answer to a request; None if the client expects none.
pub type Answer = Later<'static, Option<Frame>>;

/// The bytes of an answer, with their length before them.
pub struct Frame {
    /// The bytes.
    pub bytes: Bytes,
    /// Its memory, until it was sent.
    pub memory: Option<Box<dyn Reserved>>,
}

/// A connection of a client.
pub struct Session {
    pub(crate) broker: Arc<dyn Broker>,
    /// Those that can answer the current request; at least one.
    engines: Vec<Engine>,
    /// None until the client has authenticated.
    pub(crate) principal: Option<Principal>,
    /// The host and port at which clients reach the broker.
    pub(crate) address: (String, u16),
    /// The name that the client gave itself in its last request.
    pub(crate) client: String,
    /// The memory of the current request after decoding, in bytes.
    pub(crate) request_bytes: usize,
    /// The memory for the current request and its response.
    pub(crate) reserved: Option<Box<dyn Reserved>>,
    /// Whether the next request has the credentials alone, as old clients send them.
    pub(crate) has_shaken_hands: bool,
}

impl Session {
    /// For a client with these rights, until it signs in. It reaches the broker at this address. `engine` is that of a shard
    /// which is served here for as long as the connection lasts.
    #[must_use]
    pub fn new(
        broker: Arc<dyn Broker>,
        engine: Engine,
        principal: Option<Principal>,
        address: (String, u16),
    ) -> Self {
        let (client, engines, reserved) = (String::new(), vec![engine], None);
        Self {
            broker,
            engines,
            principal,
            address,
            client,
            request_bytes: 0,
            reserved,
            has_shaken_hands: false,
        }
    }

    /// Whether the client has authenticated. Anonymous access counts, if it is enabled.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.principal.is_some()
    }

    /// Handles a request, without its length. When this returns, the order of its records is fixed; the answer may
    /// come later. Answers must be sent in the order of requests.
    ///
    /// # Errors
    /// [`Rejected`] if there is no answer to it: the connection has to be closed.
    pub async fn handle(&mut self, request: Bytes) -> Result<Answer, Rejected> {
        let engines = self.broker.engines();
        if !engines.is_empty() {
            self.engines = engines;
        }
        api::handle(self, request).await
    }

    /// Waits until it is certain that the answers so far are true. Call it before they are sent.
    ///
    /// # Errors
    /// If another broker owns the log now.
    pub async fn confirm(&self) -> Result<(), Error> {
        for engine in &self.engines {
            engine.confirm().await?;
        }
        Ok(())
    }

    /// Waits for the memory of the current request and a response of this size. Handshakes are small
    /// and use none of the budget of authenticated clients.
    pub(crate) async fn reserve(&mut self, response_bytes: usize) {
        let bytes = self.request_bytes + response_bytes;
        if bytes > UNCHARGED_BYTES_MAX && self.is_authenticated() {
            self.reserved.get_or_insert_with(|| self.broker.reservation()).grow(bytes).await;
        }
        if let Some(reserved) = &mut self.reserved {
            reserved.shrink(bytes);
        }
    }

    /// Keeps only the memory of the current request.
    pub(crate) async fn release_response(&mut self) {
        self.reserved = None;
        self.reserve(0).await;
    }

    /// The engine that keeps groups and creates topics, if it is here.
    pub(crate) fn engine(&self) -> &Engine {
        &self.engines[0]
    }

    /// The engine that has a topic, if it is here.
    pub(crate) fn engine_of(&self, topic: &TopicName) -> &Engine {
        let mut others = self.engines[1..].iter();
        others.find(|it| it.topic_id(topic).is_ok()).unwrap_or_else(|| self.engine())
    }

    /// All brokers. Clients reach this one at the address that they used, if it is alone.
    /// Unauthenticated clients see no others.
    pub(crate) fn nodes(&self) -> Vec<Node> {
        let nodes = self.broker.nodes();
        if self.is_authenticated() && nodes.iter().any(|it| it.is_self) {
            return nodes;
        }
        let (host, port) = self.address.clone();
        let shards = BTreeSet::from([self.engine().shard()]);
        vec![Node { id: BROKER, host, port, is_self: true, shards }]
    }

    /// What the shards of the cluster have.
    pub(crate) fn contents(&self) -> Arc<Contents> {
        let contents = self.broker.contents();
        contents.map(|all| Arc::clone(&all.borrow())).unwrap_or_default()
    }

    /// The topics that this broker knows.
    pub(crate) fn topics(&self) -> BTreeMap<TopicName, Place> {
        let place =
            |shard, it: &TopicRecord| Place { partitions: it.partitions, shard, id: it.identity() };
        let (contents, mut topics) = (self.contents(), BTreeMap::new());
        for (shard, it) in &*contents {
            topics.extend(it.topics.iter().map(|(name, it)| (name.clone(), place(*shard, it))));
        }
        for engine in &self.engines {
            let here = engine.topics().into_iter();
            topics.extend(here.filter_map(|it| Some((it.name.clone(), place_of(engine, &it)?))));
        }
        topics
    }

    /// Where a topic is, if it is here.
    pub(crate) fn place_here(&self, topic: &TopicName) -> Option<Place> {
        let engine = self.engine_of(topic);
        place_of(engine, &engine.topic(topic).ok()?)
    }

    pub(crate) fn allows(&self, right: Right, topic: &TopicName) -> bool {
        self.principal.as_ref().is_some_and(|principal| principal.allows(right, topic))
    }

    /// Whether the client has a right on at least one topic.
    pub(crate) fn has(&self, right: Right) -> bool {
        self.principal.as_ref().is_some_and(|principal| principal.has(right))
    }

    /// Whether the client may know of a topic.
    pub(crate) fn sees(&self, topic: &TopicName) -> bool {
        Right::ALL.into_iter().any(|right| self.allows(right, topic))
    }
}

fn place_of(engine: &Engine, topic: &TopicDescription) -> Option<Place> {
    let partitions = u32::try_from(topic.partitions.len()).ok()?;
    Some(Place { partitions, shard: engine.shard(), id: engine.topic_id(&topic.name).ok()? })
}
