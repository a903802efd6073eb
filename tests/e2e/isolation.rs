//! One tenant's connections and backpressure do not affect other tenants, administrators or shards.

use std::any::Any;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use logmill_tests::amqp::{self, Login, channel, connection, durable, persistent, route};
use logmill_tests::kafka::{self, Api, fields};
use logmill_tests::{
    Broker, Cluster, Connector, DataDir, ObjectStore, RawConnection, Setup, http, until, within,
};
use logmill_wire::{Frame, Protocol};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::PROGRAM;

const PROTOCOLS: [Protocol; 4] = [Protocol::Quic, Protocol::Http, Protocol::Kafka, Protocol::Amqp];

/// The name and the secret of a token.
type Token = (String, String);

async fn reader(broker: &Connector, name: &str) -> Token {
    let reader = broker.with_token(name, "--allow consume --topic t").await;
    (name.to_owned(), reader.token().to_owned())
}

/// Returns an authenticated connection; None if the broker rejects it.
async fn connect(
    broker: &Connector,
    protocol: Protocol,
    (name, secret): &Token,
) -> Option<Box<dyn Any>> {
    match protocol {
        Protocol::Quic => {
            let raw = RawConnection::connect(broker.connection(), logmill_wire::ALPN).await.ok()?;
            raw.try_hello(secret).await.filter(|reply| !matches!(reply, Frame::Fault(_)))?;
            Some(Box::new(raw))
        }
        Protocol::Kafka => {
            let mut client = kafka::Connection::open(broker).await;
            client.try_call(Api::SaslHandshake, 1, &fields().string("PLAIN")).await?;
            let credentials = fields().bytes(format!("\0{name}\0{secret}").as_bytes());
            client.try_call(Api::SaslAuthenticate, 0, &credentials).await?;
            client.try_call(Api::ApiVersions, 0, &fields()).await?;
            Some(Box::new(client))
        }
        Protocol::Amqp => {
            let login = Login::new(&amqp::address(broker), name, secret);
            Some(Box::new(Box::pin(login.connect()).await.ok()?))
        }
        _ => {
            let address = broker.connection().http.as_ref().unwrap();
            let mut stream = TcpStream::connect(address).await.unwrap();
            let request = format!(
                "GET /topics/t/records HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {secret}\r\n\r\n"
            );
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut status = [0; 12];
            within("a response", stream.read_exact(&mut status)).await.unwrap();
            status.ends_with(b"200").then(|| Box::new(stream) as Box<dyn Any>)
        }
    }
}

/// Returns the connections that the broker accepts of `attempts`.
async fn connect_many(
    broker: &Connector,
    protocol: Protocol,
    token: &Token,
    attempts: usize,
) -> Vec<Box<dyn Any>> {
    let attempts = stream::iter(0..attempts).filter_map(|_| connect(broker, protocol, token));
    Box::pin(attempts.collect()).await
}

/// Starts the owner of the controller shard, and then a broker that relays to it.
async fn start_with_relay(owner: &[&str], relay: &[&str]) -> Cluster {
    let mut cluster = Cluster::with_amqp(PROGRAM, ObjectStore::directory(), 0).await;
    cluster.add(0, &DataDir::new(), owner).await;
    cluster.brokers[&0].create_topic("t", 1).await;
    cluster.add(1, &DataDir::new(), relay).await;
    assert_eq!(cluster.owner().await, 0);
    cluster
}

#[tokio::test]
async fn tokens_leave_connections_to_each_other_and_to_administrators() {
    for protocol in PROTOCOLS {
        let config = Some("connections_max = 10".to_owned());
        let setup = Setup { config, ..Setup::default() }.with_amqp();
        let broker = Broker::start_with(PROGRAM, setup).await;
        broker.create_topic("t", 1).await;
        let tokens = join_all(["a", "b", "c", "d"].map(|name| reader(&broker, name))).await;
        let mut held = Vec::new();
        for (token, quota) in tokens.iter().zip([8, 1, 1, 0]) {
            for _ in 0..quota {
                // The slots of the commands above are freed with a delay.
                held.push(until("a slot", async || connect(&broker, protocol, token).await).await);
            }
            for other in PROTOCOLS {
                assert!(connect(&broker, other, token).await.is_none(), "{protocol} {other}");
            }
        }
        let operator = (amqp::OPERATOR.to_owned(), broker.token().to_owned());
        assert!(connect(&broker, protocol, &operator).await.is_some(), "{protocol}");
        broker.run("token revoke a --yes").await.ok();
        if protocol == Protocol::Http {
            // These would stay open until the idle timeout.
            held.drain(..8);
        }
        until("a freed slot", async || connect(&broker, protocol, &tokens[3]).await).await;
    }
}

