//! The messages on a stream between brokers. Each is encoded as CBOR, after its length as a
//! big-endian `u32`.
//!
//! A stream begins with a [`Header`], to which the receiver responds with a [`Receipt`]. A *shard*
//! is a log with one owning broker. The format is private to one release, since all brokers of a
//! cluster are upgraded at once.

use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use logmill_model::ShardId;
use logmill_wire::{ErrorCode, Fault, Message, Protocol};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::credential::Proof;
use crate::links::{Origin, Traffic};

/// The first message of a stream, which asks the receiver to accept a request.
#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    /// The shard that the receiver must own to accept the stream.
    pub(super) shard: ShardId,
    /// The protocol of the client for which the stream is opened.
    pub(super) protocol: Protocol,
    pub(super) purpose: Purpose,
}

/// The kind of request that follows the header of a stream.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// The raw bytes of this client's connection or HTTP request.
    ForwardedStream(Origin),
    /// One decoded request that runs with the rights of this client.
    Call(Client),
    /// A request that one shard makes of another, for no client.
    Peer,
    /// No request follows: the broker with the ID `sender` only checks that the receiver responds.
    /// The header's shard is ignored.
    Probe { sender: u32 },
}

impl Purpose {
    pub(super) fn traffic(&self) -> Traffic {
        match self {
            Self::ForwardedStream(_) | Self::Call(_) => Traffic::Clients,
            Self::Peer | Self::Probe { .. } => Traffic::Shards,
        }
    }
}

/// The response to a [`Header`]: the receiver accepts the stream, or declines it with a fault.
/// After a fault, the request is not sent.
#[derive(Serialize, Deserialize)]
pub(super) struct Receipt(pub(super) Result<(), SentFault>);

/// The serializable form of a [`Fault`], the error that a client gets.
#[derive(Serialize, Deserialize)]
pub(super) struct SentFault {
    code: u16,
    retryable: bool,
    no_side_effects: bool,
    index: Option<u32>,
    text: String,
    impacts: Vec<logmill_wire::Impact>,
}

impl From<Fault> for SentFault {
    fn from(Fault { code, retryable, no_side_effects, index, text, impacts, .. }: Fault) -> Self {
        Self { code: code.number(), retryable, no_side_effects, index, text, impacts }
    }
}

impl From<SentFault> for Fault {
    fn from(
        SentFault { code, retryable, no_side_effects, index, text, impacts }: SentFault,
    ) -> Self {
        Self {
            retryable,
            no_side_effects,
            index,
            impacts,
            ..Self::new(ErrorCode::from_number(code), text)
        }
    }
}

impl Message for Header {
    const NAME: &'static str = "forwarding header";
    const BYTES_MAX: usize = 1024;
}

impl Message for Receipt {
    const NAME: &'static str = "forwarding receipt";
    const BYTES_MAX: usize = logmill_wire::limits::FAULT_TEXT_BYTES_MAX + 1024;
}

pub(super) async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Message,
) -> io::Result<()> {
    write_bytes(stream, &message.to_bytes().map_err(io::Error::other)?).await
}

/// Writes a message that is already encoded, after its length.
pub(super) async fn write_bytes(
    stream: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> io::Result<()> {
    stream.write_u32(u32::try_from(bytes.len()).map_err(io::Error::other)?).await?;
    stream.write_all(bytes).await
}

pub(super) async fn read<M: Message>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<M> {
    let length = stream.read_u32().await? as usize;
    read_body(stream, length).await
}

/// Reads and decodes a message whose length prefix has already been read.
pub(super) async fn read_body<M: Message>(
    stream: &mut (impl AsyncRead + Unpin),
    length: usize,
) -> io::Result<M> {
    M::check_length(length).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    M::from_bytes(&bytes).map_err(io::Error::other)
}

/// A message of the public protocol inside a message between brokers.
///
/// It is encoded as a byte string. That reuses the encoder in `logmill_wire`, instead of compiling a second one for all
/// operations.
#[derive(Clone)]
pub(crate) struct Embedded<M>(pub(crate) M);

impl<M: Message> Serialize for Embedded<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0.to_bytes().map_err(ser::Error::custom)?)
    }
}

impl<'de, M: Message> Deserialize<'de> for Embedded<M> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = Bytes::deserialize(deserializer)?;
        M::from_bytes(&bytes).map(Self).map_err(de::Error::custom)
    }
}

/// The client for which a forwarded request runs, so that the receiver can authenticate it again.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Client {
    pub(super) address: SocketAddr,
    pub(super) proof: Proof,
    /// Whether the client may neither produce nor make administrative changes, whatever its token
    /// allows.
    pub(super) is_read_only: bool,
    /// Whether the request covers only the receiving shard's part of a topic or deployment that is
    /// spread over several shards.
    pub(super) is_part: bool,
}
