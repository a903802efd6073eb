//! Resolves the exchange and routing key of a published message to a topic.

use logmill_model::{ForeignName, PrivateName, Right, TopicName};
use logmill_service::{ErrorCode, TopicWriter};

use super::VirtualHost;
use crate::error::{Code, Result};

/// A topic that messages are produced to.
#[derive(Clone)]
pub(crate) struct Destination {
    pub(crate) writer: TopicWriter,
    pub(crate) partitions: u32,
}

impl Destination {
    /// Whether one commit may copy the records of several partitions to one queue. False for a spread topic, whose
    /// shards forward their copies independently in any case.
    pub(crate) fn merges_partitions(&self) -> bool {
        self.partitions > 1
            && self.writer.record().is_some_and(|record| record.layout.is_none())
            && self.writer.sole_destination().is_none()
    }
}

impl VirtualHost {
    /// The topic with the plain name `name`, if it exists and the caller has a right on it.
    fn plain_topic(&self, name: &str) -> Option<TopicName> {
        let topic = self.plain_name(name)?;
        (self.caller.principal().sees(&topic) && self.caller.topic(&topic).is_ok()).then_some(topic)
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
        let found = self.caller.queue(self.queue_name(name), Some(Right::Produce));
        let queue = found.as_ref().ok().map(|queue| queue.name.clone());
        let topic = match found {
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
        let writer = match queue {
            Some(queue) => writer.for_queue(queue),
            None => writer,
        };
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
}
