//! Console sessions. A session is an `HttpOnly` cookie that holds the user's token, encrypted with
//! a key of the broker. It survives restarts, expires after a day or with the token, and is useless
//! on brokers with another key.
//!
//! In a cluster, the cookie starts with the ID of the broker that issued it. A broker that cannot
//! decrypt the cookie forwards the session's requests to that one.

use std::sync::Arc;

use axum::extract::{OriginalUri, Query, Request, State};
use axum::http::header::{AUTHORIZATION, HOST, LOCATION, SET_COOKIE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::{Extension, Form};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use logmill_console::{Broker as Pages, Notice, Visitor as Person, sign_in_page};
use logmill_model::{SealedSecret, Secret, Timestamp};
use logmill_service::{Resource, SecretsKey, clock};
use logmill_wire::{ErrorCode, Fault, Protocol};
use serde::Deserialize;

use super::READ_ONLY;
use super::broker::ConsoleBroker;
use crate::client::Visitor;
use crate::{Endpoint, Failure, Started};

/// The purpose that session cookies are encrypted for, so that no other encrypted secret passes as
/// one.
const PURPOSE: &str = "console session";
/// The session lifetime: one day.
const SESSION_TTL_MS: u64 = 24 * 3_600_000;

/// Middleware that authenticates the user, or redirects to the sign-in page.
pub(super) async fn require(
    State(endpoint): State<Arc<Endpoint>>,
    Extension(visitor): Extension<Visitor>,
    OriginalUri(uri): OriginalUri,
    mut request: Request,
    next: Next,
) -> Response {
    let started = endpoint.started();
    let visitor = visitor.speaking(Protocol::Console);
    let headers = request.headers();

    let token = session_token(&started.session_key, headers, clock::now());
    let client = match &token {
        Some(token) => visitor.sign_in_as(token).await,
        None => visitor.sign_in(headers).await,
    };
    let client = match client {
        Ok(client) => client,
        Err(failure) if failure.status() != StatusCode::UNAUTHORIZED => {
            return failure.into_response();
        }
        Err(failure) if headers.contains_key(AUTHORIZATION) => return failure.into_response(),
        Err(_) if request.method() == Method::GET => {
            let to = uri.path_and_query().map_or("/", |path| path.as_str());
            let to: String = form_urlencoded::byte_serialize(to.as_bytes()).collect();
            return Redirect::to(&format!("/sign-in?to={to}")).into_response();
        }
        Err(_) => return Redirect::to("/sign-in").into_response(),
    };

    let person = Person {
        name: client.identity().name().to_owned(),
        is_read_only: headers.contains_key(READ_ONLY),
        has_session: token.is_some(),
        is_administrator: client.identity().principal().is_administrator(),
        notice: Notice::from_headers(headers),
    };
    let has_notice = person.notice.is_some();
    let pages: Arc<dyn Pages> = Arc::new(ConsoleBroker::new(client, person, endpoint.history()));
    request.extensions_mut().insert(pages);

    let shows_notice = has_notice && request.method() == Method::GET;
    let mut response = next.run(request).await;
    if shows_notice {
        response.headers_mut().append(SET_COOKIE, HeaderValue::from_static(Notice::SHOWN));
    }
    response
}

/// The query of the sign-in page.
#[derive(Deserialize)]
pub(super) struct To {
    /// The path to go to after signing in.
    #[serde(default)]
    to: String,
}

pub(super) async fn show(Query(To { to }): Query<To>) -> Html<String> {
    sign_in_page(&to, None)
}

/// The form that the sign-in page submits.
#[derive(Deserialize)]
pub(super) struct SignIn {
    /// The path to go to after signing in.
    #[serde(default)]
    to: String,
    token: String,
}

/// Verifies the submitted token, and starts a session by setting its cookie.
pub(super) async fn sign_in(
    Extension(endpoint): Extension<Arc<Endpoint>>,
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
    Form(SignIn { to, token }): Form<SignIn>,
) -> Result<Response, Failure> {
    let started = endpoint.started();
    let visitor = visitor.speaking(Protocol::Console);
    let token = token.trim();
    let is_valid = !token.is_empty()
        && match visitor.sign_in_as(token).await {
            Ok(_) => true,
            Err(failure) if failure.status() == StatusCode::UNAUTHORIZED => false,
            // Other errors mean that the token cannot be verified right now.
            Err(failure) => return Err(failure),
        };
    if !is_valid {
        let text = "Unknown token. It may have expired or belong to another broker.";
        return Ok((StatusCode::UNAUTHORIZED, sign_in_page(&to, Some(text))).into_response());
    }

    let until = clock::now().plus_ms(SESSION_TTL_MS);
    let sealed = started.session_key.seal(PURPOSE, &Secret::new(format!("{until} {token}")));
    let sealed = sealed.map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
    let mut session = BASE64_URL_SAFE_NO_PAD.encode(sealed.sealed);
    if let Some(broker) = started.service.brokers().iter().find(|broker| broker.is_self) {
        session = format!("{}.{session}", broker.id);
    }

    let cookie = cookie(&headers, &session, SESSION_TTL_MS / 1000, visitor.is_private());
    Ok(redirect(local_path(&to), &cookie))
}

pub(super) async fn sign_out(
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
) -> Response {
    redirect("/sign-in", &cookie(&headers, "", 0, visitor.is_private()))
}

fn redirect(to: &str, cookie: &str) -> Response {
    (StatusCode::SEE_OTHER, [(LOCATION, to), (SET_COOKIE, cookie)]).into_response()
}

/// Returns the name of the session cookie. The name includes the port, because browsers share
/// cookies between all ports of a host.
fn cookie_name(headers: &HeaderMap) -> String {
    let host = headers.get(HOST).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let port = host.rsplit_once(':').map_or("", |(_, port)| port);
    let is_port = port.bytes().all(|byte| byte.is_ascii_digit());
    format!("logmill-session-{}", if is_port { port } else { "" })
}

/// Returns the `Set-Cookie` value for a session that lasts `seconds`. `is_private` means that the
/// request was encrypted in transit.
fn cookie(headers: &HeaderMap, value: &str, seconds: u64, is_private: bool) -> String {
    let secure = if is_private { "; Secure" } else { "" };
    let name = cookie_name(headers);
    format!("{name}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}")
}

/// Returns the redirect target `to` if it is a path on this host, and `/` otherwise.
fn local_path(to: &str) -> &str {
    let is_path = to.starts_with('/')
        && !to.starts_with("//")
        && !to.contains('\\')
        && to.bytes().all(|byte| byte.is_ascii_graphic());
    if is_path { to } else { "/" }
}

/// Returns the broker that issued the request's session cookie, if this broker cannot decrypt the
/// cookie. The request must then be forwarded there.
pub(crate) fn session_broker(started: &Started, headers: &HeaderMap) -> Option<Resource> {
    let session = logmill_console::cookie(headers, &cookie_name(headers))?;
    let broker = session.split_once('.')?.0.parse().ok()?;
    let is_foreign = session_token(&started.session_key, headers, Timestamp::ZERO).is_none();
    is_foreign.then_some(Resource::Broker(broker))
}

/// Decrypts the request's session cookie, and returns the token in it. Returns `None` if there is
/// no cookie, or if it is invalid or expired at `now`.
fn session_token(key: &SecretsKey, headers: &HeaderMap, now: Timestamp) -> Option<String> {
    let session = logmill_console::cookie(headers, &cookie_name(headers))?;
    let sealed = BASE64_URL_SAFE_NO_PAD.decode(session.rsplit('.').next()?).ok()?.into();
    let opened = key.open(PURPOSE, &SealedSecret { key_id: key.id().to_owned(), sealed }).ok()?;
    let (until, token) = std::str::from_utf8(opened.expose()).ok()?.split_once(' ')?;
    let until = Timestamp(until.parse().ok()?);
    (until > now).then(|| token.to_owned())
}

#[cfg(test)]
mod tests {
    use axum::http::header::COOKIE;

    use super::*;

    #[test]
    fn session_is_valid_until_expiry_and_only_with_its_key() {
        let key = SecretsKey::new(&[1; 32]);
        let other = SecretsKey::new(&[2; 32]);
        let sealed = key.seal(PURPOSE, &Secret::new("1000 t0ken")).unwrap();
        let session = BASE64_URL_SAFE_NO_PAD.encode(&sealed.sealed);
        assert!(!session.contains("t0ken"));
        let headers = |value: &str| {
            let session = format!("logmill-session-7000=x; logmill-session-7461={value}");
            let host = (HOST, "[::1]:7461".parse().unwrap());
            HeaderMap::from_iter([host, (COOKIE, session.parse().unwrap())])
        };
        let token = |key, value: &str, now| session_token(key, &headers(value), Timestamp(now));
        assert_eq!(token(&key, &session, 999).as_deref(), Some("t0ken"));
        assert_eq!(token(&key, &session, 1000), None);
        assert_eq!(token(&other, &session, 999), None);
        assert_eq!(token(&key, "t0ken", 999), None);
        assert_eq!(session_token(&key, &HeaderMap::new(), Timestamp(0)), None);
    }

    #[test]
    fn sign_in_never_redirects_to_another_host() {
        assert_eq!(local_path("/topics/a?from=1"), "/topics/a?from=1");
        for bad in ["", "https://evil.example", "//evil.example", "/\\evil.example", "/a\r\nb: c"] {
            assert_eq!(local_path(bad), "/", "{bad}");
        }
    }
}
