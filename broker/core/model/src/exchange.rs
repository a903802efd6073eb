//! AMQP exchanges, and the references to them by name.

use serde::{Deserialize, Serialize};

use crate::{ForeignName, TopicLifetime, TopicName, named_enum};

named_enum! {
    /// How the bindings that clients make from an exchange select messages.
    #[derive(Default)]
    ExchangeKind as "exchange type" {
        /// By the exact key.
        Direct = "direct",
        /// They take all.
        Fanout = "fanout",
        /// By a pattern for the key.
        #[default]
        Topic = "topic",
        /// By headers.
        Headers = "headers",
    }
}

/// The settings of a topic that was declared as an exchange.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exchange {
    /// Its type.
    #[serde(rename = "type")]
    pub kind: ExchangeKind,
    /// The flag that a redeclaration must repeat. Every exchange survives a restart.
    pub durable: bool,
    /// Whether it is deleted with the last binding from it, as long as it is route-only.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub auto_delete: bool,
    /// Whether AMQP clients reach it only through bindings.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub internal: bool,
    /// The exchange that gets the records which none of its bindings matches.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub alternate: Option<ExchangeRef>,
}

impl Exchange {
    /// A durable exchange without other settings.
    pub fn new(kind: ExchangeKind) -> Self {
        Self { kind, durable: true, auto_delete: false, internal: false, alternate: None }
    }
}

/// All settings, for people.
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
        only.iter().try_for_each(|topic| write!(f, " (only topic {topic})"))
    }
}

/// A weak reference to an exchange: its name is resolved for each record, and the exchange may be missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExchangeRef {
    /// Its namespace; empty for the default one.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The only one of its [candidates](Self::candidates) that records may reach, because the client that named it
    /// had no right on the other.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub only: Option<TopicName>,
}

impl ExchangeRef {
    /// A reference that may lead to either candidate.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned(), only: None }
    }

    /// The topic that a declaration of the exchange creates.
    pub fn declared_topic(&self) -> TopicName {
        ForeignName::Exchange(&self.name).topic(&self.namespace)
    }

    /// The topic that serves as the exchange while none is declared. None unless the name is plain.
    pub fn native_topic(&self) -> Option<TopicName> {
        let topic = ForeignName::Queue(&self.name).topic(&self.namespace);
        (topic.as_str() == self.name && ForeignName::predeclared_type(&self.name).is_none())
            .then_some(topic)
    }

    /// The topics that can be the exchange, in the order of precedence.
    pub fn candidates(&self) -> impl Iterator<Item = TopicName> + use<> {
        std::iter::once(self.declared_topic()).chain(self.native_topic())
    }

    /// Whether records may reach this candidate.
    pub fn allows(&self, topic: &TopicName) -> bool {
        self.only.as_ref().is_none_or(|only| only == topic)
    }

    /// The candidates that records may reach. Naming the exchange needs a right on each.
    pub fn topics(&self) -> impl Iterator<Item = TopicName> {
        self.candidates().filter(|topic| self.allows(topic))
    }

    /// The topic that is the exchange now, given the lifetime of each existing topic. That of a client's queue is none.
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
