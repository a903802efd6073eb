//! Where a queue routes its failed records, if it has no dead-letter topic.

use super::DeploymentSpec;
use crate::{DeathHistory, ForeignName, TopicName, World};

/// A queue's route for rejected, expired and exhausted records: RabbitMQ's dead-letter exchange.
///
/// They become ordinary records with a [`DeathHistory`]. The route is stored in
/// [`config`](DeploymentSpec::config). Its texts have at most [`DeathHistory::TEXT_BYTES_MAX`] bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterRoute {
    /// Where they go. While that does not exist, they are dropped.
    pub target: RouteTarget,
    /// The plain name of an exchange. A record then goes to whichever of its
    /// [two topics](Self::exchange_topics) is that exchange when the record fails. It stays in its queue if
    /// that is none of the route's [`topics`](Self::topics), which are the ones that were authorized.
    pub exchange: Option<String>,
    /// The topic of that exchange that is not the target, if the route may lead there too.
    pub second_topic: Option<TopicName>,
    /// Replaces their key.
    pub key: Option<String>,
    /// The name of the target in their history. `None` for that of its topic, or `""` for
    /// [`RouteTarget::QueueByKey`].
    pub target_alias: Option<String>,
    /// The name of the queue in their history. `None` for that of its deployment.
    pub queue_alias: Option<String>,
}

/// The destination of a [`DeadLetterRoute`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteTarget {
    /// A topic, with its bindings.
    Topic(TopicName),
    /// The topic of the [`ForeignName::Queue`] that the record's key names.
    QueueByKey {
        /// The namespace of the queue.
        namespace: String,
    },
}

/// Why the config entries of a queue are not a valid [`DeadLetterRoute`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRoute {
    /// An entry exceeds [`DeathHistory::TEXT_BYTES_MAX`].
    #[error("{entry} must be at most {max} bytes, got {bytes}", max = DeathHistory::TEXT_BYTES_MAX)]
    TooLong {
        /// The name of the entry.
        entry: String,
        /// The size of its value.
        bytes: usize,
    },
    /// An entry is not the name of a topic.
    #[error(transparent)]
    Topic(#[from] crate::Error),
    /// It has no target, or two.
    #[error(
        "a route for failed records needs either {topic} or {namespace}",
        topic = DeadLetterRoute::TOPIC,
        namespace = DeadLetterRoute::NAMESPACE
    )]
    Target,
    /// It has a second topic, but no exchange.
    #[error(
        "{second} needs {exchange}",
        second = DeadLetterRoute::SECOND_TOPIC,
        exchange = DeadLetterRoute::EXCHANGE
    )]
    MissingExchange,
    /// The name of its exchange is not plain.
    #[error("{entry} must be a plain name, got {0:?}", entry = DeadLetterRoute::EXCHANGE)]
    ExchangeName(String),
    /// It leads to something other than the topics of its exchange.
    #[error(
        "with {entry}={plain}, failed records can only be routed to {declared} or {plain}; remove that entry",
        entry = DeadLetterRoute::EXCHANGE
    )]
    OutsideExchange {
        /// The topic `exchange..NAME`.
        declared: TopicName,
        /// The topic `NAME`.
        plain: TopicName,
    },
}

impl DeadLetterRoute {
    /// The config entry of [`RouteTarget::Topic`].
    pub const TOPIC: &str = "queue.route.topic";
    /// The config entry of [`RouteTarget::QueueByKey`].
    pub const NAMESPACE: &str = "queue.route.namespace";
    /// The config entry of [`exchange`](Self::exchange).
    pub const EXCHANGE: &str = "queue.route.exchange";
    /// The config entry of [`second_topic`](Self::second_topic).
    pub const SECOND_TOPIC: &str = "queue.route.second-topic";
    /// The config entry of [`key`](Self::key).
    pub const KEY: &str = "queue.route.key";
    const TARGET_ALIAS: &str = "queue.route.target-alias";
    const QUEUE_ALIAS: &str = "queue.route.queue-alias";
    /// All of its config entries.
    pub const ENTRIES: [&str; 7] = [
        Self::TOPIC,
        Self::NAMESPACE,
        Self::EXCHANGE,
        Self::SECOND_TOPIC,
        Self::KEY,
        Self::TARGET_ALIAS,
        Self::QUEUE_ALIAS,
    ];

