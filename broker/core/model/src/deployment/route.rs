//! What happens to the records that fail.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::{ExchangeRef, ForeignName, TopicName};

/// What happens to a record that is rejected, or whose last attempt fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "on_failure", rename_all = "kebab-case")]
pub enum OnFailure {
    /// It becomes a dead letter.
    DeadLetter {
        /// The dead-letter topic.
        dlq: TopicName,
    },
    /// It is published again. Queues only.
    Route {
        /// Where it goes.
        route: Box<DeadLetterRoute>,
    },
    /// It is dropped and counted. Queues only.
    Drop,
}

/// A queue's route for rejected, expired and exhausted records: RabbitMQ's dead-letter exchange.
///
/// They become ordinary records with a [`DeathHistory`](crate::DeathHistory), which limits the size of these texts.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeadLetterRoute {
    /// Where they go. While that does not exist, they are dropped.
    pub target: RouteTarget,
    /// Replaces their key.
    pub key: Option<String>,
    /// The name of the queue in their history. `None` for that of its deployment.
    pub queue_alias: Option<String>,
}

/// The destination of a [`DeadLetterRoute`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteTarget {
    /// A topic, with its bindings.
    Topic(TopicName),
    /// An exchange. A record stays in its queue while that is a topic which the reference does not allow.
    Exchange(ExchangeRef),
    /// The topic of the [`ForeignName::Queue`] that the record's key names.
    QueueByKey {
        /// The namespace of the queue.
        namespace: String,
    },
}

impl From<ExchangeRef> for RouteTarget {
    /// The exchange `""` is the default exchange.
    fn from(exchange: ExchangeRef) -> Self {
        if exchange.name.is_empty() && exchange.only.is_none() {
            Self::QueueByKey { namespace: exchange.namespace }
        } else {
            Self::Exchange(exchange)
        }
    }
}

impl DeadLetterRoute {
    /// A route that keeps keys, and has no alias.
    pub fn new(target: RouteTarget) -> Self {
        Self { target, key: None, queue_alias: None }
    }

    /// The route of an AMQP queue with `x-dead-letter-exchange` and `x-dead-letter-routing-key`.
    pub fn for_exchange(namespace: &str, queue: &str, exchange: &str, key: Option<&str>) -> Self {
        Self {
            target: ExchangeRef::new(namespace, exchange).into(),
            key: key.map(str::to_owned),
            queue_alias: Some(queue.to_owned()),
        }
    }

    /// Its target, if that is an exchange.
    pub fn exchange(&self) -> Option<&ExchangeRef> {
        if let RouteTarget::Exchange(exchange) = &self.target { Some(exchange) } else { None }
    }

    /// All topics that it may lead to. Empty if the keys of records choose them.
    pub fn topics(&self) -> Vec<TopicName> {
        match self.exchange() {
            Some(exchange) => exchange.topics().collect(),
            None => Vec::from_iter(self.topic(None)),
        }
    }

    /// The topic for a failed record with this key; `None` if it names no queue. Without a key, the result is the topic
    /// of all records, if they have the same. For an exchange, it is only the first one that it may resolve to.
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

    /// The name of the target in a history.
    pub fn target_name(&self) -> &str {
        match &self.target {
            RouteTarget::Topic(topic) => topic.as_str(),
            RouteTarget::Exchange(exchange) => &exchange.name,
            RouteTarget::QueueByKey { .. } => "",
        }
    }
}

/// Its destination, for people.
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
