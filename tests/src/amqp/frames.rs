//! The two halves of a connection, and the events that frames add up to.

use std::fmt::Debug;
use std::io;

use amq_protocol::frame::{
    AMQPContentHeader, AMQPFrame, FRAME_OVERHEAD, WriteContext, frame_len, gen_frame, parse_frame,
};
use amq_protocol::protocol::{
    AMQPClass, BasicProperties, basic, channel, confirm, connection, exchange, queue, tx,
};
use amq_protocol::types::AMQPValue;
use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// What a client sends first.
pub const PROTOCOL_HEADER: &[u8] = b"AMQP\0\0\x09\x01";
/// The frame size that the client negotiates. This is RabbitMQ's default.
pub const FRAME_BYTES_MAX: u32 = 128 << 10;

/// A method of the protocol.
pub trait Method: Debug + Sized {
    /// The method that answers it, or itself if none does.
    type Reply: Method;

    /// As the payload of a frame.
    fn into_class(self) -> AMQPClass;

    /// From the payload of a frame, if that is this method.
    fn from_class(class: &AMQPClass) -> Option<Self>;
}

macro_rules! methods {
    ($class:ident $module:ident: $($call:ident $reply:ident),*; $($other:ident),*) => {
        $(methods!(@one $class $module $call $reply);)*
        $(methods!(@one $class $module $reply $reply);)*
        $(methods!(@one $class $module $other $other);)*
    };
    (@one $class:ident $module:ident $name:ident $reply:ident) => {
        impl Method for $module::$name {
            type Reply = $module::$reply;

            fn into_class(self) -> AMQPClass {
                AMQPClass::$class($module::AMQPMethod::$name(self))
            }

            fn from_class(class: &AMQPClass) -> Option<Self> {
                match class {
                    AMQPClass::$class($module::AMQPMethod::$name(method)) => Some(method.clone()),
                    _ => None,
                }
            }
        }
    };
}

methods!(Connection connection: Start StartOk, Tune TuneOk, Open OpenOk, Close CloseOk; Blocked, Unblocked);
methods!(Channel channel: Open OpenOk, Flow FlowOk, Close CloseOk;);
methods!(Exchange exchange: Declare DeclareOk, Delete DeleteOk, Bind BindOk, Unbind UnbindOk;);
methods!(Queue queue: Declare DeclareOk, Delete DeleteOk, Bind BindOk, Unbind UnbindOk, Purge PurgeOk;);
methods!(Basic basic: Qos QosOk, Consume ConsumeOk, Cancel CancelOk, Recover RecoverOk; Publish, Get, GetEmpty, Ack, Nack, Reject);
methods!(Confirm confirm: Select SelectOk;);
methods!(Tx tx: Select SelectOk;);

/// What the broker has closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// This channel.
    Channel(u16),
    /// The connection, with `connection.close`.
    Connection,
    /// The socket.
    Socket,
}

/// The end of a channel or connection.
#[derive(Debug, Clone)]
pub struct Closed {
    /// What has ended.
    pub scope: Scope,
    /// The reply code; 0 for a socket.
    pub code: u16,
    /// The reply text, or the socket's error.
    pub text: String,
}

impl Closed {
    /// Checks that only a channel was closed, with this code and a text that contains `expected`.
    #[track_caller]
    pub fn assert_channel(&self, code: u16, expected: &str) {
        assert!(matches!(self.scope, Scope::Channel(_)), "{self:?}");
        assert!(self.code == code && self.text.contains(expected), "{code} {expected}: {self:?}");
    }
}

impl From<io::Error> for Closed {
    fn from(error: io::Error) -> Self {
        Self { scope: Scope::Socket, code: 0, text: error.to_string() }
    }
}

/// A message from `basic.deliver`, `basic.get-ok` or `basic.return`.
#[derive(Debug, Clone, Default)]
pub struct Message {
    /// The channel on which it arrived.
    pub channel: u16,
    /// The consumer's tag, if it was delivered to one.
    pub consumer: String,
    /// The delivery tag; 0 if it was returned.
    pub tag: u64,
    /// Whether it may have been delivered before.
    pub redelivered: bool,
    /// The reply code, if it was returned.
    pub returned: Option<u16>,
    /// The exchange to which it was published.
    pub exchange: String,
    /// Its routing key.
    pub routing_key: String,
    /// Its properties.
    pub properties: BasicProperties,
    /// Its body.
    pub body: Vec<u8>,
}

impl Message {
    /// The message that a method announces, without its content.
    fn announced(channel: u16, class: &AMQPClass) -> Option<Self> {
        let AMQPClass::Basic(method) = class else { return None };
        let mut message = Self { channel, ..Self::default() };
        let (exchange, routing_key) = match method {
            basic::AMQPMethod::Deliver(deliver) => {
                message.consumer = deliver.consumer_tag.to_string();
                (message.tag, message.redelivered) = (deliver.delivery_tag, deliver.redelivered);
                (&deliver.exchange, &deliver.routing_key)
            }
            basic::AMQPMethod::GetOk(got) => {
                (message.tag, message.redelivered) = (got.delivery_tag, got.redelivered);
                (&got.exchange, &got.routing_key)
            }
            basic::AMQPMethod::Return(returned) => {
                message.returned = Some(returned.reply_code);
                (&returned.exchange, &returned.routing_key)
            }
            _ => return None,
        };
        message.exchange = exchange.to_string();
        message.routing_key = routing_key.to_string();
        Some(message)
    }

    /// The body as text.
    #[must_use]
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// The value of an application header.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&AMQPValue> {
        self.properties.headers().as_ref()?.inner().get(name)
    }
}

