//! Abusive clients and modules, to test that others are still served.

mod tcp;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use logmill_client::{Offset, StartPosition, SubscribeOptions, World};
use logmill_model::RecordBatch;
use logmill_wire::{
    Accepts, Frame, Message, Produce, ProduceOpen, Request, StreamKind, SubscribeOpen, Upload, ops,
};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::{Connector, RawConnection, RawStream, encoded, guest, pause, pubsub, record};
pub use tcp::{Abuse, Protocol};

/// The topic that clients attack.
const TOPIC: &str = "attacked";
/// Partitions of a topic that makes the list of topics long.
const PARTITIONS: u32 = 4000;
/// The delay before a rejected attacker retries.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// One kind of attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attack {
    /// 16 clients begin 8 batches each, and send no more than this many bytes of them.
    Unfinished(usize),
    /// 300 connections that never send a hello, reconnecting when closed.
    NoHello,
    /// 5 deployments with 8 lanes each, whose records compute forever.
    Loops,
    /// 20 traces at a time.
    Traces,
    /// 250 requests for a long list, whose responses are never read.
    UnreadResponses,
    /// 4 clients with 250 subscriptions that are never read.
    UnreadSubscriptions,
    /// 16 uploads that send one byte per second.
    SlowUploads,
    /// 64 idle TCP connections.
    IdleHttp,
    /// Modules are deployed whose `init` computes forever.
    EndlessInits,
    /// 16 producers send records to a router that computes forever.
    EndlessRouter,
    /// 16 subscriptions with a filter that computes forever.
    EndlessFilter,
    /// A connection-level attack on a TCP listener.
    Tcp(Protocol, Abuse),
}

impl Attack {
    /// All of them, except the combinations of [`Attack::Tcp`].
    pub const ALL: [Self; 12] = [
        Self::Unfinished(1),
        Self::Unfinished(1_900_000),
        Self::NoHello,
        Self::Loops,
        Self::Traces,
        Self::UnreadResponses,
        Self::UnreadSubscriptions,
        Self::SlowUploads,
        Self::IdleHttp,
        Self::EndlessInits,
        Self::EndlessRouter,
        Self::EndlessFilter,
    ];

    /// Creates the resources that the attack needs.
    pub async fn prepare(self, broker: &Connector) {
        match self {
            Self::Tcp(Protocol::PubSub, Abuse::UnreadRecords) => {
                let client = pubsub::Client::open(broker).await;
                client.create_topic(TOPIC).await;
                client.subscribe(TOPIC, TOPIC, Default::default()).await;
                let messages = vec![pubsub::message(vec![0; 100_000], &[]); 40];
                for _ in 0..30 {
                    client.publish(TOPIC, messages.clone()).await.unwrap();
                }
            }
            Self::Unfinished(_)
            | Self::Traces
            | Self::UnreadSubscriptions
            | Self::Tcp(_, Abuse::UnreadRecords) => {
                if broker.logmill(&["topic", "describe", TOPIC]).await.code == Some(0) {
                    return;
                }
                broker.create_topic(TOPIC, 1).await;
                let producer =
                    broker.client().await.producer(TOPIC.parse().unwrap()).await.unwrap();
                let value = format!("k done {}", "x".repeat(900));
                let batch = RecordBatch::from_records(&vec![record("k", value); 1000]).unwrap();
                // Enough that the first batches are evicted from the broker's memory.
                for _ in 0..150 {
                    producer.send_batch(0, batch.clone()).await.unwrap().wait().await.unwrap();
                }
                if matches!(self, Self::Tcp(Protocol::Sqs | Protocol::Amqp, _)) {
                    broker.run("queue create attacked --on attacked").await.ok();
                }
                if self == Self::Traces {
                    let component = guest("hostile").await;
                    let flags = "--on attacked --from latest";
                    broker.deploy("traced", World::Consumer, &component, flags).await;
                    broker.settled("traced").await;
                }
            }
            Self::UnreadResponses | Self::Tcp(Protocol::Kafka, Abuse::UnreadLists) => {
                for number in 0..20 {
                    broker.create_topic(&format!("long-{number}"), PARTITIONS).await;
                }
            }
            Self::Loops => {
                let component = guest("hostile").await;
                for number in 0..5 {
                    let topic = format!("loops-{number}");
                    broker.create_topic(&topic, 8).await;
                    let flags = format!("--on {topic}");
                    broker.deploy(&topic, World::Consumer, &component, &flags).await;
                    broker.running(&topic).await;
                }
            }
            Self::EndlessInits => drop(guest("hostile").await),
            Self::EndlessRouter | Self::EndlessFilter => {
                let (name, world, flags) = match self {
                    Self::EndlessRouter => ("routed", World::Router, "--on routed --out orders"),
                    _ => ("filtered", World::Filter, "--on filtered"),
                };
                broker.create_topic(name, 1).await;
                if self == Self::EndlessFilter {
                    broker.produce(name, &["k loop"]).await;
                }
                broker.deploy(name, world, &guest("hostile").await, flags).await;
                broker.running(name).await;
            }
            Self::NoHello | Self::SlowUploads | Self::IdleHttp | Self::Tcp(..) => {}
        }
    }

