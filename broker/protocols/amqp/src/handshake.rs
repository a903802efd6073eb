//! The start of a connection: authentication, tuning, and the choice of a virtual host.

use std::sync::Arc;
use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{self, AMQPMethod};
use amq_protocol::types::{AMQPValue, FieldTable};
use logmill_service::{Caller, Peer, Shard};
use tokio::io::AsyncRead;

use crate::error::{Code, Result};
use crate::frame::{Frames, Payload};
use crate::limits;
use crate::properties::{HEADERS, Properties, as_bytes, text};
use crate::send_buffer::SendBuffer;
use crate::topology::VirtualHost;

/// The extensions of RabbitMQ that the broker announces in `connection.start`.
const CAPABILITIES: [&str; 8] = [
    "authentication_failure_close",
    "basic.nack",
    "connection.blocked",
    "consumer_cancel_notify",
    "direct_reply_to",
    "exchange_exchange_bindings",
    "per_consumer_qos",
    "publisher_confirms",
];
/// The default user and password of RabbitMQ's clients.
const GUEST: &str = "guest";

/// The result of a successful handshake.
pub(crate) struct Opened {
    pub(crate) caller: Caller,
    pub(crate) host: VirtualHost,
    pub(crate) negotiated: Negotiated,
}

/// The parameters and client capabilities that the handshake has negotiated.
pub(crate) struct Negotiated {
    /// The user name that the client has sent, which the property `user_id` of its messages must
    /// match.
    pub(crate) user: String,
    pub(crate) channels_max: u16,
    pub(crate) frame_bytes_max: usize,
    /// The heartbeat interval; `None` if the client has disabled heartbeats.
    pub(crate) heartbeat: Option<Duration>,
    /// Whether the client accepts `basic.cancel`.
    pub(crate) accepts_cancel: bool,
    /// Whether the client accepts `connection.blocked`.
    pub(crate) accepts_blocked: bool,
    /// Whether the client expects a per-consumer prefetch count to apply to running consumers.
    /// Celery expects that from any server that is not named RabbitMQ, and otherwise stalls on
    /// tasks with a countdown.
    pub(crate) adjusts_consumers: bool,
}

/// Runs the handshake up to the client's `connection.open`, but does not send `open-ok`. Returns
/// `None` if the client leaves or closes the connection first.
pub(crate) async fn run(
    frames: &mut Frames<impl AsyncRead + Unpin>,
    send_buffer: &SendBuffer,
    peer: &Peer,
    shard: &Arc<Shard>,
) -> Result<Option<Opened>> {
    let send = |method| send_buffer.method(0, AMQPClass::Connection(method));
    let unexpected = |name: &str| Code::CommandInvalid.error(format!("expected connection.{name}"));

    send(AMQPMethod::Start(start()));
    let Some(method) = next_method(frames, send_buffer).await? else { return Ok(None) };
    let AMQPMethod::StartOk(client) = method else { return Err(unexpected("start-ok")) };

    let mechanism = client.mechanism.as_str();
    let Some((user, password)) = credentials(mechanism, client.response.as_bytes()) else {
        peer.authentication_failed(shard);
        return Err(Code::AccessRefused.error("invalid credentials; use the mechanism PLAIN"));
    };

    // A client that sends the default credentials is anonymous, if the broker allows that.
    let is_guest = user == GUEST && password == GUEST;
    let anonymous = if is_guest { peer.anonymous(shard) } else { None };
    let caller = match anonymous {
        Some(anonymous) => anonymous,
        None => peer.authenticate(shard, Some(user.as_str()), &password).await.map_err(|_| {
            Code::AccessRefused.error(format!(
                "Login was refused using authentication mechanism {mechanism}. Use the name of a token as the user, and the token as the password."
            ))
        })?,
    };

    send(AMQPMethod::Tune(connection::Tune {
        channel_max: limits::CHANNELS_MAX,
        frame_max: limits::FRAME_BYTES_MAX,
        heartbeat: limits::HEARTBEAT_SECONDS,
    }));
    let Some(method) = next_method(frames, send_buffer).await? else { return Ok(None) };
    let AMQPMethod::TuneOk(tuned) = method else { return Err(unexpected("tune-ok")) };
    let negotiated = Negotiated::new(user, &client.client_properties, &tuned)?;

    let Some(method) = next_method(frames, send_buffer).await? else { return Ok(None) };
    let AMQPMethod::Open(open) = method else { return Err(unexpected("open")) };
    let host = VirtualHost::open(caller.clone(), open.virtual_host.into())?;
    Ok(Some(Opened { caller, host, negotiated }))
}

