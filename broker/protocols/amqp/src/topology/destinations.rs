//! Resolves the exchange and routing key of a published message to the topic that it is produced
//! to.
//!
//! A message is *unroutable* if that topic does not exist. The broker then confirms and discards
//! it, so it must be certain that no shard has the topic.

use logmill_model::{ForeignName, PrivateName, Right, TopicName};
use logmill_service::{ErrorCode, TopicWriter, unless_missing};

use super::VirtualHost;
use crate::error::{Code, Result};

/// A topic that messages are produced to.
#[derive(Clone)]
pub(crate) struct Destination {
    pub(crate) writer: TopicWriter,
    /// The number of the topic's partitions.
    pub(crate) partitions: u32,
}

impl VirtualHost {
    /// Returns the topic that is named exactly `name`, if the virtual host can address it, it
    /// exists, and the caller has a right on it.
    fn plain_topic(&self, name: &str) -> Result<Option<TopicName>> {
        let visible =
            self.plain_name(name).filter(|topic| self.caller.identity().principal().sees(topic));
        let Some(topic) = visible else { return Ok(None) };
        Ok(unless_missing(self.caller.metadata().topic(&topic))?.is_some().then_some(topic))
    }

    /// Returns where a message to `exchange` is produced to, or `None` if it is unroutable. Only
    /// the default exchange uses the routing `key`. Fails if the exchange is missing or internal,
    /// or the caller may not publish to it.
    pub(crate) fn destination(&self, exchange: &str, key: &str) -> Result<Option<Destination>> {
        if exchange.is_empty() {
            return self.queue_destination(key);
        }
        let Some(found) = self.visible_exchange(exchange)? else {
            let topic = self.exchange_topic(exchange);
            // A caller without the right to publish gets a denial, and does not learn that the
            // exchange is missing.
            self.caller.writer(&topic)?;
            self.topology.require_known_existence(&topic)?;
            return Err(self.no_exchange(exchange));
        };

        let writer = self.caller.writer(&found.topic)?;
        if found.declared.is_some_and(|declared| declared.internal) {
            let text =
                format!("cannot publish to internal {}", self.describe("exchange", exchange));
            return Err(Code::AccessRefused.error(text));
        }
        self.existing_destination(&found.topic, writer)
    }

    /// Returns the destination for the routing key `name` of the default exchange: the topic of the
    /// queue `name`, or else an ordinary topic of that name. `None` if there is neither.
    fn queue_destination(&self, name: &str) -> Result<Option<Destination>> {
        let named = ForeignName::Queue(name).topic(&self.namespace);
        let writer = self.caller.writer(&named)?;
        // A responder may write to the topic of a private queue, but cannot open the queue.
        if PrivateName::parse(name).is_some() {
            let Some(record) = writer.record() else { return self.unroutable(&named) };
            return Ok(Some(Destination { writer, partitions: record.partitions }));
        }

        let found = self.caller.queues().open(self.queue_name(name), Some(Right::Produce));
        let queue = found.as_ref().ok().map(|queue| queue.name.clone());
        let topic = match found {
            Ok(queue) => queue.settings.on.first().cloned(),
            // A topic that exists only for a missing queue is no destination.
            Err(fault) if fault.code == ErrorCode::UnknownDeployment => self
                .plain_topic(name)?
                .filter(|topic| self.caller.metadata().acts_as_exchange(topic, None)),
            Err(fault) => return Err(fault.into()),
        };
        let Some(topic) = topic else { return self.unroutable(&named) };

        let writer = if topic == named { writer } else { self.caller.writer(&topic)? };
        let writer = match queue {
            Some(queue) => writer.for_queue(queue),
            None => writer,
        };
        self.existing_destination(&topic, writer)
    }

    /// Returns the destination for `topic`, or `None` if no shard has that topic. Publishing never
    /// creates a topic.
    fn existing_destination(
        &self,
        topic: &TopicName,
        writer: TopicWriter,
    ) -> Result<Option<Destination>> {
        let partitions = match writer.record() {
            Some(record) => record.partitions,
            None => match unless_missing(self.caller.metadata().topic(topic))? {
                Some(placement) => placement.partitions,
                None => return self.unroutable(topic),
            },
        };
        Ok(Some(Destination { writer, partitions }))
    }

    /// Returns `None` for a `topic` that was not found, which makes its message unroutable. Fails
    /// instead if the topic may exist nevertheless.
    fn unroutable(&self, topic: &TopicName) -> Result<Option<Destination>> {
        self.topology.require_known_existence(topic)?;
        Ok(None)
    }