    /// Attacks until the result is dropped. Returns once all attackers have started.
    pub async fn start(self, broker: &Connector) -> JoinSet<()> {
        // Closed when each task has begun.
        let (first, mut begun) = mpsc::channel::<()>(1);
        let mut tasks = JoinSet::new();
        for number in 0..self.attackers() {
            let broker = broker.clone();
            let first = first.clone();
            match self {
                Self::Unfinished(bytes) => {
                    tasks.spawn(repeat(broker, first, move |raw| unfinished(raw, bytes)))
                }
                Self::UnreadResponses => tasks.spawn(repeat(broker, first, unread_responses)),
                Self::UnreadSubscriptions => {
                    tasks.spawn(repeat(broker, first, unread_subscriptions))
                }
                Self::SlowUploads => tasks.spawn(repeat(broker, first, slow_upload)),
                Self::Tcp(protocol, abuse) => {
                    tasks.spawn(tcp::attack(broker, protocol, abuse, first))
                }
                Self::NoHello => tasks.spawn(stay_silent(broker, first)),
                Self::Loops => tasks.spawn(produce_loops(broker, format!("loops-{number}"))),
                Self::Traces => tasks.spawn(trace(broker)),
                Self::IdleHttp => tasks.spawn(stay_idle(broker)),
                Self::EndlessInits => tasks.spawn(deploy_endless(broker, number)),
                Self::EndlessRouter => tasks.spawn(produce_loops(broker, "routed".to_owned())),
                Self::EndlessFilter => tasks.spawn(filter_loops(broker)),
            };
        }
        drop(first);
        begun.recv().await;
        tasks
    }

    /// Removes deployments that would keep running without the attackers.
    pub async fn end(self, broker: &Connector) {
        if self == Self::Loops {
            for number in 0..5 {
                broker.run(&format!("module delete loops-{number} --yes")).await;
            }
        }
    }

    /// The number of concurrent attackers.
    fn attackers(self) -> usize {
        match self {
            Self::UnreadResponses => 1,
            Self::EndlessInits => 3,
            Self::UnreadSubscriptions => 4,
            Self::Loops => 5,
            Self::Unfinished(_) | Self::SlowUploads => 16,
            Self::EndlessRouter | Self::EndlessFilter => 16,
            Self::Traces => 20,
            Self::IdleHttp => 64,
            Self::Tcp(_, abuse) => abuse.connections(),
            Self::NoHello => 300,
        }
    }
}

async fn stay_silent(broker: Connector, first: mpsc::Sender<()>) {
    let mut first = Some(first);
    loop {
        let raw = RawConnection::connect(broker.connection(), logmill_wire::ALPN).await;
        drop(first.take());
        match raw {
            Ok(raw) => drop(raw.connection.closed().await),
            Err(_) => pause(RETRY_DELAY).await,
        }
    }
}

async fn produce_loops(broker: Connector, topic: String) {
    let client = broker.client().await;
    let producer = client.producer(topic.parse().unwrap()).await.unwrap();
    for key in 0..10_000 {
        let sent = producer.send(record(&key.to_string(), format!("{key} loop"))).await.unwrap();
        // A router fails.
        let _ = sent.wait().await;
    }
}

async fn trace(broker: Connector) {
    let admin = broker.admin().await;
    while admin.trace(TOPIC.parse().unwrap(), 0, Offset(0)).await.is_ok() {}
}

