//! The layout that all pages of the console share, and helpers that build their responses.
//!
//! The navigation bar divides the pages into *sections*. An action, such as a submitted form,
//! redirects to a page that shows its result as a *notice*.

use askama::Template;
use axum::Extension;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::header::{COOKIE, HeaderMap, LOCATION, REFERER, SET_COOKIE};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};
use percent_encoding::percent_decode_str;

use crate::broker::{Broker, BrokerExt, ErrorResponse, Visitor};
use crate::entered::Entered;
use crate::text::encoded;

/// The path and the name of each section in the navigation bar.
const SECTIONS: [(&str, &str); 10] = [
    ("/", "Overview"),
    ("/topology", "Topology"),
    ("/topics", "Topics"),
    ("/deployments", "Deployments"),
    ("/state", "State"),
    ("/dead-letters", "Dead letters"),
    ("/timeline", "Timeline"),
    ("/replays", "Replays"),
    ("/groups", "Groups"),
    ("/cluster", "Cluster"),
];

/// The maximum size of an error response whose text the error page shows, in bytes.
const ERROR_BYTES_MAX: usize = 64 * 1024;
/// The length to which a notice is truncated, in bytes, so that it fits into a cookie.
const NOTICE_BYTES_MAX: usize = 500;

/// The data for the layout around a page's content.
pub(crate) struct Frame {
    pub(crate) title: String,
    /// The path of the section that the navigation bar highlights.
    section: &'static str,
    pub(crate) visitor: Visitor,
    /// A sentence that names the unavailable shards whose data the page lacks, if any.
    pub(crate) missing: Option<String>,
}

impl Frame {
    pub(crate) fn new(
        broker: &dyn Broker,
        section: &'static str,
        title: impl Into<String>,
    ) -> Self {
        let shards: Vec<_> = broker.missing_shards().iter().map(ToString::to_string).collect();
        let missing = match &shards[..] {
            [] => None,
            [only] => Some(format!("shard {only} is unavailable")),
            several => Some(format!("shards {} are unavailable", several.join(", "))),
        };
        Self { title: title.into(), section, visitor: broker.visitor().clone(), missing }
    }

    /// Whether the page shows controls that make changes, which it does unless the user is
    /// read-only.
    pub(crate) fn can_change(&self) -> bool {
        !self.visitor.is_read_only
    }

    /// Returns each section's path, name, and whether it is the current one.
    pub(crate) fn sections(&self) -> impl Iterator<Item = (&'static str, &'static str, bool)> {
        SECTIONS.into_iter().map(|(path, name)| (path, name, path == self.section))
    }
}

/// The result of a page handler.
pub(crate) type Page = Result<Response, ErrorResponse>;

/// Renders a template as the HTML response of a page.
pub(crate) fn render(template: &impl Template) -> Page {
    let text = template.render().map_err(|error| {
        ErrorResponse::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("failed to render the page: {error}"),
        )
    })?;
    Ok(Html(text).into_response())
}

/// A flash message that reports the result of an action, carried in a short-lived cookie.
pub struct Notice;

impl Notice {
    const COOKIE: &str = "logmill-notice";
    /// The `set-cookie` value that clears the notice once it has been shown.
    pub const SHOWN: &str = "logmill-notice=; Path=/; Max-Age=0";

    /// Extracts the notice from a request's cookies.
    pub fn from_headers(headers: &HeaderMap) -> Option<String> {
        let value = cookie(headers, Self::COOKIE)?;
        percent_decode_str(value).decode_utf8().ok().map(Into::into)
    }
}

/// Returns the value of a request cookie.
pub fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let headers = headers.get_all(COOKIE).iter().filter_map(|header| header.to_str().ok());
    let mut cookies =
        headers.flat_map(|header| header.split(';')).filter_map(|pair| pair.trim().split_once('='));
    cookies.find(|(found, _)| *found == name).map(|(_, value)| value)
}

/// Responds to a successful action: redirects to the page at the path `to`, which shows `text` as a
/// notice.
pub(crate) fn done(to: &str, text: &str) -> Page {
    let text = &text[..text.floor_char_boundary(NOTICE_BYTES_MAX)];
    let cookie = format!(
        "{}={}; Path=/; Max-Age=5; HttpOnly; SameSite=Strict",
        Notice::COOKIE,
        encoded(text)
    );
    let headers = [(LOCATION, to), (SET_COOKIE, &cookie)];
    let headers = headers.map(|(name, value)| {
        (name, HeaderValue::from_str(value).unwrap_or_else(|_| HeaderValue::from_static("/")))
    });
    Ok((StatusCode::SEE_OTHER, headers).into_response())
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        (self.status, self.text).into_response()
    }
}

#[derive(Template)]
#[template(path = "error.html")]
struct ErrorPage {
    frame: Frame,
    text: String,
    /// The path of the referring page, for the link that leads back. `None` if the browser sent no
    /// referrer.
    back: Option<String>,
    /// The form that the user has submitted, for another try.
    entered: Entered,
}

/// Middleware that renders error responses as a page with the rejected form and a back link.
pub(crate) async fn show_errors(
    Extension(broker): BrokerExt,
    request: Request,
    next: Next,
) -> Response {
    let referrer = request.headers().get(REFERER).and_then(|header| header.to_str().ok());
    // In `scheme://host/path`, the path follows the third slash.
    let path = referrer.and_then(|url| url.splitn(4, '/').nth(3));
    let back = path.map(|path| format!("/{path}"));

    let (entered, request) = match Entered::copy(request).await {
        Ok(copied) => copied,
        Err(error) => return error.into_response(),
    };
    let response = next.run(request).await;
    let status = response.status();
    if !status.is_client_error() && !status.is_server_error() {
        return response;
    }

    let text = to_bytes(response.into_body(), ERROR_BYTES_MAX).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&text).into_owned();
    let page = ErrorPage { frame: Frame::new(&*broker, "", "Request failed"), text, back, entered };
    (status, Html(page.render().unwrap_or_default())).into_response()
}

#[derive(Template)]
#[template(path = "sign_in.html")]
struct SignIn<'a> {
    to: &'a str,
    problem: Option<&'a str>,
}

/// Renders the sign-in page, which prompts for a token and then redirects to the path `to`.
/// `problem` explains why the previous try has failed.
pub fn sign_in_page(to: &str, problem: Option<&str>) -> Html<String> {
    Html(SignIn { to, problem }.render().unwrap_or_default())
}
