//! A network-facing broker with an operator's certificate and tokens, which are reloaded at
//! runtime.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use logmill_client::{Client, ConnectOptions, ErrorCode, Trust};
use logmill_tests::{Broker, CommandResult, DEADLINE, DataDir, Setup, amqp, get, until, within};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use crate::PROGRAM;

const TOKEN: &str = "sesame";

/// An operator's directory: `ca.pem`, `broker.pem`, `broker.key` and `tokens`.
pub(crate) struct Operator {
    dir: TempDir,
    authority: CertifiedIssuer<'static, KeyPair>,
}

impl Operator {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "authority");
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let operator = Self { dir: tempfile::tempdir().unwrap(), authority };
        fs::write(operator.path("ca.pem"), operator.authority.pem()).unwrap();
        operator.renew();
        operator.accept(&[TOKEN]);
        operator
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    /// Issues a new certificate for `localhost`, with a new key.
    fn renew(&self) {
        self.issue(|_| ());
    }

    /// As [`renew`](Self::renew), with changed parameters.
    pub(crate) fn issue(&self, change: impl FnOnce(&mut CertificateParams)) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        change(&mut params);
        let certificate = params.signed_by(&key, &self.authority).unwrap();
        fs::write(self.path("broker.pem"), certificate.pem()).unwrap();
        fs::write(self.path("broker.key"), key.serialize_pem()).unwrap();
        fs::set_permissions(self.path("broker.key"), fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Accepts only these tokens.
    fn accept(&self, tokens: &[&str]) {
        let line = |token: &&str| format!("{:x}  -\n", Sha256::digest(token));
        fs::write(self.path("tokens"), tokens.iter().map(line).collect::<String>()).unwrap();
    }

    async fn start(&self) -> Broker {
        self.start_with(Setup::default().with_amqp()).await
    }

    async fn start_with(&self, mut setup: Setup) -> Broker {
        let flags =
            [("--tls-cert", "broker.pem"), ("--tls-key", "broker.key"), ("--token-file", "tokens")];
        let flags = flags.iter().flat_map(|(flag, file)| [(*flag).to_owned(), self.path(file)]);
        setup.flags.extend(flags);
        Broker::start_with(PROGRAM, setup).await
    }

    /// Connection options for an application.
    fn options(&self, broker: &Broker, token: &str) -> ConnectOptions {
        let trust = Trust::from_pem(self.authority.pem().as_bytes()).unwrap();
        ConnectOptions::new(named(broker).strip_prefix("quic://").unwrap(), trust, token)
    }
}

/// The broker's address with the name in its certificate.
fn named(broker: &Broker) -> String {
    let (_, port) = broker.connection().address.rsplit_once(':').unwrap();
    format!("quic://localhost:{port}")
}

async fn logmill(variables: &[(&str, &str)], args: &[&str]) -> CommandResult {
    let mut command = PROGRAM.command();
    command.env("LOGMILL_TOKEN", TOKEN).envs(variables.iter().copied()).args(args);
    CommandResult::run(&mut command, b"").await
}

/// Reloads the broker, and waits until its log has this message this many times.
async fn reload(broker: &Broker, message: &str, times: usize) {
    broker.send_sighup();
    until("the broker has reloaded its files", async || {
        (broker.stderr().matches(message).count() == times).then_some(())
    })
    .await;
}

#[tokio::test]
async fn clients_continue_after_a_certificate_is_renewed() {
    let operator = Operator::new();
    let broker = operator.start().await;
    let ca = operator.path("ca.pem");
    let copy = operator.path("copy.json");
    let original = broker.connection().path.clone();
    fs::copy(&original, &copy).unwrap();
    let named = named(&broker);
    let client = Client::connect(operator.options(&broker, TOKEN)).await.unwrap();
    for times in 1..=2 {
        for (variables, args) in [
            (&[][..], &["--connect", &named, "--ca", &ca][..]),
            (&[("LOGMILL_CA", &*ca)], &["--connect", &named]),
            // This file replaces the system's trust store.
            (&[("SSL_CERT_FILE", &*ca)], &["--connect", &named]),
            (&[], &["--connect", &copy, "--ca", &ca]),
            (&[], &["--connect", &original, "--ca", &ca]),
            (&[], &["--connect", &original]),
        ] {
            logmill(variables, &[args, &["topic", "ls"]].concat()).await.ok();
        }
        client.admin().status().await.expect("an open connection stays open");
        operator.renew();
        reload(&broker, "certificate and tokens reloaded", times).await;
    }
}

