//! Signing in to the console and out of it.
//!
//! An `HttpOnly` cookie names the session's shard and holds its secret, as `SHARD.SECRET`. In a
//! cluster, requests with the cookie are forwarded to the owner of that shard, which has the
//! [`Sessions`](super::Sessions).

use std::sync::Arc;

use axum::extract::{OriginalUri, Query, Request, State};
use axum::http::header::{AUTHORIZATION, HOST, LOCATION, SET_COOKIE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::{Extension, Form};
use logmill_console::{Broker as Pages, Notice, Visitor as Person, sign_in_page};
use logmill_model::ShardId;
use logmill_service::{Resource, Service};
use logmill_wire::Protocol;
use serde::Deserialize;

use super::READ_ONLY;
use super::broker::ConsoleBroker;
use super::sessions::Ownership;
use crate::client::Visitor;
use crate::limits::SESSION_TTL_MS;
use crate::{Endpoint, Failure};

/// Middleware that authenticates the user, or redirects to the sign-in page.
pub(super) async fn require(
    State(endpoint): State<Arc<Endpoint>>,
    Extension(visitor): Extension<Visitor>,
    OriginalUri(uri): OriginalUri,
    mut request: Request,
    next: Next,
) -> Response {
    let visitor = visitor.speaking(Protocol::Console);
    let headers = request.headers();

    let token = session_token(&endpoint, headers);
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
    let visitor = visitor.speaking(Protocol::Console);
    let unknown = || {
        let text = "Unknown token. It may have expired or belong to another broker.";
        (StatusCode::UNAUTHORIZED, sign_in_page(&to, Some(text))).into_response()
    };
    let token = token.trim();
    if token.is_empty() {
        return Ok(unknown());
    }
    let client = match visitor.sign_in_as(token).await {
        Ok(client) => client,
        Err(failure) if failure.status() == StatusCode::UNAUTHORIZED => return Ok(unknown()),
        // Other errors mean that the token cannot be verified right now.
        Err(failure) => return Err(failure),
    };

    // The new cookie replaces the old one, so the user could not sign out of that session later.
    end_session(&endpoint, &headers);
    let shard = &**client.identity().home();
    let secret = endpoint.sessions.lock().start(token, Ownership::from(shard), shard.now())?;
    let session = format!("{}.{secret}", shard.id().0);
    let cookie = cookie(&headers, &session, SESSION_TTL_MS / 1000, visitor.is_private());
    Ok(redirect(local_path(&to), &cookie))
}

pub(super) async fn sign_out(
    Extension(endpoint): Extension<Arc<Endpoint>>,
    Extension(visitor): Extension<Visitor>,
    headers: HeaderMap,
) -> Response {
    end_session(&endpoint, &headers);
    redirect("/sign-in", &cookie(&headers, "", 0, visitor.is_private()))
}

fn end_session(endpoint: &Endpoint, headers: &HeaderMap) {
    if let Some((_, secret)) = parse_cookie(headers) {
        endpoint.sessions.lock().end(secret);
    }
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

/// Returns the shard and the secret in the request's session cookie.
fn parse_cookie(headers: &HeaderMap) -> Option<(ShardId, &str)> {
    let session = logmill_console::cookie(headers, &cookie_name(headers))?;
    let (shard, secret) = session.split_once('.')?;
    Some((ShardId(shard.parse().ok()?), secret))
}

/// Returns the shard whose owner must serve a request with a session cookie.
///
/// If the shard seems to have no owner, any broker serves the request, so that the user can sign in
/// again. Only a sign-out waits for an owner, since it must not report a success that it cannot
/// guarantee.
pub(crate) fn session_shard(service: &Service, request: &Request) -> Option<Resource> {
    let (shard, _) = parse_cookie(request.headers())?;
    let is_owned = service.brokers().iter().any(|broker| broker.shards.contains(&shard));
    let is_sign_out = request.uri().path() == "/sign-out" && shard.0 < service.shard_count();
    (is_owned || is_sign_out).then_some(Resource::Shard(shard))
}

/// Returns the token of the request's session, or `None` if it has none or that has ended.
fn session_token(endpoint: &Endpoint, headers: &HeaderMap) -> Option<String> {
    let (shard, secret) = parse_cookie(headers)?;
    let shard = endpoint.started().service.shard(shard)?;
    let sessions = endpoint.sessions.lock();
    sessions.token(secret, Ownership::from(&*shard), shard.now()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use axum::http::header::COOKIE;

    use super::*;

    #[test]
    fn only_the_cookie_of_this_port_is_read() {
        let headers = |value: &str| {
            let session = format!("logmill-session-7000=1.x; logmill-session-7461={value}");
            let host = (HOST, "[::1]:7461".parse().unwrap());
            HeaderMap::from_iter([host, (COOKIE, session.parse().unwrap())])
        };
        assert_eq!(parse_cookie(&headers("2.abc")), Some((ShardId(2), "abc")));
        for invalid in ["", "abc", "x.abc", "99999999.abc"] {
            assert_eq!(parse_cookie(&headers(invalid)), None, "{invalid}");
        }
        assert_eq!(parse_cookie(&HeaderMap::new()), None);
    }

    #[test]
    fn sign_in_never_redirects_to_another_host() {
        assert_eq!(local_path("/topics/a?from=1"), "/topics/a?from=1");
        for bad in ["", "https://evil.example", "//evil.example", "/\\evil.example", "/a\r\nb: c"] {
            assert_eq!(local_path(bad), "/", "{bad}");
        }
    }
}
