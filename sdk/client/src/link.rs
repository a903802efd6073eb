//! Establishes one connection to the broker that owns a *shard*, which is a part of a cluster's
//! data, or all of a standalone broker's.
//!
//! After the QUIC handshake, the client sends a *hello* with its token and the shard. The broker
//! responds with a *welcome*, which names the shard's owner if that is another broker.

use std::time::Duration;

use futures_util::future::BoxFuture;
use logmill_wire::{Accepts, BrokerName, ErrorCode, Fault, Hello, StreamKind, Welcome};
use quinn::{Connection, Endpoint};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::handshake::{Connected, FIRST_RESPONSE_TIMEOUT, handshake};
use crate::options::Transport;
use crate::transport::PathKind;
use crate::{ConnectOptions, Error, liveness, stream};

/// The delay between attempts to connect while a shard has no owner.
const NO_OWNER_WAIT: Duration = Duration::from_millis(50);

/// An authenticated connection to a broker, with its socket.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) endpoint: Endpoint,
    pub(crate) connection: Connection,
    /// The transport that has reached the broker.
    pub(crate) transport: Transport,
    /// The address and fingerprint of the broker at the other end.
    broker: BrokerName,
    /// The task that closes the connection if the broker stops responding. It ends with the link.
    _watch: JoinSet<()>,
}

impl Link {
    /// Connects to the broker that owns the shard in `options`. While the shard has no owner,
    /// retries for up to `limit`, since brokers elect a new owner within seconds.
    pub(crate) fn await_owner(
        options: &ConnectOptions,
        response_timeout: Duration,
        limit: Duration,
    ) -> BoxFuture<'_, Result<(Self, Welcome), Error>> {
        Box::pin(async move {
            let begin = Instant::now();
            loop {
                match Self::establish(options, response_timeout).await {
                    Err(error)
                        if error.code() == Some(ErrorCode::NotOwner) && begin.elapsed() < limit =>
                    {
                        sleep(NO_OWNER_WAIT).await;
                    }
                    linked => return linked,
                }
            }
        })
    }

    /// Makes one attempt to connect to the shard's owner: the broker at the address in `options`,
    /// or the one that it redirects to. Each broker has up to `response_timeout` for its first
    /// response.
    async fn establish(
        options: &ConnectOptions,
        response_timeout: Duration,
    ) -> Result<(Self, Welcome), Error> {
        let (link, welcome) = Self::connect(options, response_timeout).await?;
        let Some(owner) = &welcome.owner else { return Ok((link, welcome)) };

        tracing::debug!(owner = owner.address, "another broker owns the shard");
        let moving = |reason: String| Fault::new(ErrorCode::NotOwner, reason).into();
        let mut at_owner = options.at(owner);
        at_owner.transport = link.transport;
        match Self::connect(&at_owner, response_timeout.min(FIRST_RESPONSE_TIMEOUT)).await {
            Ok((link, welcome)) if welcome.owner.is_none() => Ok((link, welcome)),
            Ok(_) => Err(moving("the shard is moving to another broker; try again".to_owned())),
            // The other brokers will notice and elect a new owner.
            Err(error @ Error::Connect { .. }) => Err(moving(error.to_string())),
            Err(error) => Err(error),
        }
    }

    /// Returns the brokers that the welcome lists, and the one at the other end of this link.
    pub(crate) fn known_brokers(&self, welcome: &Welcome) -> Vec<BrokerName> {
        welcome.brokers.iter().cloned().chain([self.broker.clone()]).collect()
    }

    /// Connects to the broker at the address in `options` and sends the hello, within the connect
    /// timeout. Does not follow a redirect.
    async fn connect(
        options: &ConnectOptions,
        response_timeout: Duration,
    ) -> Result<(Self, Welcome), Error> {
        let begin = Instant::now();
        let Connected { path, connection } = handshake(options, response_timeout).await?;
        let time_left = options.timeout.saturating_sub(begin.elapsed());
        let welcome = tokio::select! {
            biased;
            welcome = timeout(time_left, hello(&connection, options)) => {
                let seconds = options.timeout.as_secs_f32();
                let late = || options.connect_failed(format!("not accepted within {seconds} s"));
                welcome.map_err(|_| late())??
            }
            _ = path.lost.wait() => return Err(options.connect_failed("the tunnel was closed".to_owned())),
        };
        tracing::debug!(address = %path.remote, path = ?path.kind, server = %welcome.server, epoch = %welcome.epoch, "connected");

        let transport = match path.kind {
            PathKind::Loopback | PathKind::Network => Transport::Udp,
            PathKind::Tunnel => Transport::Tunnel,
        };
        let broker = BrokerName {
            address: options.address.clone(),
            fingerprint: options.fingerprint().unwrap_or_default(),
        };
        let _watch = liveness::watch(connection.clone(), path.lost);
        Ok((Self { endpoint: path.endpoint, connection, transport, broker, _watch }, welcome))
    }
}

/// Sends the hello on a new connection, and returns the broker's welcome. Fails if the broker
/// rejects the token, or speaks another version of the protocol.
async fn hello(connection: &Connection, options: &ConnectOptions) -> Result<Welcome, Error> {
    let hello = Hello {
        version: logmill_wire::VERSION,
        client: options.client_name.clone(),
        token: options.token.clone(),
        shard: options.shard,
    };
    let (mut writer, mut reader) = stream::open(connection, StreamKind::Hello, &hello).await?;
    writer.finish();

    let welcome: Welcome = match reader.reply(Accepts::new(&[])).await {
        Ok(welcome) => welcome,
        // The close of the connection can overtake the reply; both have the reason.
        Err(Error::Disconnected { code: Some(code), reason }) => {
            return Err(Fault::new(code, reason).into());
        }
        Err(Error::Disconnected { code: None, reason }) => {
            return Err(options.connect_failed(reason));
        }
        Err(error) => return Err(error),
    };
    if !(logmill_wire::VERSION_MIN..=logmill_wire::VERSION).contains(&welcome.version) {
        return Err(Error::Protocol(format!("unsupported protocol version {}", welcome.version)));
    }
    Ok(welcome)
}
