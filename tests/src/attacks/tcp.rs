//! The connection-level attacks, for the listeners on TCP.

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::{RETRY_DELAY, TOPIC};
use crate::amqp::{self, AMQPContentHeader, AMQPFrame, Closed, Login, channel};
use crate::kafka::{self, Api, Connection, fields};
use crate::pubsub::{self, api};
use crate::{Connector, pause, redis};

/// A protocol on TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Kafka.
    Kafka,
    /// AMQP 0-9-1.
    Amqp,
    /// Records over HTTP.
    Http,
    /// The SQS API.
    Sqs,
    /// The SNS API.
    Sns,
    /// Google Pub/Sub.
    PubSub,
    /// Redis Streams.
    Redis,
}

/// The behavior of a hostile connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Abuse {
    /// Sends nothing.
    Silent,
    /// Sends most of a large request without valid credentials.
    Unauthenticated,
    /// Sends most of a large request with valid credentials.
    Unfinished,
    /// Pipelines requests for records and reads no response.
    UnreadRecords,
    /// Pipelines requests for a list and reads no response.
    UnreadLists,
}

impl Abuse {
    /// All of them.
    pub const ALL: [Self; 5] = [
        Self::Silent,
        Self::Unauthenticated,
        Self::Unfinished,
        Self::UnreadRecords,
        Self::UnreadLists,
    ];

    pub(super) fn connections(self) -> usize {
        match self {
            Self::Silent => 300,
            Self::Unauthenticated | Self::Unfinished => 128,
            Self::UnreadRecords | Self::UnreadLists => 4,
        }
    }

    fn kafka(self) -> Vec<u8> {
        match self {
            Self::Silent => Vec::new(),
            Self::Unauthenticated | Self::Unfinished => {
                fields().i32(2_000_000).raw(&vec![0; 1_900_000]).0
            }
            Self::UnreadRecords => kafka::frame(Api::Fetch, 4, &kafka::fetch(TOPIC)).repeat(250),
            Self::UnreadLists => kafka::frame(Api::Metadata, 1, &fields().i32(-1)).repeat(250),
        }
    }

    fn redis(self, token: &str) -> Vec<u8> {
        let login = redis::encode(&format!("AUTH {token}"));
        let unfinished = "*2\r\n$4\r\nECHO\r\n$2000000\r\n".to_owned() + &" ".repeat(1_900_000);
        let text = match self {
            Self::Silent => String::new(),
            Self::Unauthenticated => unfinished,
            Self::Unfinished => login + &unfinished,
            Self::UnreadRecords => {
                login + &redis::encode(&format!("XRANGE {TOPIC} - + COUNT 20000")).repeat(250)
            }
            Self::UnreadLists => login + &redis::encode("KEYS *").repeat(20_000),
        };
        text.into_bytes()
    }

    /// The method, the bytes of each call, and the number of calls.
    fn pubsub(self) -> (&'static str, Bytes, usize) {
        match self {
            Self::Silent | Self::Unauthenticated | Self::Unfinished => {
                let messages = vec![pubsub::message(vec![0; 2_000_000], &[])];
                let request = api::PublishRequest { topic: pubsub::topic(TOPIC), messages };
                ("Publisher/Publish", pubsub::frame(&request).slice(..1_900_000), 2)
            }
            Self::UnreadRecords => {
                let request = api::StreamingPullRequest {
                    subscription: pubsub::subscription(TOPIC),
                    stream_ack_deadline_seconds: 10,
                    ..Default::default()
                };
                ("Subscriber/StreamingPull", pubsub::frame(&request), 100)
            }
            Self::UnreadLists => {
                let request = api::ListTopicsRequest {
                    project: "projects/p".to_owned(),
                    ..Default::default()
                };
                ("Publisher/ListTopics", pubsub::frame(&request), 250)
            }
        }
    }

    /// Connects, and buffers the attack.
    async fn amqp(self, login: &Login) -> Result<amqp::Connection, Closed> {
        let mut client = match self {
            Self::Silent | Self::Unauthenticated => {
                amqp::Connection::without_handshake(&login.address).await?
            }
            _ => login.connect().await?,
        };
        let writer = &mut client.writer;
        match self {
            Self::Silent => {}
            Self::Unauthenticated => {
                writer.raw(amqp::PROTOCOL_HEADER);
                writer.raw(&amqp::encode(&AMQPFrame::Body(1, vec![0; 2_000_000]))[..1_900_000]);
            }
            Self::Unfinished => {
                for id in [2, 3] {
                    writer.method(id, channel::Open {});
                    writer.method(id, amqp::route("", TOPIC));
                    let properties = amqp::persistent();
                    let header =
                        AMQPContentHeader { class_id: 60, body_size: 1_000_000, properties };
                    writer.frame(&AMQPFrame::Header(id, header));
                    (0..19).for_each(|_| writer.frame(&AMQPFrame::Body(id, vec![0; 50_000])));
                }
            }
            Self::UnreadRecords => {
                for id in 2..252 {
                    writer.method(id, channel::Open {});
                    writer.method(id, amqp::consumer(TOPIC));
                }
            }
            // The protocol has no lists, so each channel gets many short responses.
            Self::UnreadLists => {
                for id in 2..=client.channel_max {
                    writer.method(id, channel::Open {});
                    (0..20).for_each(|_| writer.method(id, amqp::basic::Qos::default()));
                }
            }
        }
        Ok(client)
    }