    /// A route that keeps keys, and has no aliases.
    pub fn new(target: RouteTarget) -> Self {
        Self {
            target,
            exchange: None,
            second_topic: None,
            key: None,
            target_alias: None,
            queue_alias: None,
        }
    }

    /// The route of an AMQP queue with `x-dead-letter-exchange` and `x-dead-letter-routing-key`. The
    /// exchange `""` is the default exchange.
    pub fn for_exchange(namespace: &str, queue: &str, exchange: &str, key: Option<&str>) -> Self {
        let target = match exchange {
            "" => RouteTarget::QueueByKey { namespace: namespace.to_owned() },
            _ => RouteTarget::Topic(ForeignName::Exchange(exchange).topic(namespace)),
        };
        Self {
            key: key.map(str::to_owned),
            target_alias: Some(exchange.to_owned()),
            queue_alias: Some(queue.to_owned()),
            ..Self::new(target)
        }
    }

    /// The topics that can be an exchange of the default namespace: `exchange..NAME`, and `NAME` if that
    /// [acts as one](crate::internal::TopicRecord::acts_as_exchange). `None` unless the name is plain.
    pub fn exchange_topics(name: &str) -> Option<[TopicName; 2]> {
        let plain = ForeignName::Queue(name).topic("");
        (plain.as_str() == name).then(|| [ForeignName::Exchange(name).topic(""), plain])
    }

    /// Its entries for the [`config`](DeploymentSpec::config) of a queue.
    pub fn to_config(&self) -> Vec<(String, String)> {
        let target = match &self.target {
            RouteTarget::Topic(topic) => (Self::TOPIC, Some(topic.to_string())),
            RouteTarget::QueueByKey { namespace } => (Self::NAMESPACE, Some(namespace.clone())),
        };
        let entries = [
            target,
            (Self::EXCHANGE, self.exchange.clone()),
            (Self::SECOND_TOPIC, self.second_topic.as_ref().map(ToString::to_string)),
            (Self::KEY, self.key.clone()),
            (Self::TARGET_ALIAS, self.target_alias.clone()),
            (Self::QUEUE_ALIAS, self.queue_alias.clone()),
        ];
        entries.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }

    /// Reads the route from the config of a queue; `None` if it has none.
    ///
    /// # Errors
    /// [`InvalidRoute`] if an entry is invalid, or the entries contradict each other.
    pub fn from_config(config: &[(String, String)]) -> Result<Option<Self>, InvalidRoute> {
        let entry = |wanted: &str| {
            config.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone())
        };
        let mut entries = config.iter().filter(|(name, _)| Self::ENTRIES.contains(&name.as_str()));
        if entries.clone().next().is_none() {
            return Ok(None);
        }
        let max = DeathHistory::TEXT_BYTES_MAX;
        if let Some((name, value)) = entries.find(|(_, value)| value.len() > max) {
            return Err(InvalidRoute::TooLong { entry: name.clone(), bytes: value.len() });
        }
        let parse = |topic: String| topic.parse::<TopicName>();
        let target = match (entry(Self::TOPIC), entry(Self::NAMESPACE)) {
            (Some(topic), None) => RouteTarget::Topic(parse(topic)?),
            (None, Some(namespace)) => RouteTarget::QueueByKey { namespace },
            _ => return Err(InvalidRoute::Target),
        };
        let route = Self {
            target,
            exchange: entry(Self::EXCHANGE),
            second_topic: entry(Self::SECOND_TOPIC).map(parse).transpose()?,
            key: entry(Self::KEY),
            target_alias: entry(Self::TARGET_ALIAS),
            queue_alias: entry(Self::QUEUE_ALIAS),
        };
        route.check_exchange()?;
        Ok(Some(route))
    }

    /// Checks that a route with an exchange has only topics of that exchange, and that any other has one topic.
    fn check_exchange(&self) -> Result<(), InvalidRoute> {
        let Some(name) = &self.exchange else {
            return match self.second_topic {
                Some(_) => Err(InvalidRoute::MissingExchange),
                None => Ok(()),
            };
        };
        let own =
            Self::exchange_topics(name).ok_or_else(|| InvalidRoute::ExchangeName(name.clone()))?;
        if matches!(self.target, RouteTarget::Topic(_))
            && self.topics().iter().all(|topic| own.contains(topic))
        {
            return Ok(());
        }
        let [declared, plain] = own;
        Err(InvalidRoute::OutsideExchange { declared, plain })
    }

    /// All topics that it may lead to. Empty if the keys of records choose them.
    pub fn topics(&self) -> Vec<TopicName> {
        self.topic(None).into_iter().chain(self.second_topic.clone()).collect()
    }

    /// The target's topic for a failed record with this key; `None` if it names no queue. Without a key, the
    /// result is the topic of all records, if they have the same. An [`exchange`](Self::exchange) overrides it.
    pub fn topic(&self, key: Option<&[u8]>) -> Option<TopicName> {
        match &self.target {
            RouteTarget::Topic(topic) => Some(topic.clone()),
            RouteTarget::QueueByKey { namespace } => {
                let name = self.key.as_deref().or_else(|| std::str::from_utf8(key?).ok())?;
                Some(ForeignName::Queue(name).topic(namespace))
            }
        }
    }

    /// The name of the target in a history.
    pub fn target_name(&self) -> &str {
        match (&self.target_alias, &self.target) {
            (Some(alias), _) => alias.as_str(),
            (None, RouteTarget::Topic(topic)) => topic.as_str(),
            (None, RouteTarget::QueueByKey { .. }) => "",
        }
    }
}

impl DeploymentSpec {
    /// Where a queue routes its failed records. It then has no dead-letter topic.
    pub fn dead_letter_route(&self) -> Option<DeadLetterRoute> {
        if self.world() != World::Queue {
            return None;
        }
        // A deploy rejects invalid entries.
        DeadLetterRoute::from_config(&self.config).ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_stored_in_config_entries() {
        let route = DeadLetterRoute::for_exchange("", "a:b", "", Some("work"));
        let config = route.to_config();
        let entries: Vec<_> =
            config.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let expected = [
            "queue.route.namespace=",
            "queue.route.key=work",
            "queue.route.target-alias=",
            "queue.route.queue-alias=a:b",
        ];
        assert_eq!(entries, expected);
        assert_eq!(DeadLetterRoute::from_config(&config), Ok(Some(route)));
        assert_eq!(DeadLetterRoute::from_config(&[]), Ok(None));
        assert_eq!(DeadLetterRoute::from_config(&config[1..]), Err(InvalidRoute::Target));
    }

    #[test]
    fn a_route_that_follows_an_exchange_has_only_the_topics_of_that() {
        let config = [
            ("queue.route.topic", "exchange..x"),
            ("queue.route.exchange", "x"),
            ("queue.route.second-topic", "x"),
        ];
        let config = config.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let route = DeadLetterRoute::from_config(&config).unwrap().unwrap();
        assert_eq!(route.topics(), DeadLetterRoute::exchange_topics("x").unwrap());
        assert_eq!(route.to_config(), config);
        for exchange in [None, Some("y"), Some("a:b")] {
            let other = DeadLetterRoute { exchange: exchange.map(str::to_owned), ..route.clone() };
            assert!(DeadLetterRoute::from_config(&other.to_config()).is_err(), "{exchange:?}");
        }
    }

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