#[tokio::test]
async fn a_certificate_of_another_authority_or_name_is_rejected_with_a_suggestion() {
    let operator = Operator::new();
    let other = Operator::new();
    let broker = operator.start().await;
    let (ca, other) = (operator.path("ca.pem"), other.path("ca.pem"));
    let named = named(&broker);
    let copy = operator.path("copy.json");
    fs::copy(&broker.connection().path, &copy).unwrap();
    let hint = "with --ca FILE or LOGMILL_CA";
    for connect in [&named, &copy, &broker.connection().path] {
        let args = ["--connect", connect, "--ca", &other, "topic", "ls"];
        logmill(&[], &args).await.rejected(1, hint);
    }
    for connect in [&named, &copy] {
        logmill(&[], &["--connect", connect, "topic", "ls"]).await.rejected(1, hint);
    }
    let address = named.replace("localhost", "127.0.0.1");
    let args = ["--connect", &address, "--ca", &ca, "topic", "ls"];
    logmill(&[], &args).await.rejected(1, "not valid for name \"127.0.0.1\"");
}

#[tokio::test]
async fn a_connection_file_without_a_token_suggests_where_to_set_it() {
    let operator = Operator::new();
    let broker = operator.start().await;
    broker.run("topic ls").await.rejected(1, "it has no token; set LOGMILL_TOKEN");
    logmill(&[("LOGMILL_CONNECT", &broker.connection().path)], &["topic", "ls"]).await.ok();
}

#[tokio::test]
async fn a_removed_token_is_rejected_and_its_connections_are_closed() {
    let operator = Operator::new();
    operator.accept(&["leaves", "stays"]);
    let broker = operator.start().await;
    let leaves = Client::connect(operator.options(&broker, "leaves")).await.unwrap();
    let stays = Client::connect(operator.options(&broker, "stays")).await.unwrap();
    let topic = stays.admin().create_topic("t".parse().unwrap(), 1).await.unwrap().name;
    let mut reading = leaves.subscribe(logmill_client::SubscribeOptions::new(topic)).await.unwrap();

    operator.accept(&["stays", "comes"]);
    broker.send_sighup();
    let end = within("the subscription is closed", async {
        loop {
            if let Some(Err(error)) = reading.next().await {
                return error;
            }
        }
    });
    assert_eq!(end.await.code(), Some(ErrorCode::Unauthenticated));
    let rejected = Client::connect(operator.options(&broker, "leaves")).await.unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::Unauthenticated), "{rejected}");
    stays.admin().status().await.unwrap();
    Client::connect(operator.options(&broker, "comes")).await.unwrap();
}

#[tokio::test]
async fn an_invalid_new_file_is_reported_in_the_log_and_ignored() {
    let operator = Operator::new();
    let broker = operator.start().await;
    let wrong_key = fs::read(Operator::new().path("broker.key")).unwrap();
    for (times, (name, content, message)) in [
        ("broker.pem", &b"no PEM"[..], "contains no PEM certificate"),
        ("broker.key", &wrong_key, "cannot be used with the private key in"),
        ("tokens", b"sesame\n", "line 1"),
        ("tokens", b"", "sha256sum"),
    ]
    .into_iter()
    .enumerate()
    {
        let path = operator.path(name);
        let good = fs::read(&path).unwrap();
        fs::write(&path, content).unwrap();
        reload(&broker, "failed to reload certificate and tokens", times + 1).await;
        let log = broker.stderr();
        let line = log.lines().last().unwrap();
        assert!(line.contains("ERROR") && line.contains(&path) && line.contains(message), "{line}");
        Client::connect(operator.options(&broker, TOKEN)).await.unwrap();
        fs::write(&path, good).unwrap();
    }
}

#[tokio::test]
async fn a_certificate_outside_its_validity_replaces_no_valid_one_and_blocks_no_new_token() {
    let operator = Operator::new();
    let broker = operator.start().await;
    operator.issue(|params| params.not_after = date_time_ymd(2020, 1, 1));
    operator.accept(&["new"]);
    reload(&broker, "has a certificate that expired at 2020-01-01T00:00:00Z; that", 1).await;
    Client::connect(operator.options(&broker, "new")).await.unwrap();

    operator.issue(|params| params.not_before = date_time_ymd(3000, 1, 1));
    reload(&broker, "is not valid until 3000-01-01T00:00:00Z; that", 1).await;
    Client::connect(operator.options(&broker, "new")).await.unwrap();
}

#[tokio::test]
async fn a_renewed_certificate_is_loaded_without_a_signal_and_its_expiry_is_announced() {
    let operator = Operator::new();
    operator.issue(|params| params.not_after = date_time_ymd(2020, 1, 1));
    let broker = operator.start().await;
    Client::connect(operator.options(&broker, TOKEN)).await.unwrap_err();

    #[expect(clippy::disallowed_methods, reason = "certificates follow the system clock")]
    let tomorrow = SystemTime::now() + Duration::from_secs(86_400);
    operator.issue(|params| params.not_after = tomorrow.into());
    until("the broker warns of the new certificate's expiry", async || {
        broker.stderr().contains("the certificate expires at").then_some(())
    })
    .await;
    assert!(broker.stderr().contains("the certificate expired at 2020-01-01"));
    Client::connect(operator.options(&broker, TOKEN)).await.unwrap();
    let seconds = tomorrow.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let expected = format!("logmill_certificate_expiry_timestamp_seconds {seconds}");
    assert!(get(&broker, "/metrics").await.1.contains(&expected));
}

