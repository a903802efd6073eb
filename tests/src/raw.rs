//! A connection without the client library, to send invalid data.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use logmill_client::ConnectionFile;
use logmill_wire::{Accepts, Decoded, Decoder, Frame, Hello, Message as _, StreamKind};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream, WriteError,
};
use rustls::RootCertStore;
use rustls::crypto::ring;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::within;

/// A QUIC connection without restrictions.
#[derive(Debug)]
pub struct RawConnection {
    /// Kept while the connection is open.
    _endpoint: Endpoint,
    /// The connection.
    pub connection: Connection,
}

impl RawConnection {
    /// Connects with this application protocol.
    ///
    /// # Errors
    /// If the broker rejects the connection.
    pub async fn connect(file: &ConnectionFile, alpn: &[u8]) -> Result<Self, ConnectionError> {
        let data = file.data.as_ref().expect("the broker is on this machine");
        let own = CertificateDer::from_pem_file(data.join("server/identity.pem")).unwrap();
        let mut trusted = RootCertStore::empty();
        trusted.add(own).unwrap();
        let provider = Arc::new(ring::default_provider());
        let mut tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(trusted)
            .with_no_client_auth();
        tls.alpn_protocols = vec![alpn.to_vec()];
        let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = file.address.parse().unwrap();
        let connecting = endpoint.connect_with(config, address, "127.0.0.1").unwrap();
        let connection = within("a connection", connecting).await?;
        Ok(Self { _endpoint: endpoint, connection })
    }

    /// Sends a hello, and returns the reply.
    pub async fn hello(&self, token: &str) -> Frame {
        self.try_hello(token).await.expect("a reply to the hello")
    }

    /// Sends a hello, and returns the reply; None if the broker disconnects.
    pub async fn try_hello(&self, token: &str) -> Option<Frame> {
        let hello = Hello {
            version: logmill_wire::VERSION,
            client: "raw".into(),
            token: token.into(),
            shard: logmill_model::ShardId(0),
        };
        let frame = Frame::Open(StreamKind::Hello, hello.to_bytes().unwrap());
        let mut stream = self.try_open(&frame).await.ok()?;
        stream.send.finish().ok()?;
        stream.next(Accepts::REPLY).await
    }

    /// Opens a stream with this frame.
    pub async fn open(&self, frame: &Frame) -> RawStream {
        self.try_open(frame).await.unwrap()
    }

    async fn try_open(&self, frame: &Frame) -> Result<RawStream, WriteError> {
        let (send, receive) = self.connection.open_bi().await?;
        let decoder = Decoder::new(Accepts::REPLY);
        let mut stream = RawStream { send, receive, decoder, rest: Bytes::new() };
        stream.send.write_all(&encoded(frame)).await?;
        Ok(stream)
    }
}

/// A stream without restrictions.
pub struct RawStream {
    /// The sending half.
    pub send: SendStream,
    receive: RecvStream,
    decoder: Decoder,
    rest: Bytes,
}

impl RawStream {
    /// The next frame; None if the stream has ended in any way.
    pub async fn next(&mut self, accepts: Accepts) -> Option<Frame> {
        self.decoder.accept(accepts);
        within("a frame", async {
            loop {
                match self.decoder.feed(&mut self.rest) {
                    Decoded::Frame(frame) => return Some(frame),
                    Decoded::Malformed(error) => panic!("{error}"),
                    Decoded::Incomplete => {}
                }
                self.rest = self.receive.read_chunk(64 * 1024, true).await.ok()??.bytes;
            }
        })
        .await
    }
}

/// Encodes a frame.
#[must_use]
pub fn encoded(frame: &Frame) -> Bytes {
    let mut bytes = BytesMut::new();
    frame.encode(&mut bytes).unwrap();
    bytes.freeze()
}
