//! The sessions of the console: signing out, expiry, TLS and clusters.

use std::io::{Read as _, Write as _};
use std::sync::Arc;

use logmill_model::Timestamp;
use logmill_tests::manual_clock::ManualClock;
use logmill_tests::{
    Broker, Cluster, Connector, DEADLINE, HttpResponse, ObjectStore, Setup, http, until, within,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;

use crate::PROGRAM;
use crate::e2e::network::Operator;

/// One name for all brokers, as with a load balancer. The name of the cookie depends on it.
const HOST: &str = "localhost";
const FORM: &str = "application/x-www-form-urlencoded";

async fn send(broker: &Connector, cookie: &str, request: &str, form: &str) -> HttpResponse {
    let headers = [("host", HOST), ("cookie", cookie), ("content-type", FORM)];
    http(broker, request, &headers, form.as_bytes()).await
}

/// Returns the name and the value of the cookie that a response sets.
fn cookie_of(head: &str) -> String {
    let (_, cookie) = head.split_once("set-cookie: ").expect(head);
    cookie.split(';').next().unwrap().to_owned()
}

/// Signs in with a browser that has the cookie `old`, and returns the new cookie.
async fn sign_in(broker: &Connector, old: &str) -> String {
    let form = format!("token={}", broker.token());
    cookie_of(&send(broker, old, "POST /sign-in", &form).await.head)
}

/// Checks that a cookie can neither read nor produce.
async fn assert_ended(broker: &Connector, cookie: &str) {
    for request in ["GET /topics/in", "POST /topics/in"] {
        let response = send(broker, cookie, request, "key=&value=forbidden").await;
        assert!(response.head.contains("location: /sign-in"), "{request}: {response:?}");
    }
}

/// A window that follows the topic `in`.
struct Window(Lines<BufReader<TcpStream>>);

impl Window {
    async fn open(broker: &Connector, cookie: &str) -> Self {
        let address = broker.connection().http.as_ref().unwrap();
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!(
            "GET /topics/in HTTP/1.1\r\nhost: {HOST}\r\ncookie: {cookie}\r\naccept: text/event-stream\r\nconnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut window = Self(BufReader::new(stream).lines());
        assert!(window.receives("Newest records").await);
        window
    }

    /// Reads until a line has this text. Returns false if the stream ends first.
    async fn receives(&mut self, text: &str) -> bool {
        within("the event stream has the text or ends", async {
            while let Ok(Some(line)) = self.0.next_line().await {
                if line.contains(text) {
                    return true;
                }
            }
            false
        })
        .await
    }
}

#[tokio::test]
async fn signing_out_ends_the_session_in_every_window_and_for_good() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let colleague = sign_in(&broker, "").await;
    // The user opens the link of `logmill console` twice.
    let replaced = sign_in(&broker, "").await;
    let first = Window::open(&broker, &replaced).await;
    let cookie = sign_in(&broker, &replaced).await;
    let second = Window::open(&broker, &cookie).await;

    assert_eq!(send(&broker, &cookie, "POST /sign-out", "").await.status, 303);
    broker.produce("in", &["confidential"]).await;
    for mut window in [first, second] {
        assert!(!window.receives("confidential").await);
    }
    assert_ended(&broker, &cookie).await;
    assert_ended(&broker, &replaced).await;
    assert!(send(&broker, &colleague, "GET /topics/in", "").await.body.contains("confidential"));

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_ended(&broker, &cookie).await;
    assert_eq!(broker.values("in").await, ["confidential"]);
}

#[tokio::test]
async fn a_session_expires_after_a_day_and_signing_in_returns_to_the_page() {
    let mut clock = ManualClock::at(Timestamp(1_800_000_000_000));
    let setup = Setup { variables: vec![clock.variable()], ..Setup::default() };
    let broker = Broker::start_with(PROGRAM, setup).await;
    broker.create_topic("in", 1).await;
    let cookie = sign_in(&broker, "").await;
    let mut window = Window::open(&broker, &cookie).await;
    // A browser takes silence for a frozen broker.
    assert!(window.receives("event: unchanged").await);

    for hour in 0..24 {
        assert_eq!(send(&broker, &cookie, "GET /topics/in", "").await.status, 200, "{hour}");
        clock.advance_to(clock.now().plus_ms(3_600_000));
    }
    assert_ended(&broker, &cookie).await;
    broker.produce("in", &["confidential"]).await;
    assert!(!window.receives("confidential").await);

    let redirect = send(&broker, &cookie, "GET /topics/in", "").await;
    assert!(redirect.head.contains("/sign-in?to=%2Ftopics%2Fin"), "{redirect:?}");
    let form = format!("to=%2Ftopics%2Fin&token={}", broker.token());
    let signed_in = send(&broker, &cookie, "POST /sign-in", &form).await;
    assert!(signed_in.head.contains("location: /topics/in\r\n"), "{signed_in:?}");
    let page = send(&broker, &cookie_of(&signed_in.head), "GET /topics/in", "").await;
    assert!(page.body.contains("confidential"), "{page:?}");
}

/// Sends a request over TLS from a page at `origin`, and returns the whole response.
fn send_over_tls(broker: &Connector, authority: &str, head: &str, form: &str) -> String {
    let mut trusted = rustls::RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_file(authority).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(trusted)
        .with_no_client_auth();
    let tls = rustls::ClientConnection::new(Arc::new(config), HOST.try_into().unwrap()).unwrap();
    let socket = std::net::TcpStream::connect(broker.connection().http.as_ref().unwrap()).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();

    let mut stream = rustls::StreamOwned::new(tls, socket);
    let length = form.len();
    let request = format!(
        "{head}\r\nhost: {HOST}\r\nconnection: close\r\ncontent-type: {FORM}\r\ncontent-length: {length}\r\n\r\n{form}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[tokio::test]
async fn the_console_works_over_tls_with_a_secure_cookie() {
    let operator = Operator::new();
    let [certificate, key] = ["broker.pem", "broker.key"].map(|file| operator.path(file));
    let flags = format!("--tls-cert {certificate} --tls-key {key}");
    let broker = Broker::start_with(PROGRAM, Setup::default().with_flags(&flags)).await;
    broker.create_topic("in", 1).await;
    let send = |request: &str, cookie: &str, origin: &str, form: &str| {
        let head = format!("{request} HTTP/1.1\r\ncookie: {cookie}\r\norigin: {origin}");
        send_over_tls(&broker, &operator.path("ca.pem"), &head, form)
    };
    let own = "https://localhost";

    let signed_in = send("POST /sign-in", "", own, &format!("token={}", broker.token()));
    assert!(signed_in.contains("; HttpOnly; SameSite=Strict; Secure\r\n"), "{signed_in}");
    let cookie = cookie_of(&signed_in);
    let produced = send("POST /topics/in", &cookie, own, "key=&value=encrypted");
    assert!(produced.contains("location: /topics/in/0/0"), "{produced}");
    let foreign = send("POST /topics/in", &cookie, "https://other.example", "key=&value=foreign");
    assert!(foreign.starts_with("HTTP/1.1 403"), "{foreign}");
    let page = send("GET /topics/in", &cookie, own, "");
    assert!(page.contains(">encrypted<") && page.contains("cache-control: no-store"), "{page}");

    let signed_out = send("POST /sign-out", &cookie, own, "");
    assert!(signed_out.contains("Max-Age=0; HttpOnly; SameSite=Strict; Secure"), "{signed_out}");
    assert!(send("GET /topics/in", &cookie, own, "").contains("location: /sign-in"));
    assert_eq!(broker.values("in").await, ["encrypted"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_broker_of_a_cluster_serves_a_session_and_signs_it_out() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let [issuer, other] = [0, 1].map(|number| &cluster.brokers[&number]);
    issuer.create_topic("in", 2).await;
    let cookie = sign_in(issuer, "").await;
    let keys = ["a", "b", "c", "d", "e", "f"];
    for (key, broker) in keys.iter().zip([issuer, other].into_iter().cycle()) {
        let produced =
            send(broker, &cookie, "POST /topics/in", &format!("key={key}&value=1")).await;
        assert!(produced.head.contains("location: /topics/in/"), "{produced:?}");
    }
    for broker in [issuer, other] {
        let page = send(broker, &cookie, "GET /topics/in", "").await.body;
        assert!(keys.iter().all(|key| page.contains(&format!("<code>{key}</code>"))), "{page}");
        assert!(page.contains("/topics/in/0/0") && page.contains("/topics/in/1/0"), "{page}");
    }

    let windows = [Window::open(issuer, &cookie).await, Window::open(other, &cookie).await];
    assert_eq!(send(other, &cookie, "POST /sign-out", "").await.status, 303);
    issuer.produce("in", &["confidential"]).await;
    for mut window in windows {
        assert!(!window.receives("confidential").await);
    }
    assert_ended(issuer, &cookie).await;
    assert_ended(other, &cookie).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn long_running_a_frozen_broker_is_a_problem_and_revives_no_session() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let [issuer, other] = [0, 1].map(|number| &cluster.brokers[&number]);
    issuer.create_topic("in", 2).await;
    let cookie = sign_in(issuer, "").await;
    let operator = sign_in(other, "").await;

    issuer.freeze();
    until("the overview names the frozen broker", async || {
        let page = send(other, &operator, "GET /", "").await;
        page.body.contains("has sent no heartbeat").then_some(())
    })
    .await;
    until("the sign-out succeeds", async || {
        (send(other, &cookie, "POST /sign-out", "").await.status == 303).then_some(())
    })
    .await;
    issuer.thaw();

    until("the broker that was frozen asks for a sign-in", async || {
        let page = send(issuer, &cookie, "GET /topics/in", "").await;
        assert_ne!(page.status, 200, "{page:?}");
        (page.status == 303).then_some(())
    })
    .await;
    assert_ended(other, &cookie).await;
}