    fn http(self, protocol: Protocol, token: &str) -> Vec<u8> {
        let credentials = match self {
            Self::Unauthenticated => "x-hub-signature-256: sha256=00".to_owned(),
            _ => format!("authorization: Bearer {token}"),
        };
        let head = |line: &str, operation: &str, length: usize| {
            let line = match protocol {
                Protocol::Sqs => "POST /sqs",
                Protocol::Sns => "POST /sns?Action=ListTopics",
                _ => line,
            };
            format!(
                "{line} HTTP/1.1\r\nhost: localhost\r\n{credentials}\r\nx-amz-target: AmazonSQS.{operation}\r\n\
                 content-type: application/x-ndjson\r\ncontent-length: {length}\r\n\r\n"
            )
        };
        let text = match self {
            Self::Silent => String::new(),
            Self::Unauthenticated | Self::Unfinished => {
                head(&format!("POST /topics/{TOPIC}/records"), "SendMessage", 2_000_000)
                    + &" ".repeat(1_900_000)
            }
            Self::UnreadRecords => {
                let body = format!(r#"{{"QueueUrl":"{TOPIC}","MaxNumberOfMessages":10}}"#);
                let line = format!("GET /topics/{TOPIC}/records?from=earliest");
                (head(&line, "ReceiveMessage", body.len()) + &body).repeat(250)
            }
            Self::UnreadLists => head("GET /metrics", "ListQueues", 0).repeat(250),
        };
        text.into_bytes()
    }
}

/// Attacks with one connection after another. Drops `first` once the first one is open.
pub(super) async fn attack(
    broker: Connector,
    protocol: Protocol,
    abuse: Abuse,
    first: mpsc::Sender<()>,
) {
    let mut first = Some(first);
    let bytes = match protocol {
        Protocol::Kafka => abuse.kafka(),
        Protocol::Http | Protocol::Sqs | Protocol::Sns => abuse.http(protocol, broker.token()),
        Protocol::Redis => abuse.redis(broker.token()),
        Protocol::PubSub if abuse == Abuse::Silent => Vec::new(),
        Protocol::PubSub => return Box::pin(attack_pubsub(broker, abuse, first)).await,
        Protocol::Amqp => return Box::pin(attack_amqp(broker, abuse, first)).await,
    };
    let address = match protocol {
        Protocol::PubSub => &broker.connection().pubsub,
        Protocol::Redis => &broker.connection().redis,
        _ => &broker.connection().http,
    };
    loop {
        let mut stream = match (protocol, abuse) {
            (Protocol::Kafka, Abuse::Silent | Abuse::Unauthenticated) => {
                Connection::open(&broker).await.0
            }
            (Protocol::Kafka, _) => Connection::authenticated(&broker, "").await.0,
            _ => TcpStream::connect(address.as_ref().unwrap()).await.unwrap(),
        };
        drop(first.take());
        // Errors mean that the broker has closed the connection.
        let _ = stream.write_all(&bytes).await;
        match abuse {
            Abuse::UnreadRecords | Abuse::UnreadLists => std::future::pending().await,
            _ if matches!(protocol, Protocol::PubSub | Protocol::Redis) => {
                drop(stream.read_to_end(&mut Vec::new()).await)
            }
            _ => drop(stream.read_u8().await),
        }
        pause(10 * RETRY_DELAY).await;
    }
}

async fn attack_amqp(broker: Connector, abuse: Abuse, mut first: Option<mpsc::Sender<()>>) {
    let login = Login::from_connector(&broker, amqp::OPERATOR);
    loop {
        let client = abuse.amqp(&login).await;
        drop(first.take());
        // Errors mean that the broker has closed the connection.
        if let Ok(mut client) = client {
            let _ = client.writer.flush().await;
            match abuse {
                Abuse::UnreadRecords | Abuse::UnreadLists => std::future::pending().await,
                _ => while client.reader.event().await.is_ok() {},
            }
        }
        pause(10 * RETRY_DELAY).await;
    }
}

async fn attack_pubsub(broker: Connector, abuse: Abuse, mut first: Option<mpsc::Sender<()>>) {
    let (method, bytes, calls) = abuse.pubsub();
    loop {
        let mut client = pubsub::Client::open(&broker).await;
        if abuse == Abuse::Unauthenticated {
            client.token.clear();
        }
        drop(first.take());
        let _unread = join_all((0..calls).map(|_| client.start(method, bytes.clone()))).await;
        if matches!(abuse, Abuse::UnreadRecords | Abuse::UnreadLists) {
            std::future::pending::<()>().await;
        }
        pause(10 * RETRY_DELAY).await;
    }
}
