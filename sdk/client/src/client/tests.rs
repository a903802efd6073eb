//! Tests of connecting: trust, authentication and addresses.

use std::sync::Arc;
use std::time::Duration;

use quinn::{ConnectionError, EndpointConfig};
use rcgen::{BasicConstraints, CertificateParams, IsCa, date_time_ymd};
use rustls::crypto::ring;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use logmill_wire::{ErrorCode, Fault, Hello};

use super::*;
use crate::Trust;
use crate::fake_broker::{FakeBroker, Identity, Peer, TOKEN, record, soon, tls_builder, welcome};
use crate::handshake::host_of;

/// Accepts one hello.
async fn serve_hello(broker: &FakeBroker) -> (Peer, Hello) {
    let peer = broker.accept().await;
    let mut stream = peer.stream().await;
    let hello = stream.message();
    stream.reply(&welcome()).await;
    stream.writer.finish();
    (peer, hello)
}

#[tokio::test]
async fn a_client_sends_a_hello_and_gets_the_limits() {
    let broker = FakeBroker::start();
    let options = broker.options().client_name("billing");
    let (client, (peer, hello)) =
        soon(async { tokio::join!(Client::connect(options), serve_hello(&broker)) }).await;
    let client = client.unwrap();
    assert_eq!(
        (hello.version, hello.client.as_str(), hello.token.as_str()),
        (11, "billing", TOKEN)
    );
    assert_eq!(client.welcome(), &welcome());
    soon(client.close()).await;
    let reason = soon(peer.connection.closed()).await;
    assert!(
        matches!(reason, ConnectionError::ApplicationClosed(close) if close.error_code == VarInt::from_u32(0))
    );
}

#[tokio::test]
async fn a_certificate_other_than_the_pinned_one_is_rejected_and_reported() {
    let broker = FakeBroker::start();
    let expected = Identity::new().fingerprint();
    let trust = Trust::Fingerprint(expected);
    let options = ConnectOptions::new(broker.address.to_string(), trust, TOKEN);
    let error = broker.rejected(options).await;
    let address = broker.address.to_string();
    let found = broker.identity.fingerprint();
    assert_eq!(error, Error::Fingerprint { address, expected, found });
}

/// Presents one certificate and signs with the key of another.
#[derive(Debug)]
struct Impostor(Arc<CertifiedKey>);

impl ResolvesServerCert for Impostor {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}

/// Certificates are public: only the handshake's signature proves the identity.
#[tokio::test]
async fn the_pinned_certificate_without_its_key_is_rejected() {
    let victim = Identity::new();
    let own = Identity::new();
    let key = ring::sign::any_supported_type(&own.key).unwrap();
    let shown = CertifiedKey::new(vec![victim.certificate.clone()], key);
    let mut tls = tls_builder().with_cert_resolver(Arc::new(Impostor(Arc::new(shown))));
    tls.alpn_protocols = vec![logmill_wire::ALPN.to_vec()];
    let broker = FakeBroker::start_with(victim, tls, EndpointConfig::default());
    let error = broker.rejected(broker.options()).await;
    assert!(matches!(error, Error::Connect { .. }), "{error}");
    assert!(error.to_string().contains("BadSignature"), "{error}");
}

#[tokio::test]
async fn an_authority_is_trusted_for_the_names_it_signed() {
    let broker = FakeBroker::start();
    let port = broker.address.port();
    let own = Trust::from_pem(broker.identity.pem.as_bytes()).unwrap();
    let options = ConnectOptions::new(format!("localhost:{port}"), own.clone(), TOKEN);
    let (client, _) =
        soon(async { tokio::join!(Client::connect(options), serve_hello(&broker)) }).await;
    client.unwrap();
    let other = Trust::from_pem(Identity::new().pem.as_bytes()).unwrap();
    for (host, trust) in [("localhost", other), ("127.0.0.1", own)] {
        let options = ConnectOptions::new(format!("{host}:{port}"), trust, TOKEN);
        let error = broker.rejected(options).await;
        assert!(error.to_string().contains("certificate"), "{error}");
    }
    assert!(matches!(Trust::from_pem(b"no PEM"), Err(Error::Options(_))));
}

