//! The HTTP listener: TLS alongside plain text, tokens, and clients that use up slots or time.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::support::{Site, soon};
use crate::limits::VISITORS_MAX;
use crate::{Error, Server};

/// Sends a request, and returns the head and the body of its response. The connection stays open.
async fn call(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &str,
) -> (String, String) {
    let exchange = async {
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        let head = loop {
            response.push(stream.read_u8().await.unwrap());
            if response.ends_with(b"\r\n\r\n") {
                break String::from_utf8(std::mem::take(&mut response)).unwrap();
            }
        };
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body).await.unwrap();
        (head, String::from_utf8(body).unwrap())
    };
    soon(exchange).await
}

fn post(topic: &str, token: &str, value: &str) -> String {
    let length = value.len();
    format!(
        "POST /topics/{topic}/records HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\ncontent-length: {length}\r\n\r\n{value}"
    )
}

async fn plain(server: &Server) -> TcpStream {
    TcpStream::connect(server.http_address()).await.unwrap()
}

async fn secure(site: &Site, server: &Server) -> impl AsyncRead + AsyncWrite + Unpin + use<> {
    let mut roots = rustls::RootCertStore::empty();
    let identity = site.data.path().join("server/identity.pem");
    roots.add(CertificateDer::from_pem_file(identity).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider);
    let tls = tls.with_safe_default_protocol_versions().unwrap();
    let tls = tls.with_root_certificates(roots).with_no_client_auth();
    let name = ServerName::try_from("localhost").unwrap();
    soon(TlsConnector::from(Arc::new(tls)).connect(name, plain(server).await)).await.unwrap()
}

#[tokio::test]
async fn one_port_serves_plain_text_and_tls_also_with_a_new_certificate() {
    let site = Site::new();
    let server = site.start().await;
    server.engine().topics().create(&"t".parse().unwrap(), 1, Default::default()).await.unwrap();
    let health = "GET /healthz HTTP/1.1\r\nhost: anything\r\n\r\n";
    assert_eq!(call(&mut plain(&server).await, health).await.1, "ok\n");
    let mut first = secure(&site, &server).await;
    assert_eq!(call(&mut first, health).await.1, "ok\n");
    std::fs::remove_file(site.data.path().join("server/identity.pem")).unwrap();
    server.reloader().reload().unwrap();
    let mut second = secure(&site, &server).await;
    for stream in [&mut first, &mut second] {
        let (head, body) = call(stream, &post("t", &site.token(), "v")).await;
        assert!(head.starts_with("HTTP/1.1 200"), "{head}{body}");
    }
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_client_stays_connected_while_others_take_all_other_slots() -> Result<(), Error> {
    let site = Site::new();
    let server = site.start().await;
    server.engine().topics().create(&"t".parse().unwrap(), 1, Default::default()).await?;
    let mut client = plain(&server).await;
    let request = post("t", &site.token(), "v");
    assert!(call(&mut client, &request).await.1.contains("\"offset\":0"));
    let mut silent = Vec::new();
    for _ in 0..2 * VISITORS_MAX {
        silent.push(plain(&server).await);
    }
    let monitor = call(&mut plain(&server).await, "GET /readyz HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert_eq!(monitor.1, "ready\n");
    assert!(call(&mut client, &request).await.1.contains("\"offset\":1"));
    // The oldest connections were evicted.
    assert_eq!(soon(silent[0].read(&mut [0; 1])).await.unwrap_or(0), 0);
    server.shutdown().await
}

#[tokio::test]
async fn a_long_poll_ends_with_the_record_or_with_the_broker() {
    let site = Site::new();
    let server = site.start().await;
    let topic = "t".parse().unwrap();
    server.engine().topics().create(&topic, 1, Default::default()).await.unwrap();
    let token = site.token();
    let poll = format!(
        "GET /topics/t/records?from=latest&wait=60s HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\r\n"
    );
    let mut reader = plain(&server).await;
    let mut writer = plain(&server).await;
    // Each response is to the previous poll, so the next poll starts no earlier than the record is
    // produced.
    let produced = async {
        loop {
            call(&mut writer, &post("t", &token, "v")).await;
            tokio::task::yield_now().await;
        }
    };
    let (head, body) = tokio::select! {
        read = call(&mut reader, &poll) => read,
        () = produced => unreachable!(),
    };
    assert!(
        head.contains("logmill-next-offset: ") && body.contains("\"value\":\"v\""),
        "{head}{body}"
    );
    reader.write_all(poll.as_bytes()).await.unwrap();
    soon(server.shutdown()).await.unwrap();
    // Fails if the connection was closed before the request was read.
    let _ = soon(reader.read_to_end(&mut Vec::new())).await;
}