#[tokio::test]
async fn health_checks_from_other_machines_need_no_certificate() {
    let flags = vec!["--http".to_owned(), "0.0.0.0:0".to_owned()];
    let broker = Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await;
    for path in ["/healthz", "/readyz", "/metrics"] {
        assert_eq!(get(&broker, path).await.0, 200, "{path}");
    }
    for (path, status) in [("/", 303), ("/readyz/x", 404), ("/topics/t/records", 401)] {
        assert_eq!(get(&broker, path).await.0, status, "{path}");
    }
}

#[tokio::test]
async fn a_public_listener_needs_tls_and_tokens_and_the_error_names_the_flags() {
    let data = DataDir::new();
    let args = ["serve", "--data", data.path().to_str().unwrap(), "--listen", "0.0.0.0:0"];
    let result = PROGRAM.run(&args).await;
    result.rejected(
        1,
        "add --tls-cert FILE --tls-key FILE --token-file FILE, or listen on 127.0.0.1",
    );
}

#[tokio::test]
async fn the_amqp_listener_speaks_tls_and_needs_it_to_be_public() {
    let data = DataDir::new();
    let args = ["serve", "--data", data.path().to_str().unwrap(), "--amqp", "0.0.0.0:0"];
    PROGRAM.run(&args).await.rejected(1, "add --tls-cert FILE --tls-key FILE --token-file FILE");

    let operator = Operator::new();
    let broker = operator.start().await;
    let mut trusted = rustls::RootCertStore::empty();
    trusted.add(operator.authority.der().clone()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(trusted)
        .with_no_client_auth();
    let name = "localhost".try_into().unwrap();
    let tls = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let socket = TcpStream::connect(amqp::address(&broker)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut stream = rustls::StreamOwned::new(tls, socket);
    stream.write_all(amqp::PROTOCOL_HEADER).unwrap();
    let mut frame = [0; 11];
    stream.read_exact(&mut frame).unwrap();
    assert_eq!(frame[7..], [0, 10, 0, 10], "connection.start");
}

#[tokio::test]
#[ignore = "needs a network interface other than loopback"]
async fn plaintext_amqp_is_rejected_beyond_loopback() {
    // This only selects the local address of a route, and sends nothing.
    let probe = UdpSocket::bind("0.0.0.0:0").unwrap();
    probe.connect("192.0.2.1:9").unwrap();
    let public = probe.local_addr().unwrap().ip();

    let operator = Operator::new();
    let flags = vec!["--amqp".to_owned(), "0.0.0.0:0".to_owned()];
    let broker = operator.start_with(Setup { flags, ..Setup::default() }).await;
    let port: u16 = amqp::address(&broker).rsplit_once(':').unwrap().1.parse().unwrap();
    for (address, is_served) in [(IpAddr::from(Ipv4Addr::LOCALHOST), true), (public, false)] {
        let mut socket = TcpStream::connect((address, port)).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket.write_all(amqp::PROTOCOL_HEADER).unwrap();
        let mut frame = [0; 11];
        assert_eq!(socket.read_exact(&mut frame).is_ok(), is_served, "{address}");
    }
}

#[tokio::test]
async fn variables_of_other_services_do_not_affect_the_broker() {
    let variables = |pairs: &[(&str, &str)]| {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    };
    let service_links = variables(&[
        ("LOGMILL_SERVICE_HOST", "10.0.0.1"),
        ("LOGMILL_SERVICE_PORT", "7460"),
        ("LOGMILL_SERVICE_PORT_QUIC", "7460"),
        ("LOGMILL_PORT", "udp://10.0.0.1:7460"),
        ("LOGMILL_PORT_7460_UDP", "udp://10.0.0.1:7460"),
        ("LOGMILL_PORT_7460_UDP_PORT", "7460"),
        ("LOGMILL_HTTP_SERVICE_HOST", "10.0.0.2"),
        ("LOGMILL_HTTP_PORT_7461_TCP_ADDR", "10.0.0.2"),
    ]);
    Broker::start_with(PROGRAM, Setup { variables: service_links, ..Setup::default() }).await;
    let typo = variables(&[("LOGMILL_NETWORK_MEMROY", "1GiB")]);
    let setup = Setup { variables: typo, ..Setup::default() };
    let exit = Broker::try_start(PROGRAM, setup).await.unwrap_err();
    assert!(exit.stderr.contains("LOGMILL_NETWORK_MEMROY"), "{}", exit.stderr);
}