/// `openssl req -x509` creates such certificates.
#[tokio::test]
async fn a_self_signed_authority_is_trusted_for_its_name_and_dates() {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    for (host, expires, rejected) in [
        ("localhost", 4000, None),
        ("127.0.0.1", 4000, Some("not valid for name")),
        ("localhost", 2000, Some("expired")),
    ] {
        params.not_after = date_time_ymd(expires, 1, 1);
        let identity = Identity::from_params(&params);
        let tls = identity.tls();
        let trust = Trust::from_pem(identity.pem.as_bytes()).unwrap();
        let broker = FakeBroker::start_with(identity, tls, EndpointConfig::default());
        let address = format!("{host}:{}", broker.address.port());
        let options = ConnectOptions::new(address, trust, TOKEN);
        if let Some(says) = rejected {
            let error = broker.rejected(options).await;
            assert!(error.to_string().contains(says), "{error}");
        } else {
            let connected = async { tokio::join!(Client::connect(options), serve_hello(&broker)) };
            soon(connected).await.0.unwrap();
        }
    }
}

/// Only the broker's own file has the fingerprint of a renewed certificate, and a producer may have
/// read it just before.
#[tokio::test]
async fn a_changed_certificate_of_an_operator_is_a_retryable_error() {
    let broker = FakeBroker::start();
    let trust = Trust::Fingerprint(Identity::new().fingerprint());
    let mut options = ConnectOptions::new(broker.address.to_string(), trust, TOKEN);
    options.server_name = Some("localhost".to_owned());
    let error = broker.rejected(options).await;
    assert!(error.is_retryable() && error.to_string().contains("connect again"), "{error}");
}

#[tokio::test]
async fn a_broker_of_another_protocol_is_rejected() {
    let identity = Identity::new();
    let mut tls = identity.tls();
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let broker = FakeBroker::start_with(identity, tls, EndpointConfig::default());
    let error = broker.rejected(broker.options()).await;
    assert!(error.to_string().contains("protocol"), "{error}");
    assert!(!error.is_retryable(), "it is permanent");
}

#[tokio::test]
async fn a_rejected_token_is_reported_even_if_the_close_overtakes_the_reply() {
    let broker = FakeBroker::start();
    for with_fault in [true, false] {
        let reject = async {
            let peer = broker.accept().await;
            let mut stream = peer.stream().await;
            if with_fault {
                stream.reject(Fault::new(ErrorCode::Unauthenticated, "no such token")).await;
                return (peer, Some(stream));
            }
            peer.close(ErrorCode::Unauthenticated.number(), "no such token");
            (peer, None)
        };
        let (client, _) =
            soon(async { tokio::join!(Client::connect(broker.options()), reject) }).await;
        let error = client.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::Unauthenticated));
        assert_eq!(error.to_string(), "unauthenticated: no such token");
        assert!(!error.is_retryable() && error.has_no_side_effects());
    }
}

#[tokio::test]
async fn an_address_without_a_broker_fails_in_time() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let trust = Trust::Fingerprint(Identity::new().fingerprint());
    let options =
        ConnectOptions::new(&address, trust, TOKEN).connect_timeout(Duration::from_millis(50));
    let error = soon(Client::connect(options)).await.unwrap_err();
    assert!(error.to_string().contains(&address), "{error}");
    assert!(error.is_retryable() && error.has_no_side_effects());
}

/// A client sends large datagrams on loopback; a broker may only accept small ones.
#[tokio::test]
async fn datagrams_have_the_largest_size_that_both_ends_support() {
    for bytes in [1200, 1472, 4096, 65_000] {
        let identity = Identity::new();
        let tls = identity.tls();
        let mut config = EndpointConfig::default();
        config.max_udp_payload_size(bytes).unwrap();
        let broker = FakeBroker::start_with(identity, tls, config);
        let (client, peer) = broker.connect().await;
        let (producer, stream) =
            soon(async { tokio::join!(client.producer("t".parse().unwrap()), peer.producer(1)) })
                .await;
        let producer = producer.unwrap();
        let mut stream = stream;
        for _ in 0..8 {
            let _ticket = soon(producer.send(record(vec![7; 1_000_000]))).await.unwrap();
            let (produce, batch) = stream.produced().await;
            assert_eq!(batch.record_count(), 1);
            stream.ack(&produce, 0).await;
        }
        soon(producer.flush()).await.unwrap();
        let mtu = client.connection().stats().path.current_mtu;
        assert!(mtu <= bytes.min(4096) && mtu >= bytes.min(1400), "{bytes}: {mtu}");
    }
}

#[test]
fn the_host_of_an_address_has_no_port_and_no_brackets() {
    for (address, host) in
        [("localhost:1", "localhost"), ("127.0.0.1:7460", "127.0.0.1"), ("[::1]:7460", "::1")]
    {
        assert_eq!(host_of(address), host);
    }
}
