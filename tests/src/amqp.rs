//! A small AMQP 0-9-1 client. [`Connection`] makes one call at a time; its [`Reader`] and [`Writer`]
//! can be moved to separate tasks to keep many messages in flight.

mod frames;

use std::collections::VecDeque;

pub use amq_protocol::frame::{AMQPContentHeader, AMQPFrame};
pub use amq_protocol::protocol::{
    AMQPClass, BasicProperties, basic, channel, confirm, connection, exchange, queue, tx,
};
pub use amq_protocol::types::{AMQPValue, DecimalValue, FieldTable};
pub use frames::{
    Closed, Event, FRAME_BYTES_MAX, Message, Method, PROTOCOL_HEADER, Reader, Scope, Writer, encode,
};
use serde_json::Value;
use tokio::net::TcpStream;

use crate::{Connector, until, within};

/// The name of the token that a broker generates.
pub const OPERATOR: &str = "operator";

/// The `HOST:PORT` of a broker's AMQP listener.
#[must_use]
pub fn address(broker: &Connector) -> String {
    let file = std::fs::read(&broker.connection().path).unwrap();
    let file: Value = serde_json::from_slice(&file).unwrap();
    file["amqp"].as_str().expect("the broker speaks AMQP").to_owned()
}

/// A string in a table.
#[must_use]
pub fn string(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// A table with these entries.
#[must_use]
pub fn table(entries: &[(&str, AMQPValue)]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert((*name).into(), value.clone());
    }
    table
}

/// Declares a durable queue.
#[must_use]
pub fn durable(name: &str, arguments: &[(&str, AMQPValue)]) -> queue::Declare {
    let arguments = table(arguments);
    queue::Declare { queue: name.into(), durable: true, arguments, ..Default::default() }
}

/// Asks whether a queue exists, and for its counts.
#[must_use]
pub fn passive(name: &str) -> queue::Declare {
    queue::Declare { queue: name.into(), passive: true, ..Default::default() }
}

/// Declares a durable exchange.
#[must_use]
pub fn typed_exchange(name: &str, kind: &str) -> exchange::Declare {
    let exchange = name.into();
    let kind = kind.into();
    exchange::Declare { exchange, kind, durable: true, ..Default::default() }
}

/// Binds a queue to an exchange.
#[must_use]
pub fn binding(queue: &str, exchange: &str, key: &str) -> queue::Bind {
    let queue = queue.into();
    let exchange = exchange.into();
    let routing_key = key.into();
    queue::Bind { queue, exchange, routing_key, ..Default::default() }
}

/// Consumes a queue with acks, and with a tag that the broker chooses.
#[must_use]
pub fn consumer(queue: &str) -> basic::Consume {
    basic::Consume { queue: queue.into(), ..Default::default() }
}

/// Publishes without `mandatory`.
#[must_use]
pub fn route(exchange: &str, key: &str) -> basic::Publish {
    basic::Publish { exchange: exchange.into(), routing_key: key.into(), ..Default::default() }
}

/// The properties of a persistent message.
#[must_use]
pub fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}

/// Where and as whom to connect.
#[derive(Debug, Clone)]
pub struct Login {
    /// `HOST:PORT`.
    pub address: String,
    /// The token's name.
    pub user: String,
    /// The token.
    pub password: String,
    /// The virtual host.
    pub virtual_host: String,
    /// The heartbeat interval in seconds, or 0 for none. The client never sends heartbeats by itself.
    pub heartbeat: u16,
}

impl Login {
    /// For the virtual host `/`, without heartbeats.
    #[must_use]
    pub fn new(address: &str, user: &str, password: &str) -> Self {
        Self {
            address: address.to_owned(),
            user: user.to_owned(),
            password: password.to_owned(),
            virtual_host: "/".to_owned(),
            heartbeat: 0,
        }
    }

    /// With the connector's token, whose name is `user`.
    #[must_use]
    pub fn from_connector(broker: &Connector, user: &str) -> Self {
        Self::new(&address(broker), user, broker.token())
    }

