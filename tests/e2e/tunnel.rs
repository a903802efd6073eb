//! Native clients work without UDP, through a WebSocket on the HTTP port.
//!
//! `sdk_clients.rs` and `pages.rs` also run their tests through the [proxies](proxy).

pub(crate) mod proxy;

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::ops::Range;
use std::time::Duration;

use logmill_client::{
    Client, ConnectOptions, ConnectionFile, Error, ErrorCode, Producer, ProducerOptions, Trust,
    World,
};
use logmill_tests::{
    Broker, Cluster, CommandResult, Connector, LoadBalancer, ObjectStore, Setup, guest, metric,
    read_all, record, require_python, text, until, within,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use crate::PROGRAM;
use proxy::{Kind, Proxied, Sockets, own_host};

const OPEN_TUNNELS: &str = "logmill_tunnels";

fn url(broker: &Connector) -> String {
    format!("http://{}", broker.connection().http.as_ref().unwrap())
}

/// Returns the broker's connection file, with a QUIC address at which `silent` never responds.
fn with_blocked_udp(broker: &Connector, silent: &UdpSocket) -> ConnectionFile {
    let mut file = broker.connection().clone();
    file.address = silent.local_addr().unwrap().to_string();
    file
}

async fn wait_for_tunnels(broker: &Connector, count: u64) {
    let what = format!("{count} tunnels are open");
    until(&what, async || (metric(broker, OPEN_TUNNELS).await == count).then_some(())).await;
}

#[tokio::test]
async fn a_url_selects_the_tunnel_for_deploys_and_large_records() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    let options = ConnectOptions::new(url(&broker), Trust::System, broker.token());
    let client = Client::connect(options).await.unwrap();
    wait_for_tunnels(&broker, 1).await;

    client.admin().upload(std::fs::read(&component).unwrap().into()).await.unwrap();
    broker.create_topic("in", 1).await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from earliest").await;
    let value = format!("1 done {}", "x".repeat(500_000));
    let producer = client.producer("in".parse().unwrap()).await.unwrap();
    within("the ack", producer.send(record("k", value.clone())).await.unwrap().wait())
        .await
        .unwrap();
    broker.settled("m").await;
    assert!(text(&read_all(&client, "in").await[0].record) == value);

    drop((producer, client));
    wait_for_tunnels(&broker, 0).await;
}

#[tokio::test]
async fn a_connection_file_falls_back_to_the_tunnel_only_while_udp_is_blocked() {
    let broker = Broker::start(PROGRAM).await;
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let options = ConnectOptions::from(with_blocked_udp(&broker, &silent));
    let tunneled = Client::connect(options.connect_timeout(Duration::from_secs(30))).await.unwrap();
    tunneled.admin().status().await.unwrap();

    let direct = broker.client().await;
    direct.admin().status().await.unwrap();
    assert_eq!(metric(&broker, OPEN_TUNNELS).await, 1);
}

#[tokio::test]
async fn a_fallback_sends_the_token_only_to_the_broker_of_the_connection_file() {
    let (broker, impostor) = tokio::join!(Broker::start(PROGRAM), Broker::start(PROGRAM));
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut file = with_blocked_udp(&broker, &silent);
    file.http.clone_from(&impostor.connection().http);
    // The impostor would accept this token.
    file.token.clone_from(&impostor.connection().token);

    let error = Client::connect(ConnectOptions::from(file)).await.unwrap_err().to_string();
    for tried in ["over UDP", "cannot open a tunnel at https://", "certificate"] {
        assert!(error.contains(tried), "{error}");
    }
    assert!(!impostor.stderr().contains("tunnel opened"));
}

#[tokio::test]
async fn a_pinned_certificate_is_checked_inside_the_tunnel() {
    let (broker, other) = tokio::join!(Broker::start(PROGRAM), Broker::start(PROGRAM));
    let connect = async |pinned: &Broker| {
        let trust = Trust::Fingerprint(pinned.connection().fingerprint);
        Client::connect(ConnectOptions::new(url(&broker), trust, broker.token())).await
    };
    connect(&broker).await.unwrap();
    assert!(matches!(connect(&other).await, Err(Error::Fingerprint { .. })));
}

#[tokio::test]
async fn a_failed_connection_says_what_was_tried() {
    let setup = Setup::default().with_flags("--http-behind-proxy");
    let (disabled, enabled) =
        tokio::join!(Broker::start_with(PROGRAM, setup), Broker::start(PROGRAM));
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let quic = format!("quic://{}", silent.local_addr().unwrap());
    let closed = format!("http://{}", proxy::free_addresses::<1>(own_host())[0]);
    for (address, token, expected) in [
        (url(&disabled), disabled.token(), "start the broker with --http-tunnel"),
        (url(&enabled), "wrong", "rejects the token"),
        (closed, "any", "cannot open a tunnel at http://"),
        (quic, "any", "If UDP is blocked, connect to the URL of its HTTP port"),
    ] {
        let mut command = PROGRAM.command();
        command.env("LOGMILL_TOKEN", token).args(["topic", "ls", "--connect", &address]);
        let result = CommandResult::run(&mut command, b"").await;
        assert!(result.code != Some(0) && result.stderr.contains(expected), "{result}");
    }
}

