//! Authenticates clients with SASL PLAIN (RFC 4616) or SCRAM, using a token's name and secret.

use std::mem::discriminant;

use bytes::Bytes;
use logmill_service::{Caller, Fault, ScramHash};

use crate::codec::Malformed;
use crate::error::{NONE, SASL_AUTHENTICATION_FAILED, UNSUPPORTED_SASL_MECHANISM};
use crate::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use crate::session::Session;

/// The supported SASL mechanisms, each with its hash function if it is a SCRAM mechanism.
const MECHANISMS: [(&str, Option<ScramHash>); 3] = [
    ("PLAIN", None),
    ("SCRAM-SHA-256", Some(ScramHash::Sha256)),
    ("SCRAM-SHA-512", Some(ScramHash::Sha512)),
];

/// The reason why SASL authentication failed. The client receives the error's text.
#[derive(Debug, thiserror::Error)]
enum SaslError {
    #[error("unknown token; use a token's name as the username and its secret as the password")]
    Plain,
    #[error("{}", .0.text)]
    Scram(Fault),
    #[error(
        "cannot change the principal from {from} to {to} during reauthentication; open a new connection"
    )]
    OtherPrincipal { from: String, to: String },
}

pub(crate) async fn sasl_handshake(
    session: &mut Session,
    version: i16,
    request: SaslHandshakeRequest,
) -> SaslHandshakeResponse {
    let found = MECHANISMS.into_iter().find(|(name, _)| *name == request.mechanism);
    session.scram = found.and_then(|(_, hash)| hash);
    session.scram_exchange = None;
    session.expects_raw_credentials = found.is_some() && version == 0;
    let error = if found.is_some() { NONE } else { UNSUPPORTED_SASL_MECHANISM };
    SaslHandshakeResponse { error, mechanisms: MECHANISMS.map(|(name, _)| name.to_owned()).into() }
}

pub(crate) async fn sasl_authenticate(
    session: &mut Session,
    _: i16,
    request: SaslAuthenticateRequest,
) -> SaslAuthenticateResponse {
    let base = SaslAuthenticateResponse::default();
    match step(session, &request.credentials).await {
        Ok(reply) => SaslAuthenticateResponse { auth_bytes: reply.into(), ..base },
        Err(error) => {
            let text = Some(error.to_string());
            SaslAuthenticateResponse { error: SASL_AUTHENTICATION_FAILED, text, ..base }
        }
    }
}

/// Handles a SASL message that has no request header, as clients send it after SaslHandshake v0.
/// Returns the reply with only a length prefix.
pub(crate) async fn raw_credentials(
    session: &mut Session,
    credentials: &[u8],
) -> Result<Bytes, Malformed> {
    let reply = step(session, credentials).await.map_err(|_| Malformed("unknown token"))?;
    session.expects_raw_credentials = session.scram_exchange.is_some();
    let length = u32::try_from(reply.len()).unwrap_or(u32::MAX).to_be_bytes();
    Ok([&length[..], reply.as_bytes()].concat().into())
}

/// Handles one message of the client's selected SASL mechanism, and returns the reply.
async fn step(session: &mut Session, message: &[u8]) -> Result<String, SaslError> {
    let message = std::str::from_utf8(message).unwrap_or_default();
    let Some(hash) = session.scram else {
        return plain(session, message).await.map(|()| String::new());
    };

    // The exchange is taken, so that a challenge allows only one attempt.
    let Some(exchange) = session.scram_exchange.take() else {
        let exchange =
            session.peer.begin_scram(&session.home, hash, message).map_err(SaslError::Scram)?;
        let challenge = exchange.challenge().to_owned();
        session.scram_exchange = Some(Box::new(exchange));
        return Ok(challenge);
    };

    let finished = session.peer.finish_scram(&session.home, &exchange, message).await;
    let (caller, reply) = finished.map_err(|fault| {
        let name = exchange.name();
        tracing::info!(name, "a Kafka client has an unknown, revoked or PLAIN-only token");
        SaslError::Scram(fault)
    })?;
    set_caller(session, caller)?;
    session.has_token = true;
    Ok(reply)
}

/// Makes `caller` the connection's caller. As in Kafka (KIP-368), reauthentication must keep the principal.
fn set_caller(session: &Session, caller: Caller) -> Result<(), SaslError> {
    if session.has_token {
        let previous = session.caller();
        let from = previous.identity().principal();
        let to = caller.identity().principal();
        // A named token may have the same name as the operator.
        if discriminant(from) != discriminant(to) || from.name() != to.name() {
            session.peer.authentication_failed(&session.home);
            return Err(SaslError::OtherPrincipal {
                from: from.name().to_owned(),
                to: to.name().to_owned(),
            });
        }
    }
    session.caller.send_replace(Some(caller));
    Ok(())
}

/// Authenticates a SASL PLAIN message: an authorization identity, which is ignored, a name and a
/// secret, separated by NUL bytes.
async fn plain(session: &mut Session, message: &str) -> Result<(), SaslError> {
    let mut parts = message.split('\0').skip(1);
    let (Some(name), Some(token)) = (parts.next(), parts.next()) else {
        session.peer.authentication_failed(&session.home);
        return Err(SaslError::Plain);
    };
    let Ok(caller) = session.peer.authenticate(&session.home, Some(name), token).await else {
        tracing::info!(name, "a Kafka client has an unknown or revoked token");
        return Err(SaslError::Plain);
    };
    set_caller(session, caller)?;
    // An empty secret selects anonymous access.
    session.has_token |= !token.is_empty();
    Ok(())
}