    /// Connects, and opens channel 1 with publisher confirms.
    ///
    /// # Errors
    /// If the broker is unreachable or refuses.
    pub async fn connect(&self) -> Result<Connection, Closed> {
        let mut client = Connection::without_handshake(&self.address).await?;
        client.writer.raw(PROTOCOL_HEADER);
        client.server_properties = client.next::<connection::Start>().await?.server_properties;
        let capabilities =
            ["authentication_failure_close", "connection.blocked", "consumer_cancel_notify"];
        let capabilities = table(&capabilities.map(|name| (name, true.into())));
        let start = connection::StartOk {
            client_properties: table(&[("capabilities", capabilities.into())]),
            mechanism: "PLAIN".into(),
            response: format!("\0{}\0{}", self.user, self.password).into(),
            locale: "en_US".into(),
        };
        client.writer.method(0, start);
        client.channel_max = client.next::<connection::Tune>().await?.channel_max;
        let tune = connection::TuneOk {
            channel_max: client.channel_max,
            frame_max: FRAME_BYTES_MAX,
            heartbeat: self.heartbeat,
        };
        client.writer.method(0, tune);
        let virtual_host = self.virtual_host.as_str().into();
        client.writer.method(0, connection::Open { virtual_host });
        client.next::<connection::OpenOk>().await?;
        client.open_channel().await?;
        Ok(client)
    }
}

/// A connection. Methods that return no `Result` panic if the broker closes it or a channel.
#[derive(Debug)]
pub struct Connection {
    /// The receiving half.
    pub reader: Reader,
    /// The sending half.
    pub writer: Writer,
    /// The channel that calls use.
    pub channel: u16,
    /// The highest channel number that the broker allows.
    pub channel_max: u16,
    /// What the broker has announced.
    pub server_properties: FieldTable,
    last_channel: u16,
    /// Events that arrived while a call waited for another.
    skipped: VecDeque<Event>,
}

impl Connection {
    /// Connects with the token that the broker has generated. See [`Login::connect`].
    pub async fn open(broker: &Connector) -> Self {
        Login::from_connector(broker, OPERATOR).connect().await.unwrap()
    }