    /// Checks that this broker still owns the shard. After a failover, a destination that is
    /// missing here may exist on the new owner.
    pub(crate) async fn confirm_ownership(&self) -> Result<()> {
        Ok(self.topology.confirm_ownership().await?)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use amq_protocol::protocol::{AMQPClass, basic, channel, confirm};
    use logmill_engine::{Engine, Options};
    use logmill_log::MemoryStore;
    use logmill_model::Rights;
    use logmill_service::{Caller, Phase, Service, Shard, hash_token, ops};
    use logmill_wire::Protocol;
    use tempfile::TempDir;
    use tokio::sync::watch;

    use super::*;
    use crate::connection::Connection;
    use crate::frame::{self, Frames, Payload};
    use crate::handshake::Negotiated;
    use crate::send_buffer::SendBuffer;
    use crate::short_string::short;

    /// An operator of an empty shard, and the sender of that shard's phase.
    async fn start() -> (Caller, watch::Sender<Phase>, TempDir) {
        start_on(MemoryStore::default()).await
    }

    async fn start_on(store: MemoryStore) -> (Caller, watch::Sender<Phase>, TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::new(Arc::new(store), directory.path().to_owned());
        let engine = Box::pin(Engine::open(options)).await.unwrap();
        let (sender, phase) = watch::channel(Phase::Serving);
        let service = Arc::new(Service::new(16, 64 << 20, phase.clone(), None));
        let shard = Arc::new(Shard::new(engine, phase));
        service.set_shard(shard.id(), Some(Arc::clone(&shard)));
        service.set_operator_tokens(vec![hash_token("secret")]);
        let peer = service.peer(Protocol::Amqp, "127.0.0.1:1".parse().unwrap());
        let operator = peer.authenticate(&shard, None, "secret").await.unwrap();
        (operator, sender, directory)
    }

    fn is_found<T>(found: Result<Option<T>>) -> Result<bool, Code> {
        found.map(|found| found.is_some()).map_err(|error| error.code)
    }

    #[tokio::test]
    async fn a_stopping_shard_reports_no_destination_as_missing() {
        let (operator, phase, _directory) = start().await;
        let host = VirtualHost::open(operator, "/".to_owned()).unwrap();
        let private = host.server_name().unwrap();
        let cases = [
            ("", "q", Ok(false)),
            ("", private.as_str(), Ok(false)),
            ("amq.topic", "", Ok(false)),
            ("x", "", Err(Code::NotFound)),
        ];
        for (exchange, key, expected) in cases {
            assert_eq!(is_found(host.destination(exchange, key)), expected, "{exchange} {key}");
        }
        phase.send_replace(Phase::Stopping);
        for (exchange, key, _) in cases {
            let found = is_found(host.destination(exchange, key));
            assert_eq!(found, Err(Code::ConnectionForced), "{exchange} {key}");
        }
    }

    /// Publishes a message on a new connection. Returns whether it was confirmed, and the
    /// connection's error.
    async fn publish(caller: &Caller, exchange: &str) -> (bool, Option<Code>) {
        let publish = basic::Publish {
            exchange: short(exchange),
            routing_key: short("q"),
            ..Default::default()
        };
        let mut sent = Vec::new();
        for method in [
            AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})),
            AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select { nowait: false })),
            AMQPClass::Basic(basic::AMQPMethod::Publish(publish)),
        ] {
            frame::put_method(&mut sent, 1, method);
        }
        frame::put_content(&mut sent, 1, &[0, 0], b"m", 4096);
        let negotiated = Negotiated {
            user: "operator".to_owned(),
            channels_max: 1,
            frame_bytes_max: 4096,
            heartbeat: None,
            accepts_cancel: false,
            accepts_blocked: false,
            adjusts_consumers: false,
        };
        let host = VirtualHost::open(caller.clone(), "/".to_owned()).unwrap();
        let send_buffer = SendBuffer::default();
        let connection = Connection::new(caller.clone(), host, negotiated, send_buffer.clone());
        let mut requests = Frames::new(sent.as_slice(), 4096);
        let result = Box::pin(connection.serve(&mut requests)).await;

        send_buffer.close();
        let mut received: Vec<u8> = Vec::new();
        send_buffer.write_to(&mut received, &caller.identity().peer().responses).await.unwrap();
        let mut responses = Frames::new(received.as_slice(), 4096);
        let mut is_confirmed = false;
        while let Some((_, payload)) = responses.next().await.unwrap() {
            is_confirmed |=
                matches!(payload, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(_))));
        }
        (is_confirmed, result.err().map(|error| error.code))
    }

    #[tokio::test]
    async fn a_former_owner_confirms_no_unroutable_message() {
        let store = MemoryStore::default();
        let (operator, _phase, _directory) = start_on(store.clone()).await;
        for exchange in ["", "amq.topic"] {
            assert_eq!(publish(&operator, exchange).await, (true, None), "{exchange}");
        }
        store.log.fence();
        for exchange in ["", "amq.topic"] {
            let published = publish(&operator, exchange).await;
            assert_eq!(published, (false, Some(Code::ConnectionForced)), "{exchange}");
        }
    }

    #[tokio::test]
    async fn a_revoked_token_is_not_mistaken_for_a_missing_topic_or_exchange() {
        let (operator, _phase, _directory) = start().await;
        let create = ops::TokenCreate {
            name: "app".parse().unwrap(),
            rights: Rights::new([Right::Produce], "*".parse().unwrap()),
            read_state: Vec::new(),
            ttl_ms: None,
            aws: false,
            replace: false,
            owner: None,
        };
        let token = operator.call(create).await.unwrap().token;
        let caller = operator
            .identity()
            .peer()
            .authenticate(operator.identity().home(), None, &token)
            .await
            .unwrap();
        let host = VirtualHost::open(caller, "/".to_owned()).unwrap();
        // The token can be revoked between the opening of a writer and these lookups.
        let topic: TopicName = "t".parse().unwrap();
        let writer = host.caller.writer(&topic).unwrap();
        let look_up = || {
            [
                is_found(host.plain_topic("t")),
                is_found(host.existing_destination(&topic, writer.clone())),
                is_found(host.visible_exchange("x")),
            ]
        };
        assert_eq!(look_up(), [Ok(false); 3]);
        let revoke = ops::TokenRevoke { name: "app".parse().unwrap(), owner: None };
        operator.call(revoke).await.unwrap();
        assert_eq!(look_up(), [Err(Code::ConnectionForced); 3]);
    }
}
