//! The exchanges, queues and bindings of a virtual host.
//!
//! An exchange is a route-only topic whose labels record its declaration. In the virtual host `/`, a topic
//! that has a plain name and no queue also acts as a topic exchange, unless an exchange of that name was
//! declared before it. Clients can declare such a native exchange, but neither change nor delete it.

use std::collections::{BTreeMap, BTreeSet};

use amq_protocol::protocol::{exchange, queue};
use amq_protocol::types::FieldTable;
use logmill_model::{
    DeadLetterRoute, DeploymentName, ForeignName, PrivateKind, PrivateName, Right, TopicLabels,
    TopicName, TopicPolicy,
};
use logmill_service::{
    Binding, Caller, ErrorCode, Fault, ImplicitTopics, QueueSession, QueueState, RemoveIf,
    SessionRole, TopicWriter, Topology, random_token,
};

use crate::arguments::{self, ExchangeType, NAME, PREFIX};
use crate::error::{Code, Error, Result};
use crate::frame::check_name;
use crate::limits;
use crate::message::DIRECT_REPLY_TO;
use crate::properties::encode_field;

const TYPE: &str = "amqp.type";
const INTERNAL: &str = "amqp.internal";
const ALTERNATE: &str = "amqp.alternate-exchange";
const DEAD_LETTER_EXCHANGE: &str = "amqp.x-dead-letter-exchange";
const RESERVED_PREFIX: &str = "amq.";
const PREDECLARED: Flags = Flags { durable: true, auto_delete: false, internal: false };

/// A connection's view of its virtual host. Dropping it deletes the connection's exclusive queues.
pub(crate) struct VirtualHost {
    name: String,
    namespace: String,
    caller: Caller,
    topology: Topology,
    /// The alternate of each exchange that this connection has declared with one.
    alternates: BTreeMap<String, String>,
    /// The native exchanges that this connection has declared.
    native_exchanges: BTreeSet<String>,
}

/// A topic that messages are produced to.
#[derive(Clone)]
pub(crate) struct Destination {
    pub(crate) writer: TopicWriter,
    pub(crate) partitions: u32,
}

/// A binding as a client names it.
pub(crate) struct Route<'a> {
    pub(crate) source: &'a str,
    pub(crate) target: Target<'a>,
    pub(crate) key: &'a str,
    pub(crate) arguments: &'a FieldTable,
}