    /// Connects, and sends nothing.
    ///
    /// # Errors
    /// If the broker is unreachable.
    pub async fn without_handshake(address: &str) -> Result<Self, Closed> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (reader, writer) = stream.into_split();
        Ok(Self {
            reader: Reader::new(reader),
            writer: Writer::new(writer),
            channel: 0,
            channel_max: 0,
            server_properties: FieldTable::default(),
            last_channel: 0,
            skipped: VecDeque::new(),
        })
    }

    /// Opens a channel with publisher confirms, which further calls use.
    ///
    /// # Errors
    /// If the broker closes the connection.
    pub async fn open_channel(&mut self) -> Result<(), Closed> {
        self.last_channel += 1;
        self.channel = self.last_channel;
        self.send(channel::Open {});
        self.next::<channel::OpenOk>().await?;
        self.send(confirm::Select { nowait: false });
        self.next::<confirm::SelectOk>().await.map(drop)
    }

    /// Closes the channel, discards its unread events, and opens another.
    pub async fn replace_channel(&mut self) {
        self.call(channel::Close { reply_code: 200, ..Default::default() }).await;
        let closed = self.channel;
        self.skipped.retain(|event| event.channel() != closed);
        self.open_channel().await.unwrap();
    }

    /// Closes the connection, and waits for the broker's reply.
    pub async fn close(mut self) {
        self.writer.method(0, connection::Close { reply_code: 200, ..Default::default() });
        self.next::<connection::CloseOk>().await.unwrap();
    }

    /// Buffers a method. It is sent when the connection next waits for an event.
    pub fn send(&mut self, method: impl Method) {
        self.writer.method(self.channel, method);
    }

    /// Sends what is buffered, and returns what `select` finds in the first event that it accepts.
    async fn wait<T>(&mut self, select: impl Fn(&Event) -> Option<T>) -> Result<T, Closed> {
        // If this fails, what the broker has sent before it closed the socket says more.
        let _ = within("the broker reads", self.writer.flush()).await;
        for index in 0..self.skipped.len() {
            if let Some(found) = select(&self.skipped[index]) {
                self.skipped.remove(index);
                return Ok(found);
            }
        }
        loop {
            match within("an AMQP frame", self.reader.event()).await {
                Ok(Event::Heartbeat) => {}
                Ok(event) => match select(&event) {
                    Some(found) => return Ok(found),
                    None => self.skipped.push_back(event),
                },
                Err(closed) => {
                    match closed.scope {
                        Scope::Channel(id) => self.writer.method(id, channel::CloseOk {}),
                        Scope::Connection => self.writer.method(0, connection::CloseOk {}),
                        Scope::Socket => {}
                    }
                    // The broker need not wait for the reply.
                    let _ = self.writer.flush().await;
                    return Err(closed);
                }
            }
        }
    }

    /// Waits for a method of this type, on any channel.
    ///
    /// # Errors
    /// If the broker closes a channel or the connection first.
    pub async fn next<M: Method>(&mut self) -> Result<M, Closed> {
        self.wait(Event::method::<M>).await
    }

    /// Waits for a delivered or returned message, on any channel.
    ///
    /// # Errors
    /// If the broker closes a channel or the connection first.
    pub async fn try_message(&mut self) -> Result<Message, Closed> {
        self.wait(|event| match event {
            Event::Message(message) => Some(Message::clone(message)),
            _ => None,
        })
        .await
    }

    /// Waits for a delivered or returned message, on any channel.
    pub async fn message(&mut self) -> Message {
        self.try_message().await.unwrap()
    }

    /// The messages that have arrived during earlier calls.
    pub fn received(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        for event in std::mem::take(&mut self.skipped) {
            match event {
                Event::Message(message) => messages.push(*message),
                other => self.skipped.push_back(other),
            }
        }
        messages
    }

    /// Waits until the broker closes a channel or the connection. Opens another channel in the first case.
    pub async fn closed(&mut self) -> Closed {
        let closed = self.wait(|_| None::<()>).await.unwrap_err();
        if let Scope::Channel(id) = closed.scope {
            self.skipped.retain(|event| event.channel() != id);
            self.open_channel().await.unwrap();
        }
        closed
    }

    /// Sends a method, and returns its reply.
    ///
    /// # Errors
    /// If the broker closes a channel or the connection first.
    pub async fn try_call<M: Method>(&mut self, method: M) -> Result<M::Reply, Closed> {
        self.send(method);
        self.next::<M::Reply>().await
    }

    /// Sends a method, and returns its reply.
    pub async fn call<M: Method>(&mut self, method: M) -> M::Reply {
        let request = format!("{method:?}");
        self.try_call(method).await.unwrap_or_else(|closed| panic!("{request}: {closed:?}"))
    }

    /// Sends a method that the broker must reject. See [`closed`](Self::closed).
    pub async fn rejected(&mut self, method: impl Method) -> Closed {
        let request = format!("{method:?}");
        self.send(method);
        within(&format!("the rejection of {request}"), self.closed()).await
    }

    /// Publishes a message, and returns whether the broker has confirmed it with an ack.
    ///
    /// # Errors
    /// If the broker closes a channel or the connection first.
    pub async fn try_publish(
        &mut self,
        method: basic::Publish,
        properties: BasicProperties,
        body: &[u8],
    ) -> Result<bool, Closed> {
        self.writer.publish(self.channel, method, properties, body);
        self.wait(|event| match (event.method::<basic::Ack>(), event.method::<basic::Nack>()) {
            (None, None) => None,
            (ack, _) => Some(ack.is_some()),
        })
        .await
    }

    /// Publishes a message, and waits for its confirm.
    pub async fn publish_with(
        &mut self,
        method: basic::Publish,
        properties: BasicProperties,
        body: &str,
    ) {
        assert!(self.try_publish(method, properties, body.as_bytes()).await.unwrap(), "a nack");
    }

    /// Publishes a persistent message, and waits for its confirm.
    pub async fn publish(&mut self, exchange: &str, key: &str, body: &str) {
        self.publish_with(route(exchange, key), persistent(), body).await;
    }

    /// Sends `basic.get`. No consumer of this connection may have unread messages.
    ///
    /// # Errors
    /// If the broker closes a channel or the connection first.
    pub async fn try_get(&mut self, queue: &str, no_ack: bool) -> Result<Option<Message>, Closed> {
        self.send(basic::Get { queue: queue.into(), no_ack });
        self.wait(|event| match event {
            Event::Message(message) => Some(Some(Message::clone(message))),
            _ => event.method::<basic::GetEmpty>().map(|_| None),
        })
        .await
    }

    /// Polls a queue until it has a message, which then needs an ack.
    pub async fn get(&mut self, queue: &str) -> Message {
        let what = format!("a message in {queue}");
        until(&what, async || self.try_get(queue, false).await.unwrap()).await
    }

    /// Removes the ready messages from a queue, and returns their bodies.
    pub async fn drain(&mut self, queue: &str) -> Vec<String> {
        let mut bodies = Vec::new();
        while let Some(message) = self.try_get(queue, true).await.unwrap() {
            bodies.push(message.text().to_owned());
        }
        bodies
    }

    /// Buffers an ack of one message.
    pub fn ack(&mut self, message: &Message) {
        let ack = basic::Ack { delivery_tag: message.tag, multiple: false };
        self.writer.method(message.channel, ack);
    }
}