/// Reads the next method of the handshake, and skips heartbeats. Returns `None` if the client
/// leaves, or sends `connection.close`, which this confirms.
async fn next_method(
    frames: &mut Frames<impl AsyncRead + Unpin>,
    send_buffer: &SendBuffer,
) -> Result<Option<AMQPMethod>> {
    loop {
        match frames.next().await? {
            None => return Ok(None),
            Some((_, Payload::Heartbeat)) => {}
            Some((0, Payload::Method(AMQPClass::Connection(AMQPMethod::Close(_))))) => {
                send_buffer
                    .method(0, AMQPClass::Connection(AMQPMethod::CloseOk(connection::CloseOk {})));
                return Ok(None);
            }
            Some((0, Payload::Method(AMQPClass::Connection(method)))) => return Ok(Some(method)),
            Some(_) => return Err(Code::CommandInvalid.error("the connection is not open yet")),
        }
    }
}

/// Builds `connection.start`, which describes the broker and its authentication mechanisms.
fn start() -> connection::Start {
    let mut capabilities = FieldTable::default();
    for name in CAPABILITIES {
        capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }
    let mut server_properties = FieldTable::default();
    server_properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    server_properties.insert("product".into(), text("Logmill"));
    server_properties.insert("version".into(), text(env!("CARGO_PKG_VERSION")));
    server_properties.insert("platform".into(), text("Rust"));
    connection::Start {
        version_major: 0,
        version_minor: 9,
        server_properties,
        mechanisms: b"PLAIN AMQPLAIN".to_vec().into(),
        locales: b"en_US".to_vec().into(),
    }
}

/// Extracts the user name and the password from a client's SASL `response`. `None` if that is
/// malformed or the `mechanism` is unknown. PLAIN is specified in RFC 4616, and AMQPLAIN is a field
/// table without its length.
fn credentials(mechanism: &str, response: &[u8]) -> Option<(String, String)> {
    let owned = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
    match mechanism {
        "PLAIN" => {
            let mut parts = response.splitn(3, |byte| *byte == 0);
            let identity = parts.next()?;
            let user = parts.next()?;
            let password = parts.next()?;
            if !identity.is_empty() && identity != user {
                return None;
            }
            Some((owned(user)?, owned(password)?))
        }
        "AMQPLAIN" => {
            let mut properties = Properties::default();
            properties.0[HEADERS] = Some(response);
            let fields = properties.headers()?;
            let find = |name: &str| {
                owned(as_bytes(&fields.iter().find(|field| field.name == name.as_bytes())?.value)?)
            };
            find("LOGIN").zip(find("PASSWORD"))
        }
        _ => None,
    }
}

impl Negotiated {
    /// Validates the limits in the client's `tune-ok`, where 0 selects the broker's maximum, and
    /// reads the capabilities in its `client` properties.
    fn new(user: String, client: &FieldTable, tuned: &connection::TuneOk) -> Result<Self> {
        let min = limits::FRAME_BYTES_MIN;
        let max = limits::FRAME_BYTES_MAX;
        let frame_max = if tuned.frame_max == 0 { max } else { tuned.frame_max };
        if !(min..=max).contains(&frame_max) {
            return Err(Code::NotAllowed.error(format!("frame_max must be {min} to {max}")));
        }

        let max = limits::CHANNELS_MAX;
        if tuned.channel_max > max {
            return Err(Code::NotAllowed.error(format!("channel_max must be at most {max}")));
        }

        let has = |name: &str| match client.inner().get("capabilities") {
            Some(AMQPValue::FieldTable(all)) => {
                matches!(all.inner().get(name), Some(AMQPValue::Boolean(true)))
            }
            _ => false,
        };
        Ok(Self {
            user,
            channels_max: if tuned.channel_max == 0 { max } else { tuned.channel_max },
            frame_bytes_max: frame_max as usize,
            heartbeat: (tuned.heartbeat > 0).then(|| Duration::from_secs(tuned.heartbeat.into())),
            accepts_cancel: has("consumer_cancel_notify"),
            accepts_blocked: has("connection.blocked"),
            adjusts_consumers: client.inner().get("product") == Some(&text("py-amqp")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_mechanisms_yield_the_user_and_the_password() {
        let expected = Some(("u".to_owned(), "p".to_owned()));
        assert_eq!(credentials("PLAIN", b"\0u\0p"), expected);
        let table = b"\x05LOGINS\0\0\0\x01u\x08PASSWORDS\0\0\0\x01p";
        assert_eq!(credentials("AMQPLAIN", table), expected);
        assert_eq!(credentials("PLAIN", b"other\0u\0p"), None);
        assert_eq!(credentials("EXTERNAL", b""), None);
    }

    #[test]
    fn a_client_cannot_raise_the_limits() {
        let tune = |channel_max, frame_max| {
            let tuned = connection::TuneOk { channel_max, frame_max, heartbeat: 0 };
            let negotiated = Negotiated::new(String::new(), &FieldTable::default(), &tuned).ok()?;
            Some((negotiated.channels_max, negotiated.frame_bytes_max))
        };
        assert_eq!(tune(0, 0), Some((2047, 131_072)));
        assert_eq!([tune(2048, 4096), tune(1, 8), tune(1, 131_073)], [None; 3]);
    }
}
