//! Declares, finds and deletes exchanges.
//!
//! An exchange is a route-only topic whose labels record its declaration. In the virtual host `/`, a topic
//! that has a plain name and no queue also acts as a topic exchange, unless an exchange of that name was
//! declared before it. Clients can declare such a native exchange, but neither change nor delete it.

use amq_protocol::protocol::exchange;
use logmill_model::{
    DeadLetterRoute, DeploymentSpec, ForeignName, Right, TopicLabels, TopicName, TopicPolicy,
};
use logmill_service::{Binding, BindingEnds, ErrorCode, ImplicitTopics, unless_missing};

use super::{RESERVED_PREFIX, VirtualHost, reserved};
use crate::arguments::{self, ExchangeType, NAME, PREFIX};
use crate::error::{Code, Error, Result};
use crate::frame::check_name;
use crate::limits;

const TYPE: &str = "amqp.type";
const INTERNAL: &str = "amqp.internal";
const ALTERNATE: &str = TopicLabels::ALTERNATE_EXCHANGE;
const PREDECLARED: Flags = Flags { durable: true, auto_delete: false, internal: false };

/// The flags with which an exchange is declared.
#[derive(Clone, Copy)]
struct Flags {
    durable: bool,
    auto_delete: bool,
    internal: bool,
}

pub(super) struct Exchange {
    pub(super) topic: TopicName,
    pub(super) kind: ExchangeType,
    pub(super) is_internal: bool,
    /// Whether a client has chosen its type, which can then change with its next declaration.
    is_declared: bool,
}

impl Exchange {
    /// The label of its topic from which its type was read.
    pub(super) fn type_label(&self) -> Option<(String, String)> {
        self.is_declared.then(|| (TYPE.to_owned(), self.kind.name().to_owned()))
    }
}

fn require_named(exchange: &str) -> Result<()> {
    if exchange.is_empty() {
        return Err(Code::AccessRefused.error("operation not permitted on the default exchange"));
    }
    Ok(())
}

