//! The hello exchange, which checks a client's protocol version and token, and that this broker
//! owns the client's shard. **Nothing else is read until the hello is accepted.**
//!
//! A connection is for one *shard*, a log with one owning broker. The broker responds with a
//! *welcome*, which either accepts the client or redirects it to the shard's owner.

use std::sync::Arc;

use logmill_model::{Epoch, ShardId, limits as model};
use logmill_service::admission::ConnectionPermit;
use logmill_service::{BrokerAddress, BrokerView, Caller, Peer, Service, Shard};
use logmill_wire::{
    Accepts, BrokerName, ErrorCode, Fault, Frame, Hello, Limits, Message, Protocol, StreamKind,
    VERSION, VERSION_MIN, Welcome,
};
use quinn::Connection;

use crate::error::StreamError;
use crate::limits;
use crate::stream::{FrameReader, FrameWriter};

/// An authenticated client of a shard, and the stream on which it waits for the welcome.
pub(crate) struct Authenticated {
    /// The name that the client gives itself, for log messages.
    pub(crate) client: String,
    /// The protocol version of the connection.
    pub(crate) version: u32,
    pub(crate) caller: Caller,
    pub(crate) permit: ConnectionPermit,
    pub(crate) writer: FrameWriter,
}

/// The reason that a client is not served after its hello.
pub(crate) enum NotServed {
    /// The client disconnected.
    Gone,
    /// The hello was rejected with this fault, which must still be sent on this stream.
    Rejected(Fault, FrameWriter),
    /// Another broker owns the shard. This redirect must still be sent on this stream.
    Redirected(Box<Welcome>, FrameWriter),
}

/// Receives the hello on a connection's first stream, and authenticates the client. Sends no
/// response yet.
pub(crate) async fn receive(
    connection: &Connection,
    service: &Arc<Service>,
) -> Result<Authenticated, NotServed> {
    let (send, recv) = connection.accept_bi().await.map_err(|_| NotServed::Gone)?;
    let writer = FrameWriter::new(send);
    let hello = match read(FrameReader::new(recv, Accepts::HELLO)).await {
        Ok(hello) => hello,
        Err(StreamError::Fault(fault)) => return Err(NotServed::Rejected(fault, writer)),
        Err(StreamError::Disconnected) => return Err(NotServed::Gone),
    };

    let Some(shard) = service.shard(hello.shard) else {
        return Err(match redirect(service, hello.shard) {
            Ok(welcome) => NotServed::Redirected(
                Box::new(Welcome { version: hello.version, ..welcome }),
                writer,
            ),
            Err(fault) => NotServed::Rejected(fault, writer),
        });
    };

    let peer = service.peer(Protocol::Quic, connection.remote_address());
    match admit(&hello, &peer, shard).await {
        Ok((caller, permit)) => Ok(Authenticated {
            client: hello.client,
            version: hello.version,
            caller,
            permit,
            writer,
        }),
        Err(fault) => Err(NotServed::Rejected(fault, writer)),
    }
}

/// Reads a hello, and lowers its version to the one that the connection uses.
async fn read(mut reader: FrameReader) -> Result<Hello, StreamError> {
    let Some(Frame::Open(StreamKind::Hello, bytes)) = reader.next().await? else {
        let text = "the first stream of a connection must begin with a hello";
        return Err(Fault::bad_request(text).into());
    };
    let hello = Hello::from_bytes(&bytes)?;
    if hello.version >= VERSION_MIN {
        return Ok(Hello { version: hello.version.min(VERSION), ..hello });
    }
    let text = format!(
        "unsupported protocol version {}; this broker requires version {VERSION_MIN} or later; upgrade the client",
        hello.version
    );
    Err(Fault::new(ErrorCode::UnsupportedVersion, text).into())
}

/// Authenticates a client, restricts it to `shard`, and takes a connection slot for it.
async fn admit(
    hello: &Hello,
    peer: &Peer,
    shard: Arc<Shard>,
) -> Result<(Caller, ConnectionPermit), Fault> {
    let caller = peer.authenticate(&shard, None, &hello.token).await?;
    let max = logmill_wire::limits::CLIENT_NAME_BYTES_MAX;
    if hello.client.len() > max {
        let text = format!("the client name is too long; at most {max} bytes are allowed");
        return Err(Fault::bad_request(text));
    }
    let permit = peer.service.admission.admit(caller.identity().account())?;
    Ok((caller.pinned(shard), permit))
}

/// Builds the response to an accepted hello.
pub(crate) fn welcome(caller: &Caller, version: u32) -> Welcome {
    let home = caller.identity().home();
    let token_name = caller.identity().principal().token_name().cloned();
    Welcome {
        version,
        token_name,
        ..build_welcome(&caller.identity().peer().service, home.id(), home.epoch(), None)
    }
}

/// Builds the response that redirects a client to the broker that owns its shard.
fn redirect(service: &Service, shard: ShardId) -> Result<Welcome, Fault> {
    // A client that is sent to a failed broker waits for a timeout, and misses the next owner.
    let is_responsive = |broker: &BrokerView| !broker.is_self && !broker.is_suspect;
    let brokers = service.brokers();
    let owner =
        brokers.iter().find(|broker| is_responsive(broker) && broker.shards.contains(&shard));
    let Some(owner) = owner else {
        let unowned = || format!("no broker owns shard {shard} at the moment; try again");
        let text = service.failure(Some(shard)).unwrap_or_else(unowned);
        return Err(Fault::new(ErrorCode::NotOwner, text));
    };
    Ok(build_welcome(service, shard, Epoch::default(), Some(broker_name(owner))))
}

fn broker_name(broker: &BrokerView) -> BrokerName {
    let BrokerAddress { quic, fingerprint, .. } = broker.address.clone();
    BrokerName { address: quic, fingerprint }
}

fn build_welcome(
    service: &Service,
    shard: ShardId,
    epoch: Epoch,
    owner: Option<BrokerName>,
) -> Welcome {
    let brokers = service.brokers();
    let others = brokers.iter().filter(|broker| !broker.is_self);
    Welcome {
        version: VERSION,
        server: env!("CARGO_PKG_VERSION").to_owned(),
        shard,
        epoch,
        owner,
        shards: service.known_shards().into_iter().filter(|other| *other != shard).collect(),
        token_name: None,
        brokers: others.map(broker_name).collect(),
        limits: Limits {
            record_bytes_max: model::VALUE_BYTES_MAX as u64,
            batch_bytes_max: model::SHARED_BATCH_BYTES_MAX as u64,
            module_bytes_max: model::MODULE_BYTES_MAX as u64,
            streams_max: limits::STREAMS_MAX,
            produce_bytes_max: limits::PRODUCE_CLIENT_BYTES_MAX as u64,
        },
    }
}
