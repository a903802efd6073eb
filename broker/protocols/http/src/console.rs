//! Serves the `logmill_console` pages, with cookie-based sessions.
//!
//! | Concern | File |
//! |---|---|
//! | sign-in and sign-out | `console/session.rs` |
//! | the open sessions | `console/sessions.rs` |
//! | access to the broker | `console/broker.rs` |
//! | live updates | `console/live.rs` |
//! | repeated submissions of a form | `console/once.rs` |

mod broker;
mod live;
mod once;
pub(super) mod session;
mod sessions;

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderName, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use logmill_model::named_enum;

use super::{Endpoint, no_such_path};
use crate::client::Visitor;
use crate::{forwarding, limits};
pub(super) use sessions::Sessions;

/// The request header that restricts the console to reading. The header can only take access away,
/// so it is safe to accept from any sender.
const READ_ONLY: HeaderName = HeaderName::from_static("logmill-console-read-only");

/// The content security policy: scripts, styles and requests are restricted to the broker's origin.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

named_enum! {
    /// The access that the console allows, further limited by the user's token.
    ConsoleMode as "console mode" {
        /// Read and write access.
        Full = "full",
        /// Read-only access.
        ReadOnly = "read-only",
        /// The console is disabled.
        Off = "off",
    }
}

/// Returns the console's routes.
pub(super) fn routes(endpoint: &Arc<Endpoint>) -> Router {
    let pages = logmill_console::pages()
        .route_layer(from_fn_with_state(once::Submissions::new(), once::perform_once))
        .route_layer(from_fn_with_state(Arc::clone(endpoint), session::require))
        .route_layer(from_fn_with_state(Arc::clone(endpoint), live::follow));
    let sign_in = Router::new()
        .route("/sign-in", get(session::show).post(session::sign_in))
        .route("/sign-out", post(session::sign_out))
        .layer(DefaultBodyLimit::max(limits::HANDSHAKE_BYTES_MAX))
        .layer(Extension(Arc::clone(endpoint)));
    let all = pages.merge(sign_in).route_layer(from_fn(disable_caching));
    let all = all.merge(logmill_console::assets()).route_layer(from_fn(add_security_headers));
    all.route_layer(from_fn_with_state(Arc::clone(endpoint), forwarding::route))
        .route_layer(from_fn_with_state(Arc::clone(endpoint), apply_mode))
}

/// Middleware that applies this broker's [`ConsoleMode`] before a request is served or forwarded,
/// so that the strictest mode of all brokers on the way counts. Unless the operator sets a mode,
/// remote users have read-only access.
async fn apply_mode(
    State(endpoint): State<Arc<Endpoint>>,
    Extension(visitor): Extension<Visitor>,
    mut request: Request,
    next: Next,
) -> Response {
    let default = if visitor.is_local() { ConsoleMode::Full } else { ConsoleMode::ReadOnly };
    match endpoint.started().console.unwrap_or(default) {
        ConsoleMode::Off => return no_such_path().into_response(),
        ConsoleMode::ReadOnly => {
            request.headers_mut().insert(READ_ONLY, HeaderValue::from_static("true"));
        }
        ConsoleMode::Full => {}
    }
    next.run(request).await
}

/// Disables caching, so that no page content remains after sign-out.
async fn disable_caching(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn add_security_headers(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    let headers = [
        (CONTENT_SECURITY_POLICY, POLICY),
        (REFERRER_POLICY, "same-origin"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (X_FRAME_OPTIONS, "DENY"),
    ];
    let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
    response.headers_mut().extend(headers);
    response
}
