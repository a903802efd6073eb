//! A virtual host, and the names of its exchanges and queues in Logmill.
//!
//! A virtual host is only a *namespace* in those names. A name is *plain* if Logmill uses it
//! unchanged, without a prefix or escapes.

mod bindings;
mod destinations;
mod exchanges;
mod queues;

use std::collections::BTreeSet;

use logmill_model::{DeploymentName, ForeignName, TopicName};
use logmill_service::{Caller, Topology, random_token};

use crate::error::{Code, Error, Result};

pub(crate) use bindings::{Route, Target};
pub(crate) use destinations::Destination;
pub(crate) use queues::{is_quorum, requeue_position};

/// The prefix of the exchange and queue names that only the broker may create.
const RESERVED_PREFIX: &str = "amq.";

/// A connection's view of its virtual host. Dropping it deletes the connection's exclusive queues.
pub(crate) struct VirtualHost {
    /// The name that the client has sent in `connection.open`.
    name: String,
    /// The part that the virtual host adds to Logmill names; empty for `/`.
    namespace: String,
    caller: Caller,
    topology: Topology,
    /// The native exchanges that this connection has declared. A native exchange is an ordinary
    /// topic that acts as an exchange.
    native_exchanges: BTreeSet<String>,
}

/// Returns the part that a virtual host adds to Logmill names, which is empty for the default one,
/// `/`.
pub(crate) fn namespace(virtual_host: &str) -> &str {
    if virtual_host == "/" { "" } else { virtual_host }
}

/// Generates a random name with this prefix.
pub(crate) fn unique_name(prefix: &str) -> Result<String> {
    Ok([prefix, &random_token()?[..32]].concat())
}

/// Converts a count to the 32 bits that a response has for it, or to their maximum if it is larger.
pub(crate) fn saturate(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Returns the error for an attempt to create or delete a `kind` of resource whose `name` has the
/// reserved prefix.
fn reserved(kind: &str, name: &str) -> Error {
    Code::AccessRefused.error(format!("{kind} name '{name}' contains reserved prefix 'amq.*'"))
}

impl VirtualHost {
    /// Opens the virtual host `name` for a connection. Virtual hosts need not be created.
    pub(crate) fn open(caller: Caller, name: String) -> Result<Self> {
        Ok(Self {
            namespace: namespace(&name).to_owned(),
            name,
            topology: caller.topology()?,
            caller,
            native_exchanges: BTreeSet::new(),
        })
    }

    /// Names a `kind` of resource in an error, in RabbitMQ's words.
    fn describe(&self, kind: &str, name: &str) -> String {
        format!("{kind} '{name}' in vhost '{}'", self.name)
    }

    /// Returns the name of the deployment for the queue that clients call `name`.
    fn queue_name(&self, name: &str) -> DeploymentName {
        ForeignName::Queue(name).deployment(&self.namespace)
    }

    /// Returns `name` as a topic name if it is plain in this virtual host, and `None` otherwise.
    fn plain_name(&self, name: &str) -> Option<TopicName> {
        let topic = ForeignName::Queue(name).topic(&self.namespace);
        (topic.as_str() == name).then_some(topic)
    }

    /// Returns the name of the topic that a declaration of the exchange `name` creates.
    fn exchange_topic(&self, name: &str) -> TopicName {
        ForeignName::Exchange(name).topic(&self.namespace)
    }
}