async fn stay_idle(broker: Connector) {
    let address = broker.connection().http.clone().unwrap();
    loop {
        if let Ok(mut stream) = TcpStream::connect(&address).await {
            let _ = stream.read_u8().await;
        }
        pause(RETRY_DELAY).await;
    }
}

async fn deploy_endless(broker: Connector, number: usize) {
    let name = format!("init-{number}");
    let component = guest("hostile").await;
    loop {
        let flags = "--on orders --config init=loop";
        let _ = broker.try_deploy(&name, World::Consumer, &component, flags).await;
    }
}

async fn filter_loops(broker: Connector) {
    let client = broker.client().await;
    loop {
        let options = SubscribeOptions::new("filtered".parse().unwrap());
        let options = options.from(StartPosition::Earliest).filter("filtered".parse().unwrap());
        if let Ok(mut subscriber) = client.subscribe(options).await {
            // The filter fails.
            while let Some(Ok(_)) = subscriber.next().await {}
        }
    }
}

/// Attacks with one connection after another. `attack` returns what to keep once the attack is in place, and
/// `first` is dropped then.
async fn repeat<T, F: Future<Output = T>>(
    broker: Connector,
    first: mpsc::Sender<()>,
    attack: impl Fn(Arc<RawConnection>) -> F,
) {
    let mut first = Some(first);
    loop {
        let Ok(raw) = RawConnection::connect(broker.connection(), logmill_wire::ALPN).await else {
            pause(RETRY_DELAY).await;
            continue;
        };
        if raw.try_hello(broker.token()).await.is_none() {
            continue;
        }
        let raw = Arc::new(raw);
        let _kept = attack(Arc::clone(&raw)).await;
        drop(first.take());
        raw.connection.closed().await;
    }
}

async fn unfinished(raw: Arc<RawConnection>, bytes: usize) -> JoinSet<()> {
    let open = ProduceOpen { topic: TOPIC.parse().unwrap(), partition: None, producer: None };
    let open = Frame::Open(StreamKind::Produce, open.to_bytes().unwrap());
    let batch = Bytes::from(vec![0; 2_000_000]);
    let frame = encoded(&Frame::Produce(Produce { request: 1, partition: 0, crc: 0, batch }));
    let mut streams = JoinSet::new();
    for _ in 0..8 {
        let raw = Arc::clone(&raw);
        let open = open.clone();
        let frame = frame.slice(..bytes);
        streams.spawn(async move {
            loop {
                let mut stream = raw.open(&open).await;
                stream.next(Accepts::REPLY).await;
                // Fails if the broker has evicted the frame.
                let _ = stream.send.write_chunk(frame.clone()).await;
                let _ = stream.send.stopped().await;
            }
        });
    }
    streams
}

async fn unread_responses(raw: Arc<RawConnection>) -> Vec<RawStream> {
    let frame =
        Frame::Open(StreamKind::Control, Request::TopicLs(ops::TopicLs).to_bytes().unwrap());
    let mut streams = Vec::new();
    for _ in 0..250 {
        streams.push(raw.open(&frame).await);
    }
    streams
}

async fn unread_subscriptions(raw: Arc<RawConnection>) -> Vec<RawStream> {
    let open = SubscribeOpen {
        topic: TOPIC.parse().unwrap(),
        partition: 0,
        from: StartPosition::Earliest,
        filter: None,
        credit: u64::MAX,
        topic_id: None,
        corrected: None,
    };
    let open = Frame::Open(StreamKind::Subscribe, open.to_bytes().unwrap());
    let mut streams = Vec::new();
    for _ in 0..250 {
        streams.push(raw.open(&open).await);
    }
    streams
}

async fn slow_upload(raw: Arc<RawConnection>) -> JoinSet<()> {
    let upload = Upload::for_module(60 << 20);
    let open = Frame::Open(StreamKind::Upload, upload.to_bytes().unwrap());
    let mut uploads = JoinSet::new();
    uploads.spawn(async move {
        loop {
            let mut stream = raw.open(&open).await;
            while stream.send.write_all(&[0]).await.is_ok() {
                pause(Duration::from_secs(1)).await;
            }
        }
    });
    uploads
}
