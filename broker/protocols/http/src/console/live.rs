//! Live pages: a server-sent event stream pushes a page's content whenever it changes.
//!
//! The stream polls the page like a reload, with the same checks and the same cost. Each poll sends
//! an event, so that the browser can tell a page that is unchanged from a broker that has frozen.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::header::{ACCEPT, HeaderValue};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use tokio::sync::OwnedSemaphorePermit;

use crate::Endpoint;

/// The name of the event that confirms the content that was sent last.
const UNCHANGED: &str = "unchanged";
const EVENT_STREAM: &str = "text/event-stream";
/// How often a live page is rendered again to look for changes.
const INTERVAL: Duration = Duration::from_secs(2);
/// The maximum size of a live page. Larger pages are not updated.
const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Middleware that serves a page as an event stream if the client requests one.
pub(super) async fn follow(
    State(endpoint): State<Arc<Endpoint>>,
    request: Request,
    next: Next,
) -> Response {
    let accepted = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok());
    if request.method() != Method::GET || accepted != Some(EVENT_STREAM) {
        return next.run(request).await;
    }

    let (mut head, _) = request.into_parts();
    head.headers.insert(ACCEPT, HeaderValue::from_static("text/html"));

    // Status 204 stops the browser from reconnecting.
    let no_content = || StatusCode::NO_CONTENT.into_response();
    let Ok(permit) = Arc::clone(&endpoint.live_pages).try_acquire_owned() else {
        return no_content();
    };
    let Some(first) = content(&next, &head).await else { return no_content() };

    let follower = Follower {
        endpoint,
        next,
        head,
        last: String::new(),
        unsent: Some(first),
        _permit: permit,
    };
    let changes = stream::unfold(follower, |mut follower| async move {
        let event = follower.poll().await?;
        Some((Ok::<_, Infallible>(event), follower))
    });
    Sse::new(changes).keep_alive(KeepAlive::default()).into_response()
}

/// The state of one live page's event stream.
struct Follower {
    endpoint: Arc<Endpoint>,
    /// The handler that renders the page.
    next: Next,
    /// The request that is repeated to render the page.
    head: Parts,
    /// The content last sent to the browser.
    last: String,
    /// The first content until it is sent. That happens immediately, because the page may have
    /// changed since the browser loaded it.
    unsent: Option<String>,
    _permit: OwnedSemaphorePermit,
}

impl Follower {
    /// Waits for the next rendering, and returns its event. Returns `None` if the page is gone, the
    /// session has ended, or the broker is stopping.
    async fn poll(&mut self) -> Option<Event> {
        let content = match self.unsent.take() {
            Some(first) => first,
            None => {
                tokio::select! {
                    () = tokio::time::sleep(INTERVAL) => {}
                    () = self.endpoint.started().service.ending() => return None,
                }
                content(&self.next, &self.head).await?
            }
        };
        if logmill_console::is_same_page(&content, &self.last) {
            // Browsers ignore an event without data.
            return Some(Event::default().event(UNCHANGED).data(UNCHANGED));
        }
        self.last = content;
        Some(Event::default().data(&self.last))
    }
}

/// Renders the page, and returns the content of its `<main>` element. Returns `None` if the status
/// is not 200 or the page is too large.
async fn content(next: &Next, head: &Parts) -> Option<String> {
    let request = Request::from_parts(head.clone(), Body::empty());
    let response = next.clone().run(request).await;
    if response.status() != StatusCode::OK {
        return None;
    }

    let body = to_bytes(response.into_body(), PAGE_BYTES_MAX).await.ok()?;
    let page = std::str::from_utf8(&body).ok()?;
    let (_, main) = page.split_once("<main")?;
    let (main, _) = main.split_once('>')?.1.rsplit_once("</main>")?;
    // Server-sent events cannot contain carriage returns.
    Some(main.replace('\r', "&#13;"))
}
