//! A virtual host, and the names of its exchanges and queues in Logmill.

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

const RESERVED_PREFIX: &str = "amq.";

/// A connection's view of its virtual host. Dropping it deletes the connection's exclusive queues.
pub(crate) struct VirtualHost {
    name: String,
    namespace: String,
    caller: Caller,
    topology: Topology,
    /// The native exchanges that this connection has declared.
    native_exchanges: BTreeSet<String>,
}

/// The part that a virtual host adds to names.
pub(crate) fn namespace(virtual_host: &str) -> &str {
    if virtual_host == "/" { "" } else { virtual_host }
}

/// Generates a random name with this prefix.
pub(crate) fn unique_name(prefix: &str) -> Result<String> {
    Ok([prefix, &random_token()?[..32]].concat())
}

/// Converts a count to the 32 bits that a response has.
pub(crate) fn saturate(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn reserved(kind: &str, name: &str) -> Error {
    Code::AccessRefused.error(format!("{kind} name '{name}' contains reserved prefix 'amq.*'"))
}

impl VirtualHost {
    pub(crate) fn open(caller: Caller, name: String) -> Result<Self> {
        Ok(Self {
            namespace: namespace(&name).to_owned(),
            name,
            topology: caller.topology()?,
            caller,
            native_exchanges: BTreeSet::new(),
        })
    }

    fn describe(&self, kind: &str, name: &str) -> String {
        format!("{kind} '{name}' in vhost '{}'", self.name)
    }

    fn queue_name(&self, name: &str) -> DeploymentName {
        ForeignName::Queue(name).deployment(&self.namespace)
    }

    /// The topic name `name`, if the virtual host addresses that topic without escapes or a prefix.
    fn plain_name(&self, name: &str) -> Option<TopicName> {
        let topic = ForeignName::Queue(name).topic(&self.namespace);
        (topic.as_str() == name).then_some(topic)
    }

    fn exchange_topic(&self, name: &str) -> TopicName {
        ForeignName::Exchange(name).topic(&self.namespace)
    }
}
