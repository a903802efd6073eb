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

impl DeadLetterRoute {
    /// The config entry of [`RouteTarget::Topic`].
    pub const TOPIC: &str = "queue.route.topic";
    /// The config entry of [`RouteTarget::QueueByKey`].
    pub const NAMESPACE: &str = "queue.route.namespace";
    /// The config entry of [`key`](Self::key).
    pub const KEY: &str = "queue.route.key";
    const TARGET_ALIAS: &str = "queue.route.target-alias";
    const QUEUE_ALIAS: &str = "queue.route.queue-alias";
    /// All of its config entries.
    pub const ENTRIES: [&str; 5] =
        [Self::TOPIC, Self::NAMESPACE, Self::KEY, Self::TARGET_ALIAS, Self::QUEUE_ALIAS];

    /// A route that keeps keys, and has no aliases.
    pub fn new(target: RouteTarget) -> Self {
        Self { target, key: None, target_alias: None, queue_alias: None }
    }

    /// The route of an AMQP queue with `x-dead-letter-exchange` and `x-dead-letter-routing-key`. The
    /// exchange `""` is the default exchange.
    pub fn for_exchange(namespace: &str, queue: &str, exchange: &str, key: Option<&str>) -> Self {
        let target = match exchange {
            "" => RouteTarget::QueueByKey { namespace: namespace.to_owned() },
            _ => RouteTarget::Topic(ForeignName::Exchange(exchange).topic(namespace)),
        };
        Self {
            target,
            key: key.map(str::to_owned),
            target_alias: Some(exchange.to_owned()),
            queue_alias: Some(queue.to_owned()),
        }
    }

    /// Its entries for the [`config`](DeploymentSpec::config) of a queue.
    pub fn to_config(&self) -> Vec<(String, String)> {
        let target = match &self.target {
            RouteTarget::Topic(topic) => (Self::TOPIC, Some(topic.to_string())),
            RouteTarget::QueueByKey { namespace } => (Self::NAMESPACE, Some(namespace.clone())),
        };
        let entries = [
            target,
            (Self::KEY, self.key.clone()),
            (Self::TARGET_ALIAS, self.target_alias.clone()),
            (Self::QUEUE_ALIAS, self.queue_alias.clone()),
        ];
        entries.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }

    /// Reads the route from the config of a queue; `None` if it has none.
    ///
    /// # Errors
    /// A description of the invalid entry.
    pub fn from_config(config: &[(String, String)]) -> Result<Option<Self>, String> {
        let entry = |wanted: &str| {
            config.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.clone())
        };
        let mut entries = config.iter().filter(|(name, _)| Self::ENTRIES.contains(&name.as_str()));
        if entries.clone().next().is_none() {
            return Ok(None);
        }
        let max = DeathHistory::TEXT_BYTES_MAX;
        if let Some((name, value)) = entries.find(|(_, value)| value.len() > max) {
            return Err(format!("{name} must be at most {max} bytes, got {}", value.len()));
        }
        let target = match (entry(Self::TOPIC), entry(Self::NAMESPACE)) {
            (Some(topic), None) => {
                RouteTarget::Topic(topic.parse::<TopicName>().map_err(|error| error.to_string())?)
            }
            (None, Some(namespace)) => RouteTarget::QueueByKey { namespace },
            _ => {
                return Err(format!(
                    "a route for failed records needs either {} or {}",
                    Self::TOPIC,
                    Self::NAMESPACE
                ));
            }
        };
        Ok(Some(Self {
            target,
            key: entry(Self::KEY),
            target_alias: entry(Self::TARGET_ALIAS),
            queue_alias: entry(Self::QUEUE_ALIAS),
        }))
    }

    /// The topic for a failed record with this key; `None` if it names no queue. Without a key, the
    /// result is the topic of all records, if they have the same.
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
        assert!(DeadLetterRoute::from_config(&config[1..]).is_err(), "no target");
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