#[tokio::test]
async fn a_kafka_client_with_a_token_does_not_use_the_slots_of_anonymous_ones() {
    let config = Some("connections_max = 20".to_owned());
    let broker = Broker::start_with(PROGRAM, Setup { config, ..Setup::default() }).await;
    broker.run("token create anonymous --allow consume --topic t").await.ok();
    let token = reader(&broker, "named").await;
    let mut anonymous = Vec::new();
    for _ in 0..20 {
        let mut client = kafka::Connection::open(&broker).await;
        client.call(Api::ApiVersions, 0, &fields()).await;
        anonymous.push(client);
    }
    let admitted = connect_many(&broker, Protocol::Kafka, &token, 6).await.len();
    assert!((1..6).contains(&admitted), "{admitted}");
}

#[tokio::test]
async fn a_relay_charges_each_connection_to_its_token() {
    let cluster = start_with_relay(&[], &["--connections-max", "10"]).await;
    let [owner, relay] = [0, 1].map(|number| &cluster.brokers[&number]);
    let greedy = reader(owner, "greedy").await;
    let http = connect_many(relay, Protocol::Http, &greedy, 5).await;
    let amqp = connect_many(relay, Protocol::Amqp, &greedy, 5).await;
    assert_eq!([http.len(), amqp.len()], [5, 3]);
    assert!(connect(relay, Protocol::Amqp, &reader(owner, "other").await).await.is_some());
}

/// Their streams need a second connection on the link.
#[tokio::test]
async fn one_address_and_token_has_over_a_thousand_relayed_connections_by_default() {
    logmill_platform::current().raise_open_file_limit().unwrap();
    let cluster = start_with_relay(&[], &[]).await;
    let token = reader(&cluster.brokers[&0], "many").await;
    assert_eq!(connect_many(&cluster.brokers[&1], Protocol::Amqp, &token, 1100).await.len(), 1100);
}

#[tokio::test]
async fn connections_cannot_exhaust_the_file_descriptors() {
    let wrapper = ["sh", "-c", r#"ulimit -n 256 && exec "$0" "$@""#].map(str::to_owned).into();
    let broker =
        Broker::start_with(PROGRAM, Setup { wrapper, ..Setup::default() }.with_amqp()).await;
    broker.create_topic("t", 1).await;
    let token = reader(&broker, "greedy").await;
    let held = connect_many(&broker, Protocol::Kafka, &token, 130).await;
    assert!((100..=108).contains(&held.len()), "{}", held.len());
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(kafka::Connection::open(&broker).await.0);
        for address in [&amqp::address(&broker), broker.connection().http.as_ref().unwrap()] {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
    }
    let other = reader(&broker, "other").await;
    for protocol in PROTOCOLS {
        assert!(connect(&broker, protocol, &other).await.is_some(), "{protocol}");
    }
    assert!(!broker.stderr().contains("Too many open files"), "{}", broker.stderr());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_publishers_do_not_block_a_link() {
    let cluster = start_with_relay(&[], &[]).await;
    let [owner, relay] = [0, 1].map(|number| &cluster.brokers[&number]);
    let body = vec![b'x'; 100_000];
    let mut client = amqp::Connection::open(owner).await;
    client.call(durable("q", &[])).await;
    owner.run("topic alter q --retention-bytes 64KiB --on-full reject --yes").await.ok();
    assert!(client.try_publish(route("", "q"), persistent(), &body).await.unwrap());

    let mut publishers = JoinSet::new();
    for _ in 0..24 {
        let login = Login::new(&amqp::address(relay), amqp::OPERATOR, owner.token());
        let mut publisher = login.connect().await.unwrap();
        // Without confirms, a message for a full queue waits.
        publisher.channel += 1;
        publisher.call(channel::Open {}).await;
        publisher.writer.publish(publisher.channel, route("", "q"), persistent(), b"waits");
        publisher.next::<connection::Blocked>().await.unwrap();
        for _ in 0..30 {
            publisher.writer.publish(publisher.channel, route("", "q"), persistent(), &body);
        }
        publishers.spawn(async move { (publisher.writer.flush().await, publisher) });
    }
    let bearer = format!("Bearer {}", owner.token());
    for _ in 0..20 {
        let response =
            http(relay, "POST /topics/t/records", &[("authorization", &bearer)], &body).await;
        assert_eq!(response.status, 200, "{response:?}");
    }
}
