//! The rows of AMQP.

use logmill_tests::amqp::{
    self, AMQPClass, AMQPFrame, Closed, Event, Login, Method, basic, binding, channel, consumer,
    durable, exchange, passive, persistent, queue, route, typed_exchange,
};
use logmill_tests::{Connector, within};

use super::Access::Authenticated;
use super::fixture::{Fixture, Principal};
use super::{Outcome, Row, Statuses};

const STATUSES: Statuses = Statuses {
    allowed: "ok",
    foreign: "channel 403",
    revoked: "connection 403",
    anonymous: "connection 403",
};

/// Extends the owner's token, because the topic of an exchange has a prefix.
pub(super) async fn rows(fixture: &Fixture) -> Vec<Row> {
    let alter = "token alter owner --allow admin --topic acme.* --topic exchange..acme.* --yes";
    fixture.broker.run(alter).await.ok();
    let q = "acme.amqp";
    let x = "acme.x";
    let y = "acme.y";
    let link = exchange::Bind { destination: y.into(), source: x.into(), ..Default::default() };
    let unlink = exchange::Unbind { destination: y.into(), source: x.into(), ..Default::default() };
    let unbind = queue::Unbind { queue: q.into(), exchange: x.into(), ..Default::default() };
    let remove = exchange::Delete { exchange: x.into(), ..Default::default() };
    // The lookup of a resource precedes its use.
    let on_queue = |row: Row| row.denied_as("queue.open");
    let on_exchange = |row: Row| row.denied_as("topic.open");
    vec![
        on_queue(row(durable(q, &[]), "queue.declare").audited()),
        on_queue(row(durable(q, &[]), "queue.open")),
        on_queue(row(passive(q), "queue.open")).shows(q),
        on_exchange(row(typed_exchange(x, "fanout"), "topic.declare").audited()),
        on_exchange(row(typed_exchange(y, "fanout"), "topic.declare").audited()),
        on_exchange(row(typed_exchange(x, "fanout"), "topic.open")),
        on_exchange(row(binding(q, x, ""), "binding.declare").audited()),
        on_exchange(row(link, "binding.declare").audited()),
        row(route(x, ""), "produce"),
        row(route("", q), "produce"),
        // Any producer may reply to a private queue.
        row(route("", &format!("amq.gen-{}", "0".repeat(48))), "produce").access(Authenticated),
        on_queue(row(basic::Get { queue: q.into(), no_ack: true }, "queue.poll"))
            .shows("acme-payload"),
        on_queue(row(consumer(q), "queue.poll")),
        row(queue::Purge { queue: q.into(), nowait: false }, "queue.skip_ready").audited(),
        on_exchange(row(unlink, "binding.remove").audited()),
        on_exchange(row(unbind, "binding.remove").audited()),
        row(remove, "topic.remove").audited(),
        row(queue::Delete { queue: q.into(), ..Default::default() }, "queue.remove").audited(),
        row(basic::Qos::default(), "").access(Authenticated),
    ]
}

fn row(method: impl Method, operation: &str) -> Row {
    let method = method.into_class();
    let name = format!("AMQP {method:?}");
    Row::new(name, super::Request::Amqp(Request { method }), operation, STATUSES)
}

/// A method on a new connection. A publish gets content.
pub(super) struct Request {
    pub(super) method: AMQPClass,
}

impl Request {
    pub(super) async fn send(&self, broker: &Connector, principal: &Principal) -> Outcome {
        let login = Login::new(&amqp::address(broker), &principal.name, principal.token());
        let (status, text) = match within("a response", Box::pin(self.call(&login))).await {
            Ok(text) => ("ok".to_owned(), text),
            Err(Closed { scope: amqp::Scope::Channel(_), code, text }) => {
                (format!("channel {code}"), text)
            }
            Err(Closed { code, text, .. }) => (format!("connection {code}"), text),
        };
        Outcome { status, text }
    }

    async fn call(&self, login: &Login) -> Result<String, Closed> {
        let mut client = login.connect().await?;
        match basic::Publish::from_class(&self.method) {
            Some(publish) => client.writer.publish(1, publish, persistent(), b"acme-payload"),
            None => client.writer.frame(&AMQPFrame::Method(1, self.method.clone())),
        }
        client.writer.flush().await?;
        let text = match client.reader.event().await? {
            Event::Message(message) => message.text().to_owned(),
            other => format!("{other:?}"),
        };
        // This waits until the messages of a consumer have returned.
        client.try_call(channel::Close::default()).await?;
        Ok(text)
    }
}