/// What a broker sends.
#[derive(Debug, Clone)]
pub enum Event {
    /// A method without content, on a channel.
    Method(u16, AMQPClass),
    /// A method with content.
    Message(Box<Message>),
    /// A heartbeat.
    Heartbeat,
}

impl Event {
    /// Its method, if it has this type.
    #[must_use]
    pub fn method<M: Method>(&self) -> Option<M> {
        match self {
            Self::Method(_, class) => M::from_class(class),
            Self::Message(_) | Self::Heartbeat => None,
        }
    }

    pub(super) fn channel(&self) -> u16 {
        match self {
            Self::Method(channel, _) => *channel,
            Self::Message(message) => message.channel,
            Self::Heartbeat => 0,
        }
    }
}

/// The receiving half of a connection. It has no deadlines.
#[derive(Debug)]
pub struct Reader {
    socket: OwnedReadHalf,
    buffer: BytesMut,
}

impl Reader {
    pub(super) fn new(socket: OwnedReadHalf) -> Self {
        Self { socket, buffer: BytesMut::new() }
    }

    /// Whether a complete frame is buffered. If not, this is a good time to flush replies.
    #[must_use]
    pub fn has_frame(&self) -> bool {
        frame_len(&self.buffer[..]).is_ok_and(|length| length <= self.buffer.len() as u64)
    }

    /// The next frame.
    ///
    /// # Errors
    /// If the socket is closed.
    pub async fn frame(&mut self) -> Result<AMQPFrame, Closed> {
        while !self.has_frame() {
            self.buffer.reserve(16 << 10);
            if self.socket.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
        let (rest, frame) = parse_frame(&self.buffer[..]).unwrap();
        let length = self.buffer.len() - rest.len();
        assert!(length <= FRAME_BYTES_MAX as usize, "a frame of {length} bytes");
        self.buffer.advance(length);
        Ok(frame)
    }

    /// A `connection.close` is on channel 0, so it may also arrive between the frames of a message.
    async fn frame_while_open(&mut self) -> Result<AMQPFrame, Closed> {
        let frame = self.frame().await?;
        if let AMQPFrame::Method(_, class) = &frame
            && let Some(close) = connection::Close::from_class(class)
        {
            let text = close.reply_text.into();
            return Err(Closed { scope: Scope::Connection, code: close.reply_code, text });
        }
        Ok(frame)
    }

    /// The next event. If this is canceled, it may lose a message.
    ///
    /// # Errors
    /// If the broker closes a channel, the connection or the socket.
    pub async fn event(&mut self) -> Result<Event, Closed> {
        let (id, class) = match self.frame_while_open().await? {
            AMQPFrame::Method(id, class) => (id, class),
            AMQPFrame::Heartbeat => return Ok(Event::Heartbeat),
            other => panic!("expected a method, got {other:?}"),
        };
        if let Some(close) = channel::Close::from_class(&class) {
            let text = close.reply_text.into();
            return Err(Closed { scope: Scope::Channel(id), code: close.reply_code, text });
        }
        let Some(message) = Message::announced(id, &class) else {
            return Ok(Event::Method(id, class));
        };
        let mut message = Box::new(message);
        let mut size = None;
        while size.is_none_or(|size| (message.body.len() as u64) < size) {
            match self.frame_while_open().await? {
                AMQPFrame::Header(on, header) if on == id && size.is_none() => {
                    size = Some(header.body_size);
                    message.properties = header.properties;
                }
                AMQPFrame::Body(on, part) if on == id && size.is_some() => {
                    message.body.extend(part);
                }
                AMQPFrame::Heartbeat => {}
                other => panic!("expected content, got {other:?}"),
            }
        }
        Ok(Event::Message(message))
    }
}

/// The sending half of a connection. It buffers everything until [`flush`](Self::flush).
#[derive(Debug)]
pub struct Writer {
    socket: OwnedWriteHalf,
    buffer: Vec<u8>,
}

impl Writer {
    pub(super) fn new(socket: OwnedWriteHalf) -> Self {
        Self { socket, buffer: Vec::new() }
    }

    /// Buffers any bytes.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Buffers a frame.
    pub fn frame(&mut self, frame: &AMQPFrame) {
        self.buffer = append(std::mem::take(&mut self.buffer), frame);
    }

    /// Buffers a method.
    pub fn method(&mut self, channel: u16, method: impl Method) {
        self.frame(&AMQPFrame::Method(channel, method.into_class()));
    }

    /// Buffers a message.
    pub fn publish(
        &mut self,
        channel: u16,
        method: basic::Publish,
        properties: BasicProperties,
        body: &[u8],
    ) {
        self.method(channel, method);
        let body_size = body.len() as u64;
        let header = AMQPContentHeader { class_id: basic::CLASS_ID, body_size, properties };
        self.frame(&AMQPFrame::Header(channel, header));
        for part in body.chunks(FRAME_BYTES_MAX as usize - FRAME_OVERHEAD) {
            self.frame(&AMQPFrame::Body(channel, part.to_vec()));
        }
    }

    /// Sends what is buffered.
    ///
    /// # Errors
    /// If the socket is closed.
    pub async fn flush(&mut self) -> Result<(), Closed> {
        let result = self.socket.write_all(&self.buffer).await;
        self.buffer.clear();
        Ok(result?)
    }
}

/// The bytes of a frame.
#[must_use]
pub fn encode(frame: &AMQPFrame) -> Vec<u8> {
    append(Vec::new(), frame)
}

fn append(buffer: Vec<u8>, frame: &AMQPFrame) -> Vec<u8> {
    gen_frame(frame)(WriteContext::from(buffer)).unwrap().write
}