/// Accepts a request for a tunnel as a proxy, and returns its connection and its head.
async fn accept_upgrade(proxy: &TcpListener) -> (TcpStream, String) {
    let (mut stream, _) = proxy.accept().await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        assert!(head.len() < 4096);
        head.push(stream.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    assert!(head.contains("user-agent: logmill-client/"), "{head}");
    (stream, head)
}

/// Passes the next request for a tunnel on to the broker, until either side disconnects.
async fn pass_on(proxy: &TcpListener, broker: &Connector) {
    let (mut client, head) = accept_upgrade(proxy).await;
    let mut upstream =
        TcpStream::connect(broker.connection().http.as_ref().unwrap()).await.unwrap();
    upstream.write_all(head.as_bytes()).await.unwrap();
    let _ = copy_bidirectional(&mut client, &mut upstream).await;
}

#[tokio::test]
async fn a_client_reconnects_whatever_a_proxy_responds_while_no_broker_is_ready() {
    let broker = Broker::start(PROGRAM).await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", proxy.local_addr().unwrap());
    // The end of this also closes the tunnel.
    let client = tokio::select! {
        client = Client::connect(ConnectOptions::new(url, Trust::System, broker.token())) => client,
        () = pass_on(&proxy, &broker) => panic!("the tunnel was closed"),
    };
    let admin = client.unwrap().admin();

    let recovering = async {
        for status in [404, 404, 403, 403, 200, 200] {
            let response = format!("HTTP/1.1 {status} Status\r\ncontent-length: 0\r\n\r\n");
            let _ = accept_upgrade(&proxy).await.0.write_all(response.as_bytes()).await;
        }
        pass_on(&proxy, &broker).await;
    };
    tokio::select! {
        status = within("the status", admin.status()) => drop(status.unwrap()),
        () = recovering => panic!("the tunnel was closed"),
    }
}

#[tokio::test]
async fn the_token_inside_a_tunnel_has_only_its_rights_and_its_revocation_closes_the_tunnel() {
    let broker = Broker::start(PROGRAM).await;
    let application = broker.with_token("app", "--allow produce --topic own").await;
    let options = ConnectOptions::new(url(&broker), Trust::System, application.token());
    let client = Client::connect(options.retry_for(Duration::ZERO)).await.unwrap();
    let denied = client.producer("other".parse().unwrap()).await;
    assert!(matches!(denied, Err(Error::Rejected { code: ErrorCode::Forbidden, .. })));
    wait_for_tunnels(&broker, 1).await;

    broker.run("token revoke app --yes").await.ok();
    wait_for_tunnels(&broker, 0).await;
}

#[tokio::test]
#[ignore = "needs websockets"]
async fn a_hostile_websocket_client_is_rejected_or_disconnected() {
    let broker = Broker::start(PROGRAM).await;
    let application = broker.with_token("app", "--allow consume").await;
    let mut command = Command::new(require_python("websockets"));
    command.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/tunnel/hostile.py")]);
    command
        .args([broker.connection().http.as_ref().unwrap(), application.token()])
        .kill_on_drop(true);
    let before = broker.peak_memory();
    CommandResult::run(&mut command, b"").await.ok();

    assert!(broker.peak_memory() < before + (32 << 20), "{before} to {}", broker.peak_memory());
    wait_for_tunnels(&broker, 0).await;
    let options = ConnectOptions::new(url(&broker), Trust::System, application.token());
    Client::connect(options).await.unwrap();
}

#[tokio::test]
#[ignore = "needs nginx, HAProxy, sshd and strace"]
async fn the_command_line_opens_no_udp_socket_through_any_proxy() {
    for kind in Kind::ALL {
        let proxied = Box::pin(Proxied::start(kind)).await;
        proxied.broker.create_topic("t", 1).await;
        let sockets = Sockets::new();
        let mut command = PROGRAM.command();
        command.envs(proxied.proxy.variables()).args(["produce", "t", "hello"]);
        CommandResult::run(&mut sockets.trace(&command), b"").await.ok();
        sockets.assert_only_tcp();
        assert_eq!(proxied.broker.values("t").await, ["hello"], "{kind:?}");
    }
}

/// Queues records without waiting for their acks.
async fn enqueue(producer: &Producer, numbers: Range<u32>) {
    for number in numbers {
        // The flush returns the outcome.
        drop(producer.send(record(&number.to_string(), number.to_string())).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy"]
async fn one_address_reaches_all_shards_through_the_loss_of_an_owner_and_of_the_proxy() {
    let flags = ["--http-behind-proxy", "--http-tunnel"];
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    let mut cluster = cluster.add_balanced(&[&flags[..]; 3], 3).await;
    let mut balancer = LoadBalancer::for_brokers(own_host(), cluster.brokers.values()).await;
    cluster.brokers[&0].create_topic("t", 3).await;
    let application =
        cluster.brokers[&0].with_token("app", "--allow produce --allow consume").await;

    let options = ConnectOptions::new(
        format!("http://{}", balancer.http),
        Trust::System,
        application.token(),
    );
    let client =
        until("all brokers know the token", async || Client::connect(options.clone()).await.ok())
            .await;
    let options =
        ProducerOptions { retry_for: Duration::from_secs(120), ..ProducerOptions::default() };
    let producer = client.producer_with("t".parse().unwrap(), options).await.unwrap();
    enqueue(&producer, 0..1000).await;
    within("the acks", producer.flush()).await.unwrap();

    enqueue(&producer, 1000..2000).await;
    let owner = cluster.owner_of(1).await;
    cluster.brokers.remove(&owner).unwrap().kill().await;
    enqueue(&producer, 2000..3000).await;
    within("the acks after the failover", producer.flush()).await.unwrap();

    enqueue(&producer, 3000..4000).await;
    balancer.restart().await;
    enqueue(&producer, 4000..5000).await;
    within("the acks after the proxy's restart", producer.flush()).await.unwrap();

    let stored = read_all(&client, "t").await;
    let mut numbers: Vec<u32> =
        stored.iter().map(|one| text(&one.record).parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..5000), "{} records are stored", stored.len());
    assert_eq!(stored.iter().map(|one| one.partition).collect::<BTreeSet<_>>().len(), 3);
}