/// The destination of a binding.
#[derive(Clone, Copy)]
pub(crate) enum Target<'a> {
    Queue(&'a str),
    Exchange(&'a str),
}

/// The flags with which an exchange is declared.
#[derive(Clone, Copy)]
struct Flags {
    durable: bool,
    auto_delete: bool,
    internal: bool,
}

struct Exchange {
    topic: TopicName,
    kind: ExchangeType,
    is_internal: bool,
}

/// Generates a random name with this prefix.
pub(crate) fn unique_name(prefix: &str) -> Result<String> {
    Ok([prefix, &random_token()?[..32]].concat())
}

/// Whether the redeliveries of a queue have the header `x-delivery-count`.
pub(crate) fn is_quorum(queue: &QueueState) -> bool {
    queue.settings.config_entry(arguments::QUORUM).is_some()
}

/// Converts a count to the 32 bits that a response has.
pub(crate) fn saturate(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn reserved(kind: &str, name: &str) -> Error {
    Code::AccessRefused.error(format!("{kind} name '{name}' contains reserved prefix 'amq.*'"))
}

fn require_named(exchange: &str) -> Result<()> {
    if exchange.is_empty() {
        return Err(Code::AccessRefused.error("operation not permitted on the default exchange"));
    }
    Ok(())
}

/// The labels of an exchange.
fn labels(name: &str, kind: ExchangeType, flags: Flags) -> TopicLabels {
    let Flags { durable, auto_delete, internal } = flags;
    let mut labels = TopicLabels::default();
    labels.0.insert(NAME.to_owned(), name.to_owned());
    labels.0.insert(TYPE.to_owned(), kind.name().to_owned());
    for (flag, is_set) in
        [("durable", durable), ("auto_delete", auto_delete), ("internal", internal)]
    {
        labels.0.insert(format!("{PREFIX}{flag}"), is_set.to_string());
    }
    if auto_delete {
        labels.0.insert(TopicLabels::AUTO_DELETE.to_owned(), "true".to_owned());
    }
    labels
}

fn entries(labels: &TopicLabels) -> Vec<(String, String)> {
    labels.0.clone().into_iter().collect()
}

impl VirtualHost {
    pub(crate) fn open(caller: Caller, name: String) -> Result<Self> {
        let namespace = if name == "/" { String::new() } else { name.clone() };
        Ok(Self {
            name,
            namespace,
            topology: caller.topology()?,
            caller,
            alternates: BTreeMap::new(),
            native_exchanges: BTreeSet::new(),
        })
    }

    fn describe(&self, kind: &str, name: &str) -> String {
        format!("{kind} '{name}' in vhost '{}'", self.name)
    }

    fn queue_name(&self, name: &str) -> DeploymentName {
        ForeignName::Queue(name).deployment(&self.namespace)
    }

    /// Converts a fault. The errors that clients parse get RabbitMQ's texts.
    fn queue_error(&self, name: &str, fault: Fault) -> Error {
        let error = Error::from(fault);
        let queue = self.describe("queue", name);
        match error.code {
            Code::NotFound => Code::NotFound.error(format!("no {queue}")),
            Code::ResourceLocked if self.is_foreign(name) => {
                Code::ResourceLocked.error(format!("{queue} is private to another token"))
            }
            Code::ResourceLocked => self.locked(name),
            _ => error,
        }
    }

    /// Whether this names a private queue on which the caller has no right.
    fn is_foreign(&self, name: &str) -> bool {
        PrivateName::parse(name).is_some()
            && !self.caller.principal().sees(&ForeignName::Queue(name).topic(&self.namespace))
    }

    fn locked(&self, name: &str) -> Error {
        let queue = self.describe("queue", name);
        Code::ResourceLocked.error(format!("cannot obtain exclusive access to locked {queue}"))
    }

    /// The topic name `name`, if the virtual host addresses that topic without escapes or a prefix.
    fn plain_name(&self, name: &str) -> Option<TopicName> {
        let topic = ForeignName::Queue(name).topic(&self.namespace);
        (topic.as_str() == name).then_some(topic)
    }

    /// The topic with the plain name `name`, if it exists and the caller has a right on it.
    fn plain_topic(&self, name: &str) -> Option<TopicName> {
        let topic = self.plain_name(name)?;
        (self.caller.principal().sees(&topic) && self.caller.topic(&topic).is_ok()).then_some(topic)
    }

    fn exchange_topic(&self, name: &str) -> TopicName {
        ForeignName::Exchange(name).topic(&self.namespace)
    }

    fn no_exchange(&self, name: &str) -> Error {
        Code::NotFound.error(format!("no {}", self.describe("exchange", name)))
    }

    /// Finds an exchange that is predeclared, or on which the caller has a right.
    fn visible_exchange(&self, name: &str) -> Option<Exchange> {
        let declared = self.exchange_topic(name);
        let predeclared = ExchangeType::from_predeclared_name(name);
        if predeclared.is_none()
            && let Some(topic) = self.plain_name(name)
            && self.caller.acts_as_exchange(&topic, Some(&declared))
        {
            let is_visible = self.caller.principal().sees(&topic);
            let exchange = Exchange { topic, kind: ExchangeType::Topic, is_internal: false };
            return is_visible.then_some(exchange);
        }
        if self.caller.principal().sees(&declared)
            && let Ok(labels) = self.caller.topic_labels(&declared)
        {
            let kind = labels.0.get(TYPE).and_then(|kind| ExchangeType::parse(kind));
            let is_internal = labels.0.get(INTERNAL).is_some_and(|flag| flag == "true");
            let kind = kind.unwrap_or(ExchangeType::Topic);
            return Some(Exchange { topic: declared, kind, is_internal });
        }
        predeclared.map(|kind| Exchange { topic: declared, kind, is_internal: false })
    }

    /// The topic with the plain name `name`, if it acts as the exchange of that name.
    fn native_exchange(&self, name: &str) -> Option<TopicName> {
        let topic = self.visible_exchange(name)?.topic;
        (topic != self.exchange_topic(name)).then_some(topic)
    }

    /// The error for an operation that a native exchange does not support.
    fn native_error(&self, name: &str, reason: &str) -> Error {
        let exchange = self.describe("exchange", name);
        Code::PreconditionFailed.error(format!("{exchange} is a Logmill topic, {reason}"))
    }

    /// Rejects a new exchange with the name of a native exchange on which the caller has no right.
    fn check_exchange_name_is_free(&self, name: &str) -> Result<()> {
        if let Some(plain) = self.plain_name(name)
            && self.topology.would_hide(&self.exchange_topic(name), &plain)
        {
            return Err(self.native_error(name, "on which the token has no right"));
        }
        Ok(())
    }

    /// Finds an exchange. A caller without any right on its name does not learn whether it exists: the denial
    /// names the `needed` right.
    async fn exchange(&self, name: &str, needed: Option<Right>) -> Result<Exchange> {
        require_named(name)?;
        let found = self.visible_exchange(name);
        let topic =
            found.as_ref().map_or_else(|| self.exchange_topic(name), |found| found.topic.clone());
        match Box::pin(self.topology.topic_for(&topic, needed)).await {
            Err(fault) if fault.code != ErrorCode::UnknownTopic => Err(fault.into()),
            _ => found.ok_or_else(|| self.no_exchange(name)),
        }
    }

    /// Where a message is produced to; None if it is unroutable. Only the default exchange uses the key.
    pub(crate) fn destination(&self, exchange: &str, key: &str) -> Result<Option<Destination>> {
        if exchange.is_empty() {
            return self.queue_destination(key);
        }
        let Some(found) = self.visible_exchange(exchange) else {
            self.caller.writer(&self.exchange_topic(exchange))?;
            return Err(self.no_exchange(exchange));
        };
        let writer = self.caller.writer(&found.topic)?;
        if found.is_internal {
            let text =
                format!("cannot publish to internal {}", self.describe("exchange", exchange));
            return Err(Code::AccessRefused.error(text));
        }
        Ok(self.existing_destination(&found.topic, writer))
    }

    /// The topic of the queue `name`, or else the topic of that name.
    fn queue_destination(&self, name: &str) -> Result<Option<Destination>> {
        let named = ForeignName::Queue(name).topic(&self.namespace);
        let writer = self.caller.writer(&named)?;
        // A responder may write to the topic of a private queue, but cannot open the queue.
        if PrivateName::parse(name).is_some() {
            let partitions = writer.record().map(|record| record.partitions);
            return Ok(partitions.map(|partitions| Destination { writer, partitions }));
        }
        let topic = match self.caller.queue(self.queue_name(name), Some(Right::Produce)) {
            Ok(queue) => queue.settings.on.first().cloned(),
            // A topic that exists only for a missing queue is no destination.
            Err(fault) if fault.code == ErrorCode::UnknownDeployment => {
                self.plain_topic(name).filter(|topic| self.caller.acts_as_exchange(topic, None))
            }
            Err(fault) if fault.code == ErrorCode::OtherShard => self.plain_topic(name),
            Err(fault) => return Err(fault.into()),
        };
        let Some(topic) = topic else { return Ok(None) };
        let writer = if topic == named { writer } else { self.caller.writer(&topic)? };
        Ok(self.existing_destination(&topic, writer))
    }

    /// The destination for a topic; None if no shard has it. Publishing never creates a topic.
    fn existing_destination(&self, topic: &TopicName, writer: TopicWriter) -> Option<Destination> {
        let partitions = match writer.record() {
            Some(record) => record.partitions,
            None => self.caller.topic(topic).ok()?.partitions,
        };
        Some(Destination { writer, partitions })
    }

    pub(crate) async fn declare_exchange(&mut self, declare: &exchange::Declare) -> Result<()> {
        let name = declare.exchange.as_str();
        if declare.passive {
            return self.exchange(name, None).await.map(drop);
        }
        require_named(name)?;
        check_name("the name of an exchange", name)?;
        let kind = ExchangeType::declared(declare.kind.as_str())?;
        let alternate = arguments::alternate_exchange(&declare.arguments)?;
        let exchange::Declare { durable, auto_delete, internal, .. } = *declare;
        if self.native_exchange(name).is_some() {
            if kind != ExchangeType::Topic || auto_delete || internal || alternate.is_some() {
                let reason = "which can only be declared with type 'topic', and without auto-delete, internal or an alternate exchange";
                return Err(self.native_error(name, reason));
            }
            self.remember_native_exchange(name);
            return Ok(());
        }
        let mut received = labels(name, kind, Flags { durable, auto_delete, internal });
        received.0.extend(alternate.map(|alternate| (ALTERNATE.to_owned(), alternate.to_owned())));
        let topic = self.exchange_topic(name);
        let mut is_new = false;
        let current = match ExchangeType::from_predeclared_name(name) {
            Some(kind) => labels(name, kind, PREDECLARED),
            None if name.starts_with(RESERVED_PREFIX) => return Err(reserved("exchange", name)),
            None => {
                is_new = match Box::pin(self.topology.topic_for(&topic, None)).await {
                    Err(fault) if fault.code == ErrorCode::UnknownTopic => true,
                    found => found.map(|_| false)?,
                };
                if is_new {
                    self.check_exchange_name_is_free(name)?;
                }
                // Checked first, so that a denial creates nothing.
                if let Some(alternate) = alternate.filter(|_| is_new) {
                    self.caller.writer(&self.exchange_topic(alternate))?;
                }
                self.declare_topic(&topic, received.clone()).await?
            }
        };
        let exchange = self.describe("exchange", name);
        arguments::check_equivalent(&exchange, &entries(&received), &entries(&current))?;
        if let Some(alternate) = alternate {
            self.remember_alternate(name, alternate);
            match Box::pin(self.link_alternate(topic, alternate)).await {
                // Any right allows redeclaring an existing exchange.
                Err(error) if error.code == Code::AccessRefused && !is_new => {}
                linked => linked?,
            }
        }
        if is_new {
            Box::pin(self.link_as_alternate(name)).await?;
        }
        Ok(())
    }

    /// Binds an exchange's topic to its alternate exchange, if that exists.
    async fn link_alternate(&self, source: TopicName, alternate: &str) -> Result<()> {
        let destination = match self.exchange(alternate, Some(Right::Deploy)).await {
            Err(error) if error.code == Code::NotFound => return Ok(()),
            found => found?.topic,
        };
        if source == destination {
            return Ok(());
        }
        let ends = [source.as_str(), destination.as_str()].map(str::as_bytes);
        let name = ForeignName::Binding(&ends).deployment(&self.namespace);
        let binding = Binding::alternate(name, source, destination);
        let implicit = self.predeclared_topics([alternate]);
        match Box::pin(self.topology.bind_implicit(binding, implicit)).await {
            Err(fault) if fault.code != ErrorCode::UnknownTopic => Err(fault.into()),
            _ => Ok(()),
        }
    }

    fn remember_native_exchange(&mut self, name: &str) {
        let declared = &mut self.native_exchanges;
        if declared.len() >= limits::NATIVE_EXCHANGES_MAX && !declared.contains(name) {
            declared.pop_first();
        }
        declared.insert(name.to_owned());
    }

    fn remember_alternate(&mut self, name: &str, alternate: &str) {
        let alternates = &mut self.alternates;
        if alternates.len() >= limits::ALTERNATES_MAX && !alternates.contains_key(name) {
            alternates.pop_first();
        }
        alternates.insert(name.to_owned(), alternate.to_owned());
    }

    /// Binds the new exchange `name` to the exchanges that this connection has declared with `name` as their
    /// alternate. The label of an exchange is not enough to use the caller's rights, because another client
    /// may have written it.
    async fn link_as_alternate(&self, name: &str) -> Result<()> {
        let sources: Vec<TopicName> = self
            .alternates
            .iter()
            .filter(|(_, alternate)| *alternate == name)
            .map(|(source, _)| self.exchange_topic(source))
            .collect();
        for topic in sources {
            let record = match Box::pin(self.topology.topic(&topic)).await {
                Err(fault) if fault.code == ErrorCode::UnknownTopic => continue,
                found => found?,
            };
            // It may have been deleted, and declared differently.
            if record.labels.0.get(ALTERNATE).is_some_and(|alternate| alternate == name)
                && let Err(error) = self.link_alternate(topic, name).await
                && error.code != Code::AccessRefused
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the labels of the new or existing topic.
    async fn declare_topic(&self, topic: &TopicName, labels: TopicLabels) -> Result<TopicLabels> {
        let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
        let state = Box::pin(self.topology.declare_topic(topic, policy, labels)).await?;
        Ok(state.record.labels.clone())
    }

    pub(crate) async fn delete_exchange(&self, name: &str, if_unused: bool) -> Result<()> {
        require_named(name)?;
        if name.starts_with(RESERVED_PREFIX) {
            return Err(reserved("exchange", name));
        }
        if self.native_exchange(name).is_some() {
            return Err(self.native_error(name, "which only `logmill topic delete` deletes"));
        }
        match self.topology.remove_topic(self.exchange_topic(name), if_unused).await {
            Err(fault) if fault.code == ErrorCode::UnknownTopic => Ok(()),
            removed => Ok(removed?),
        }
    }

    async fn binding(&self, route: &Route<'_>) -> Result<Binding> {
        let source = self.exchange(route.source, Some(Right::Consume)).await?;
        let (destination, target) = match route.target {
            Target::Queue(name) => (self.queue_for(name, Right::Deploy).await?.topic, name),
            Target::Exchange(name) => (self.exchange(name, Some(Right::Deploy)).await?.topic, name),
        };
        let mut encoded = Vec::new();
        for (name, value) in route.arguments.inner() {
            let invalid = || Code::PreconditionFailed.error(format!("invalid arg '{name}'"));
            encoded.extend(encode_field(name.as_str(), value).ok_or_else(invalid)?);
        }
        let [from, to, key] =
            [source.topic.as_str(), destination.as_str(), route.key].map(str::as_bytes);
        let name =
            ForeignName::Binding(&[from, to, key, encoded.as_slice()]).deployment(&self.namespace);
        let config =
            [("source", route.source), ("destination", target), ("routing_key", route.key)]
                .map(|(name, value)| (format!("{PREFIX}{name}"), value.to_owned()));
        let conditions = source.kind.conditions(route.key, route.arguments)?;
        Ok(Binding {
            name,
            source: source.topic,
            destination,
            conditions,
            takes_unrouted: false,
            config: config.into(),
        })
    }

    /// The topics of the predeclared exchanges among `exchanges`. These topics exist only while they have
    /// bindings.
    fn predeclared_topics<'a>(
        &self,
        exchanges: impl IntoIterator<Item = &'a str>,
    ) -> ImplicitTopics {
        let topic = |name: &str| {
            let kind = ExchangeType::from_predeclared_name(name)?;
            Some((self.exchange_topic(name), labels(name, kind, PREDECLARED)))
        };
        exchanges.into_iter().filter_map(topic).collect()
    }

    pub(crate) async fn bind(&self, route: &Route<'_>) -> Result<()> {
        let binding = self.binding(route).await?;
        // A message passes each exchange once, so a binding to itself has no effect.
        if binding.source != binding.destination {
            let implicit = match route.target {
                Target::Queue(_) => self.predeclared_topics([route.source]),
                Target::Exchange(name) => self.predeclared_topics([route.source, name]),
            };
            Box::pin(self.topology.bind_implicit(binding, implicit)).await?;
        }
        Ok(())
    }

    pub(crate) async fn unbind(&self, route: &Route<'_>) -> Result<()> {
        let name = match self.binding(route).await {
            Err(error) if error.code == Code::NotFound => return Ok(()),
            binding => binding?.name,
        };
        self.topology.unbind(name).await?;
        Ok(())
    }

    pub(crate) async fn queue(&self, name: &str) -> Result<QueueState> {
        self.queue_for(name, Right::Consume).await
    }

    async fn queue_for(&self, name: &str, needed: Right) -> Result<QueueState> {
        let found = Box::pin(self.topology.queue_for(&self.queue_name(name), needed)).await;
        found.map_err(|fault| self.queue_error(name, fault))
    }

    /// Declares or finds the queue `name`, and returns the number of its ready messages and of its consumers.
    pub(crate) async fn declare_queue(
        &self,
        name: &str,
        declare: &queue::Declare,
    ) -> Result<(u64, u64)> {
        // A responder declares the reply queue to check whether the requester is still connected.
        if let Some(suffix) = name.strip_prefix(DIRECT_REPLY_TO).filter(|_| !declare.exclusive) {
            if !suffix.is_empty()
                && let Err(error) = self.queue(name).await
                && error.code != Code::ResourceLocked
            {
                return Err(error);
            }
            return Ok((0, 1));
        }
        let state = if declare.passive {
            self.queue(name).await?
        } else if declare.queue.as_str().starts_with(RESERVED_PREFIX) {
            return Err(reserved("queue", name));
        } else {
            self.create_queue(name, declare).await?
        };
        Ok((state.ready, state.consumers))
    }

    /// Rejects a new queue with the name of a native exchange that has bindings, or that this connection has
    /// declared. The topic would stop acting as an exchange.
    async fn check_queue_name_is_free(&self, name: &str) -> Result<()> {
        let Some(topic) = self.native_exchange(name) else { return Ok(()) };
        let is_declared = self.native_exchanges.contains(name);
        if !is_declared && self.topology.bindings(Some(&topic)).await?.is_empty() {
            return Ok(());
        }
        let reason = "which has bindings or was declared, and would stop being an exchange with a queue of its name; name the queue differently";
        Err(self.native_error(name, reason))
    }

    /// If the dead-letter exchange in a queue's config can be a native exchange, makes the route resolve that
    /// name for each dead letter. The route may lead to `NAME` or `exchange..NAME`, but only to those on
    /// which the caller may deploy.
    fn route_by_exchange_name(&self, config: &mut Vec<(String, String)>) {
        let entry = config.iter().find(|(key, _)| key == DEAD_LETTER_EXCHANGE);
        let Some((_, name)) = entry.cloned() else { return };
        let can_be_native =
            self.namespace.is_empty() && ExchangeType::from_predeclared_name(&name).is_none();
        let Some(topics) = DeadLetterRoute::exchange_topics(&name).filter(|_| can_be_native) else {
            return;
        };
        let mut allowed = Vec::from(topics);
        allowed.retain(|topic| self.caller.principal().allows(Right::Deploy, topic));
        // The deploy checks the first topic, so it fails if the current exchange cannot take dead letters.
        let current = self.visible_exchange(&name).map(|exchange| exchange.topic);
        let Some(first) = current.or_else(|| allowed.first().cloned()) else { return };
        let second = allowed.iter().find(|topic| **topic != first);
        config.retain(|(key, _)| key != DeadLetterRoute::TOPIC);
        config.push((DeadLetterRoute::TOPIC.to_owned(), first.to_string()));
        config.push((DeadLetterRoute::EXCHANGE.to_owned(), name));
        config.extend(
            second.map(|topic| (DeadLetterRoute::SECOND_TOPIC.to_owned(), topic.to_string())),
        );
    }

    async fn create_queue(&self, name: &str, declare: &queue::Declare) -> Result<QueueState> {
        let mut declaration = arguments::queue_declaration(&self.namespace, name, declare)?;
        Box::pin(self.check_queue_name_is_free(name)).await?;
        let config = declaration.patch.config.get_or_insert_default();
        self.route_by_exchange_name(config);
        let received = config.clone();
        let state = Box::pin(self.topology.declare_queue(declaration)).await;
        let state = state.map_err(|fault| self.queue_error(name, fault))?;
        if state.settings.queue_lifetime().holder.is_some() != declare.exclusive {
            return Err(self.locked(name));
        }
        let queue = self.describe("queue", name);
        arguments::check_equivalent(&queue, &received, &state.settings.config)?;
        Ok(state)
    }

    /// The name for a queue that is declared without one.
    pub(crate) fn server_name(&self) -> Result<String> {
        Ok(self.topology.private_name(PrivateKind::ServerNamed)?)
    }

    /// Creates a queue for the direct replies to one consumer, and returns its name.
    pub(crate) async fn create_reply_queue(&self) -> Result<String> {
        let name = self.topology.private_name(PrivateKind::Replies)?;
        let declare = queue::Declare { exclusive: true, auto_delete: true, ..Default::default() };
        self.create_queue(&name, &declare).await?;
        Ok(name)
    }

    /// Returns the number of discarded messages.
    pub(crate) async fn purge_queue(&self, name: &str) -> Result<u64> {
        let purged = self.topology.purge_queue(self.queue_name(name)).await;
        purged.map_err(|fault| self.queue_error(name, fault))
    }

    /// Returns the number of discarded messages. A missing queue had none.
    pub(crate) async fn delete_queue(&self, name: &str, only: RemoveIf) -> Result<u64> {
        match self.topology.remove_queue(self.queue_name(name), only).await {
            Err(fault) if fault.code == ErrorCode::UnknownDeployment => Ok(0),
            removed => removed.map_err(|fault| self.queue_error(name, fault)),
        }
    }

    pub(crate) async fn open_session(&self, name: &str, role: SessionRole) -> Result<QueueSession> {
        let opened = Box::pin(self.topology.open_session(self.queue_name(name), role)).await;
        opened.map_err(|fault| self.queue_error(name, fault))
    }
}