/// The policy of an exchange's topic.
fn policy() -> TopicPolicy {
    TopicPolicy { route_only: true, ..TopicPolicy::default() }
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
    pub(super) fn no_exchange(&self, name: &str) -> Error {
        Code::NotFound.error(format!("no {}", self.describe("exchange", name)))
    }

    /// Finds an exchange that is predeclared, or on which the caller has a right.
    pub(super) fn visible_exchange(&self, name: &str) -> Result<Option<Exchange>> {
        let declared = self.exchange_topic(name);
        // Its topic may be missing, or have been created without labels.
        if let Some(kind) = ExchangeType::from_predeclared_name(name) {
            return Ok(Some(Exchange {
                topic: declared,
                kind,
                is_internal: false,
                is_declared: false,
            }));
        }
        if let Some(topic) = self.plain_name(name)
            && self.caller.acts_as_exchange(&topic, Some(&declared))
        {
            let is_visible = self.caller.principal().sees(&topic);
            let exchange = Exchange {
                topic,
                kind: ExchangeType::Topic,
                is_internal: false,
                is_declared: false,
            };
            return Ok(is_visible.then_some(exchange));
        }
        if self.caller.principal().sees(&declared)
            && let Some(labels) = unless_missing(self.caller.topic_labels(&declared))?
        {
            let kind = labels.0.get(TYPE).and_then(|kind| ExchangeType::parse(kind));
            let is_internal = labels.0.get(INTERNAL).is_some_and(|flag| flag == "true");
            let is_declared = kind.is_some();
            let kind = kind.unwrap_or(ExchangeType::Topic);
            return Ok(Some(Exchange { topic: declared, kind, is_internal, is_declared }));
        }
        Ok(None)
    }

    /// The topic with the plain name `name`, if it acts as the exchange of that name.
    pub(super) fn native_exchange(&self, name: &str) -> Result<Option<TopicName>> {
        let topic = self.visible_exchange(name)?.map(|exchange| exchange.topic);
        Ok(topic.filter(|topic| *topic != self.exchange_topic(name)))
    }

    /// Those of `exchange..NAME` and `NAME` on which the caller may deploy. None unless the exchange can be native.
    pub(super) fn deployable_topics(&self, name: &str) -> Option<Vec<TopicName>> {
        let can_be_native =
            self.namespace.is_empty() && ExchangeType::from_predeclared_name(name).is_none();
        let topics = DeadLetterRoute::exchange_topics(name).filter(|_| can_be_native)?;
        let mut allowed = Vec::from(topics);
        allowed.retain(|topic| self.caller.principal().allows(Right::Deploy, topic));
        Some(allowed)
    }

    /// The error for an operation that a native exchange does not support.
    pub(super) fn native_error(&self, name: &str, reason: &str) -> Error {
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
    pub(super) async fn exchange(&self, name: &str, needed: Option<Right>) -> Result<Exchange> {
        require_named(name)?;
        let found = self.visible_exchange(name)?;
        let topic =
            found.as_ref().map_or_else(|| self.exchange_topic(name), |found| found.topic.clone());
        match Box::pin(self.topology.topic_for(&topic, needed)).await {
            Err(fault) if fault.code != ErrorCode::UnknownTopic => Err(fault.into()),
            _ => found.ok_or_else(|| self.no_exchange(name)),
        }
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
        if self.native_exchange(name)?.is_some() {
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
                // One commit creates both, so that no failure leaves an exchange that discards its unroutable messages.
                if let Some(alternate) = alternate.filter(|_| is_new) {
                    let destination = self.alternate_topic(alternate)?;
                    self.caller.writer(&destination)?;
                    self.topology.authorize_destination(&destination)?;
                    let labels = Some(received.clone());
                    Box::pin(self.link_alternate(topic.clone(), alternate, labels)).await?;
                }
                self.declare_topic(&topic, received.clone()).await?
            }
        };
        let exchange = self.describe("exchange", name);
        arguments::check_equivalent(&exchange, &entries(&received), &entries(&current))?;
        if let Some(alternate) = alternate {
            match Box::pin(self.link_alternate(topic, alternate, None)).await {
                // Any right allows redeclaring an existing exchange.
                Err(error) if error.code == Code::AccessRefused && !is_new => {}
                linked => linked?,
            }
        }
        Ok(())
    }

    /// The topic of an alternate exchange. For a missing one, the topic that its declaration would create.
    fn alternate_topic(&self, alternate: &str) -> Result<TopicName> {
        let found = self.visible_exchange(alternate)?;
        Ok(found.map_or_else(|| self.exchange_topic(alternate), |exchange| exchange.topic))
    }

    /// Binds an exchange's topic to its alternate exchange, if the topic still names it. The alternate need not
    /// exist, so only the rights of a client that names it are used, and never those of its creator. With
    /// `labels`, the same commit creates a missing source.
    async fn link_alternate(
        &self,
        source: TopicName,
        alternate: &str,
        labels: Option<TopicLabels>,
    ) -> Result<()> {
        let destination = self.alternate_topic(alternate)?;
        if source == destination {
            return Ok(());
        }
        let binding_to = |destination: TopicName| {
            let topics = [source.as_str(), destination.as_str()].map(str::as_bytes);
            let name = ForeignName::Binding(&topics).deployment(&self.namespace);
            let config = self.alternate_config(alternate, &destination);
            Binding { config, ..Binding::alternate(name, source.clone(), destination) }
        };
        let ends = BindingEnds {
            implicit: self.predeclared_topics([alternate]),
            declared: labels
                .map(|labels| (source.clone(), (policy(), labels)))
                .into_iter()
                .collect(),
            source_label: Some((ALTERNATE.to_owned(), alternate.to_owned())),
            ..BindingEnds::default()
        };
        // An existing binding is named after the topic that was the exchange at its creation.
        for topic in self.deployable_topics(alternate).unwrap_or_default() {
            if Box::pin(self.extend_alternate(binding_to(topic), ends.clone())).await? {
                return Ok(());
            }
        }
        let binding = binding_to(destination);
        match Box::pin(self.topology.bind_between(binding.clone(), ends.clone())).await {
            Ok(false) => Box::pin(self.extend_alternate(binding, ends)).await.map(drop),
            Err(fault) if fault.code != ErrorCode::UnknownTopic => Err(fault.into()),
            _ => Ok(()),
        }
    }

    /// The config entries that make a binding resolve the name of an alternate exchange that can be native. It
    /// may lead only to the topics on which the caller has the rights to name it.
    fn alternate_config(&self, alternate: &str, destination: &TopicName) -> Vec<(String, String)> {
        let Some(allowed) = self.deployable_topics(alternate) else { return Vec::new() };
        let second = allowed.iter().find(|topic| {
            *topic != destination && self.caller.principal().allows(Right::Produce, topic)
        });
        let mut config = vec![(DeploymentSpec::BINDING_EXCHANGE.to_owned(), alternate.to_owned())];
        config.extend(
            second
                .map(|topic| (DeploymentSpec::BINDING_SECOND_TOPIC.to_owned(), topic.to_string())),
        );
        config
    }

    /// Adds the config entries that the binding to an alternate exchange lacks, because a
    /// token with fewer rights has created it. Removes none. Returns whether the binding exists.
    async fn extend_alternate(&self, declared: Binding, ends: BindingEnds) -> Result<bool> {
        let Some(mut current) = self.topology.binding(&declared.name).await? else {
            return Ok(false);
        };
        let may_change = [&current.source, &current.destination]
            .into_iter()
            .all(|topic| self.caller.principal().allows(Right::Deploy, topic));
        let is_alternate = current.takes_unrouted && current.conditions == declared.conditions;
        let mut added = declared.config;
        added.retain(|(key, _)| current.config.iter().all(|(other, _)| other != key));
        if !added.is_empty() && may_change && is_alternate {
            current.config.extend(added);
            unless_missing(Box::pin(self.topology.replace_binding_between(current, ends)).await)?;
        }
        Ok(true)
    }

    fn remember_native_exchange(&mut self, name: &str) {
        let declared = &mut self.native_exchanges;
        if declared.len() >= limits::NATIVE_EXCHANGES_MAX && !declared.contains(name) {
            declared.pop_first();
        }
        declared.insert(name.to_owned());
    }

    /// Returns the labels of the new or existing topic.
    async fn declare_topic(&self, topic: &TopicName, labels: TopicLabels) -> Result<TopicLabels> {
        let record = Box::pin(self.topology.declare_topic(topic, policy(), labels)).await?;
        Ok(record.labels.clone())
    }

    pub(crate) async fn delete_exchange(&self, name: &str, if_unused: bool) -> Result<()> {
        require_named(name)?;
        if name.starts_with(RESERVED_PREFIX) {
            return Err(reserved("exchange", name));
        }
        if self.native_exchange(name)?.is_some() {
            return Err(self.native_error(name, "which only `logmill topic delete` deletes"));
        }
        match self.topology.remove_topic(self.exchange_topic(name), if_unused).await {
            Err(fault) if fault.code == ErrorCode::UnknownTopic => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// The topics of the predeclared exchanges among `exchanges`. These topics exist only while they have
    /// bindings.
    pub(super) fn predeclared_topics<'a>(
        &self,
        exchanges: impl IntoIterator<Item = &'a str>,
    ) -> ImplicitTopics {
        let topic = |name: &str| {
            let kind = ExchangeType::from_predeclared_name(name)?;
            Some((self.exchange_topic(name), labels(name, kind, PREDECLARED)))
        };
        exchanges.into_iter().filter_map(topic).collect()
    }
}
