//! Authenticates clients with SASL PLAIN (RFC 4616), using a token's name and secret.

use bytes::Bytes;

use crate::codec::Malformed;
use crate::error::{NONE, SASL_AUTHENTICATION_FAILED, UNSUPPORTED_SASL_MECHANISM};
use crate::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use crate::session::Session;

const MECHANISM: &str = "PLAIN";

pub(crate) async fn sasl_handshake(
    session: &mut Session,
    version: i16,
    request: SaslHandshakeRequest,
) -> SaslHandshakeResponse {
    let is_known = request.mechanism == MECHANISM;
    session.expects_raw_credentials = is_known && version == 0;
    let error = if is_known { NONE } else { UNSUPPORTED_SASL_MECHANISM };
    SaslHandshakeResponse { error, mechanisms: vec![MECHANISM.to_owned()] }
}

pub(crate) async fn sasl_authenticate(
    session: &mut Session,
    _: i16,
    request: SaslAuthenticateRequest,
) -> SaslAuthenticateResponse {
    if authenticate(session, &request.credentials).await {
        return SaslAuthenticateResponse::default();
    }
    let text = "unknown token; use a token's name as the username and its secret as the password";
    let error = SASL_AUTHENTICATION_FAILED;
    let text = Some(text.to_owned());
    SaslAuthenticateResponse { error, text, ..SaslAuthenticateResponse::default() }
}

/// Handles unframed credentials (SaslHandshake v0). The response is an empty frame.
pub(crate) async fn raw_credentials(
    session: &mut Session,
    credentials: &[u8],
) -> Result<Bytes, Malformed> {
    if !authenticate(session, credentials).await {
        return Err(Malformed("unknown token"));
    }
    Ok(Bytes::from_static(&[0; 4]))
}

/// Verifies an optional authorization identity, a name and a secret, separated by NUL bytes.
async fn authenticate(session: &mut Session, credentials: &[u8]) -> bool {
    let text = std::str::from_utf8(credentials).unwrap_or_default();
    let mut parts = text.split('\0').skip(1);
    let (Some(name), Some(token)) = (parts.next(), parts.next()) else {
        session.peer.authentication_failed(&session.home);
        return false;
    };
    let Ok(caller) = session.peer.authenticate(&session.home, Some(name), token).await else {
        tracing::info!(name, "a Kafka client has an unknown or revoked token");
        return false;
    };
    session.caller.send_replace(Some(caller));
    true
}
