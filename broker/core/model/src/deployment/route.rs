//! What a deployment does with records that fail: dead-letter them, route them or drop them.
//!
//! A *route* is Logmill's equivalent of RabbitMQ's dead-letter exchange: a queue publishes its
//! failed records again, as ordinary records. Each carries a [`DeathHistory`](crate::DeathHistory)
//! that lists the queues in which it failed.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{ExchangeRef, ForeignName, TopicName};

/// What happens to a record that is rejected, or whose last attempt fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "on_failure", rename_all = "kebab-case")]
pub enum OnFailure {
    /// The record is written to a dead-letter topic.
    DeadLetter {
        /// The topic that receives the dead letters.
        dlq: TopicName,
    },
    /// The record is published again along a route. Only queues allow this.
    Route {
        /// The destination of the failed records.
        route: Box<DeadLetterRoute>,
    },
    /// The record is dropped and counted. Only queues allow this.
    Drop,
}

/// A queue's route for records that are rejected, expire or run out of attempts, like RabbitMQ's
/// dead-letter exchange.
///
/// The routed records are ordinary records with a [`DeathHistory`](crate::DeathHistory). The
/// history contains the names and keys of this route, and so limits their size.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct DeadLetterRoute {
    /// The destination of the failed records. While it does not exist, the records are dropped.
    pub target: RouteTarget,
    /// The key that routed records get, or `None` if they keep their own.
    pub key: Option<String>,
    /// The name under which the queue appears in the death history of routed records, or `None` for
    /// the name of its deployment.
    pub queue_alias: Option<String>,
}

crate::strict_fields!(DeadLetterRoute);

/// The destination of a [`DeadLetterRoute`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteTarget {
    /// Records are appended to this topic, and pass through its bindings.
    Topic(TopicName),
    /// Records are published to an AMQP exchange. Its name can resolve to one of two topics. While
    /// it resolves to one that [`ExchangeRef::only`] excludes, the records stay in their queue.
    Exchange(ExchangeRef),
    /// Each record goes to the topic of the [queue](ForeignName::Queue) whose name is the record's
    /// key, as with AMQP's default exchange.
    QueueByKey {
        /// The namespace in which the queue's name is looked up, such as an AMQP virtual host.
        namespace: String,
    },
}

impl From<ExchangeRef> for RouteTarget {
    /// Converts the default exchange, whose name is empty, to [`RouteTarget::QueueByKey`], and any
    /// other to [`RouteTarget::Exchange`].
    fn from(exchange: ExchangeRef) -> Self {
        if exchange.name.is_empty() && exchange.only.is_none() {
            Self::QueueByKey { namespace: exchange.namespace }
        } else {
            Self::Exchange(exchange)
        }
    }
}

impl DeadLetterRoute {
    /// Creates a route to `target` that keeps the keys of records, and gives the queue no alias.
    pub fn new(target: RouteTarget) -> Self {
        Self { target, key: None, queue_alias: None }
    }

    /// Creates the route of the AMQP queue `queue` from its arguments `x-dead-letter-exchange` and
    /// `x-dead-letter-routing-key`.
    pub fn for_exchange(namespace: &str, queue: &str, exchange: &str, key: Option<&str>) -> Self {
        Self {
            target: ExchangeRef::new(namespace, exchange).into(),
            key: key.map(str::to_owned),
            queue_alias: Some(queue.to_owned()),
        }
    }

    /// Returns the route's target if it is an exchange.
    pub fn exchange(&self) -> Option<&ExchangeRef> {
        if let RouteTarget::Exchange(exchange) = &self.target { Some(exchange) } else { None }
    }

    /// Returns all topics that the route may lead to. The result is empty if the key of each record
    /// chooses its topic.
    pub fn topics(&self) -> Vec<TopicName> {
        match self.exchange() {
            Some(exchange) => exchange.topics().collect(),
            None => Vec::from_iter(self.topic(None)),
        }
    }

    /// Returns the topic for a failed record with this key, or `None` if the target is a queue and
    /// the key names none.
    ///
    /// With `key` as `None`, the result is the topic that all records go to, if there is one. For
    /// an exchange, the result is only the first topic that its name may resolve to.
    pub fn topic(&self, key: Option<&[u8]>) -> Option<TopicName> {
        match &self.target {
            RouteTarget::Topic(topic) => Some(topic.clone()),
            RouteTarget::Exchange(exchange) => exchange.topics().next(),
            RouteTarget::QueueByKey { namespace } => {
                let name = self.key.as_deref().or_else(|| std::str::from_utf8(key?).ok())?;
                Some(ForeignName::Queue(name).topic(namespace))
            }
        }
    }

    /// Returns the name under which the target appears as the exchange in a death history.
    pub fn target_name(&self) -> &str {
        match &self.target {
            RouteTarget::Topic(topic) => topic.as_str(),
            RouteTarget::Exchange(exchange) => &exchange.name,
            RouteTarget::QueueByKey { .. } => "",
        }
    }
}

/// Describes the route's destination, for messages to users.
impl std::fmt::Display for DeadLetterRoute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.exchange(), self.topic(None)) {
            (Some(exchange), _) => write!(f, "the exchange {}", exchange.name),
            (None, Some(topic)) => write!(f, "{topic}"),
            (None, None) => f.write_str("the queue that their key names"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_exchange_routes_to_the_queue_that_the_key_names() {
        let topic = |replaced: Option<&str>, key: Option<&str>| {
            let route = DeadLetterRoute::for_exchange("", "q", "", replaced);
            route.topic(key.map(str::as_bytes)).map(|topic| topic.to_string())
        };
        assert_eq!(topic(None, Some("own")).as_deref(), Some("own"));
        assert_eq!(topic(Some("new"), Some("own")).as_deref(), Some("new"));
        assert_eq!(topic(None, None), None);
    }
}
