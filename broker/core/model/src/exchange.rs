//! AMQP exchanges, and references to them by name.
//!
//! An exchange is a topic whose bindings copy its records. The name of an exchange has up to two
//! *candidates*: the topic `exchange..NAME`, which a declaration creates, and the ordinary topic
//! `NAME`, which serves as the exchange while none is declared. A *namespace* corresponds to an
//! AMQP virtual host.

use serde::{Deserialize, Serialize};

use crate::{ForeignName, TopicLifetime, TopicName, named_enum};

named_enum! {
    /// The type of an AMQP exchange, which decides how the bindings that clients create on it
    /// select messages.
    #[derive(Default)]
    ExchangeKind as "exchange type" {
        /// A binding selects the messages with exactly its key.
        Direct = "direct",
        /// A binding selects all messages.
        Fanout = "fanout",
        /// A binding selects the messages whose key matches its pattern.
        #[default]
        Topic = "topic",
        /// A binding selects messages by their headers.
        Headers = "headers",
    }
}

/// The settings of a topic that was declared as an exchange.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Exchange {
    /// The type of the exchange.
    #[serde(rename = "type")]
    pub kind: ExchangeKind,
    /// Whether the exchange was declared as durable. A redeclaration must repeat the flag, but
    /// every exchange survives a restart.
    pub durable: bool,
    /// Whether the exchange is deleted with the last binding from it. This applies only while its
    /// topic stores no records (`route_only`).
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub auto_delete: bool,
    /// Whether AMQP clients can reach the exchange only through bindings, and cannot publish to it.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub internal: bool,
    /// The exchange that gets the records that match no binding of this one, if any.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub alternate: Option<ExchangeRef>,
}

crate::strict_fields!(Exchange);

impl Exchange {
    /// Creates the settings of a durable exchange of this type, without other options.
    pub fn new(kind: ExchangeKind) -> Self {
        Self { kind, durable: true, auto_delete: false, internal: false, alternate: None }
    }
}

/// Lists all settings for users, such as `fanout, durable, alternate rest`.
impl std::fmt::Display for Exchange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { kind, durable, auto_delete, internal, alternate } = self;
        write!(f, "{kind}")?;
        for (is_set, flag) in
            [(durable, "durable"), (auto_delete, "auto-delete"), (internal, "internal")]
        {
            if *is_set {
                write!(f, ", {flag}")?;
            }
        }

        let Some(ExchangeRef { namespace, name, only }) = alternate else { return Ok(()) };
        write!(f, ", alternate {name}")?;
        if !namespace.is_empty() {
            write!(f, " in {namespace}")?;
        }
        if let Some(topic) = only {
            write!(f, " (only topic {topic})")?;
        }
        Ok(())
    }
}

/// A weak reference to an exchange: its name is resolved for each record, and the exchange may be missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct ExchangeRef {
    /// The namespace of the exchange, which is empty for the default namespace.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub namespace: String,
    /// The name of the exchange, as AMQP clients write it.
    pub name: String,
    /// The only one of the exchange's [candidates](Self::candidates) that records may reach,
    /// because the client that named the exchange had no right on the other. `None` allows both.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub only: Option<TopicName>,
}

crate::strict_fields!(ExchangeRef);

impl ExchangeRef {
    /// Creates a reference that may lead to either candidate topic.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned(), only: None }
    }

    /// Returns the name of the topic that a declaration of the exchange creates.
    pub fn declared_topic(&self) -> TopicName {
        ForeignName::Exchange(&self.name).topic(&self.namespace)
    }

    /// Returns the ordinary topic that serves as the exchange while none is declared. There is none
    /// for an exchange that AMQP predeclares, such as `amq.topic`, or if the name does not map to a
    /// topic of exactly the same name.
    pub fn native_topic(&self) -> Option<TopicName> {
        let topic = ForeignName::Queue(&self.name).topic(&self.namespace);
        let is_predeclared = ForeignName::predeclared_type(&self.name).is_some();
        if topic.as_str() == self.name && !is_predeclared { Some(topic) } else { None }
    }

    /// Returns the topics that can be the exchange, in order of precedence: the declared one, then
    /// the ordinary one.
    pub fn candidates(&self) -> impl Iterator<Item = TopicName> + use<> {
        std::iter::once(self.declared_topic()).chain(self.native_topic())
    }

    /// Returns whether this reference lets records reach the candidate `topic`.
    pub fn allows(&self, topic: &TopicName) -> bool {
        self.only.as_ref().is_none_or(|only| only == topic)
    }

    /// Returns the candidate topics that records may reach. A client that names the exchange needs
    /// a right on each.
    pub fn topics(&self) -> impl Iterator<Item = TopicName> {
        self.candidates().filter(|topic| self.allows(topic))
    }

    /// Returns the first candidate that exists and is not the topic of a queue that an AMQP or SQS
    /// client has declared. `lifetime` returns the lifetime of a topic, or `None` if it does not
    /// exist.
    pub fn resolve(
        &self,
        lifetime: impl Fn(&TopicName) -> Option<TopicLifetime>,
    ) -> Option<TopicName> {
        self.candidates().find(|topic| lifetime(topic).is_some_and(|found| !found.is_for_queue()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_declared_exchange_precedes_the_topic_of_its_name() {
        let exchange = ExchangeRef::new("", "x");
        let native =
            |lifetime| exchange.resolve(|topic| (topic.as_str() == "x").then_some(lifetime));
        assert_eq!(
            exchange.resolve(|_| Some(TopicLifetime::Independent)),
            "exchange..x".parse().ok()
        );
        assert_eq!(native(TopicLifetime::Independent), "x".parse().ok());
        assert_eq!(native(TopicLifetime::Queue), None);
    }

    #[test]
    fn only_a_plain_name_can_be_a_native_topic() {
        for (namespace, name) in [("eu", "x"), ("", "a:b"), ("", "amq.topic"), ("", "topic..x")] {
            assert_eq!(ExchangeRef::new(namespace, name).native_topic(), None, "{name}");
        }
    }
}
