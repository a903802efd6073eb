//! Lets a consumer make HTTP requests. The broker sends them, retries them, and keeps them within
//! the deployment's rate limit.
//!
//! - [`Request::fetch`] makes a *call*: it returns the response to the handler.
//! - [`Request::send`] returns nothing. The request is sent after the verdict
//!   [`done`](crate::Verdict::done) is durable.
//!
//! ```
//! use logmill_module::prelude::*;
//! use logmill_module::testing::TestHost;
//!
//! /// Charges each order.
//! fn handle(message: Message) -> Result<Verdict> {
//!     let response = http::post("https://pay.example.com/charges")
//!         .secret_header("authorization", "Bearer ", "pay-token")
//!         .body(message.text()?)
//!         .fetch("charge")?;
//!     let topic = if response.is_ok() { "paid" } else { "declined" };
//!     Ok(Verdict::done([Output::to(topic).value(response.body)]))
//! }
//!
//! let host = TestHost::new();
//! host.respond("charge", Ok(http::Response::new(402, "no funds")));
//! let verdict = handle(Message::new("tea"))?;
//! assert_eq!(verdict, Verdict::done([Output::to("declined").value("no funds")]));
//! # Ok::<(), Error>(())
//! ```
//!
//! The deployment grants the hosts with `--allow-http HOST`, and the secrets with
//! `--secret NAME=env:VARIABLE`. A request to another host fails the attempt as `not-granted`. All
//! tries of a request have the same idempotency key. An unsafe call is sent only if
//! `--http-repeat HOST=RULE` states how its host recognizes a repeated one.

use std::borrow::Cow;
use std::fmt;
use std::sync::OnceLock;

use encoding_rs::{Encoding, UTF_8};

use crate::{Context, Result};

/// An HTTP request that a consumer builds, and then makes with [`fetch`](Self::fetch) or
/// [`send`](Self::send).
///
/// ```
/// use logmill_module::{http, testing::TestHost};
///
/// let host = TestHost::new();
/// http::post("https://chat.example.com/hooks").header("x-team", "core").body("paid").send();
/// assert_eq!(host.requests()[0].body, b"paid");
/// ```
#[must_use = "a request is made by `fetch` or `send`"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The HTTP method, such as `POST`.
    pub method: String,
    /// The absolute URL. The deployment must grant its host.
    pub url: String,
    /// The names and values of the headers, in order.
    pub headers: Vec<(String, HeaderValue)>,
    /// The body, which may be empty.
    pub body: Vec<u8>,
    /// Whether the request has no effect on its receiver. See [`safe`](Self::safe).
    pub is_safe: bool,
}

/// The value of a request's header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HeaderValue {
    /// A literal value.
    Text(String),
    /// The value of one of the deployment's secrets. The broker inserts it, so the module never
    /// sees it.
    Secret {
        /// The text before the secret, such as `Bearer `.
        prefix: String,
        /// The name under which the deployment grants the secret.
        name: String,
    },
}

/// Creates a GET request.
pub fn get(url: impl Into<String>) -> Request {
    Request::new("GET", url)
}

/// Creates a POST request.
pub fn post(url: impl Into<String>) -> Request {
    Request::new("POST", url)
}

/// Creates a PUT request.
pub fn put(url: impl Into<String>) -> Request {
    Request::new("PUT", url)
}

/// Creates a PATCH request.
pub fn patch(url: impl Into<String>) -> Request {
    Request::new("PATCH", url)
}

/// Creates a DELETE request.
pub fn delete(url: impl Into<String>) -> Request {
    Request::new("DELETE", url)
}

impl Request {
    /// Creates a request without headers or a body. The request is [safe](Self::safe) if the method
    /// is GET or HEAD.
    pub fn new(method: impl Into<String>, url: impl Into<String>) -> Self {
        let method = method.into();
        let is_safe = method.eq_ignore_ascii_case("GET") || method.eq_ignore_ascii_case("HEAD");
        Self { method, url: url.into(), headers: Vec::new(), body: Vec::new(), is_safe }
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), HeaderValue::Text(value.into())));
        self
    }

    /// Adds a header whose value is `prefix`, which may be empty, followed by the value of the
    /// deployment's secret named `secret`.
    pub fn secret_header(
        mut self,
        header: impl Into<String>,
        prefix: impl Into<String>,
        secret: impl Into<String>,
    ) -> Self {
        let value = HeaderValue::Secret { prefix: prefix.into(), name: secret.into() };
        self.headers.push((header.into(), value));
        self
    }

    /// Sets the body.
    pub fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    /// Declares whether a call has no effect on its receiver, as with a search that uses POST. The
    /// broker may repeat a safe call, and a later attempt may change or omit it.
    pub fn safe(mut self, is_safe: bool) -> Self {
        self.is_safe = is_safe;
        self
    }

    /// Makes a call, and returns its final response, which may have a 3xx or 4xx status. `name`
    /// identifies the call within its record or timer, and has 1 to 128 bytes.
    ///
    /// **The handler runs again after each response.** The first time, this method returns
    /// [`FetchError::Pending`], which you pass on with `?`. The broker discards the effects of that
    /// run and sends the request. It then calls the handler again from its start, and this method
    /// returns the stored response. So the code before a call runs several times, and must build the
    /// same request each time. State changes and outputs are committed once, by the last run.
    ///
    /// An unsafe call that may have had an effect is *pinned*: later attempts and versions get its
    /// stored response. If they change or omit it, the record becomes a dead letter with the reason
    /// `call-changed`, and nothing is sent.
    ///
    /// The attempt fails as `invalid-call` if the request is malformed, or if this run has already
    /// used the name or made 32 calls. In a deployment that is ordered by key, it also fails if the
    /// run has read [`state`](crate::state), which other keys could change during the wait.
    ///
    /// # Errors
    /// [`FetchError::Pending`] until the result is known. [`FetchError::Failed`] if the call has no
    /// response.
    pub fn fetch(self, name: &str) -> Result<Response, FetchError> {
        crate::host::http_fetch(name, self)
    }

    /// Queues the request, which is sent if this record's verdict is `done`. The module does not get
    /// the response; use [`fetch`](Self::fetch) for that.
    ///
    /// Requests to one host for records of the same key are sent in order. A request that the
    /// receiver rejects, or whose tries run out, becomes a dead letter of the deployment.
    pub fn send(self) {
        crate::host::http_send(self);
    }
}

/// The final response to an HTTP call: one that the broker does not retry. Redirects are not
/// followed.
///
/// ```
/// use logmill_module::http::Response;
///
/// let response = Response::new(201, "created").with_header("Location", "/charges/7");
/// assert!(response.is_ok());
/// assert_eq!(response.header("location").as_deref(), Some("/charges/7"));
/// assert_eq!(response.text()?, "created");
/// # Ok::<(), logmill_module::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The HTTP status code. It is never 408, 425, 429 or 5xx, since the broker retries those.
    pub status: u16,
    /// The headers, with lowercase names. A value that is not UTF-8 is decoded as Latin-1.
    pub headers: Vec<(String, String)>,
    /// The bytes of the body, which the broker has decompressed.
    pub body: Vec<u8>,
    converted: ConvertedText,
}

/// The body of a response as UTF-8, once [`Response::text`] has had to convert it. It follows from
/// the other fields, so comparisons ignore it.
#[derive(Debug, Clone, Default)]
struct ConvertedText(OnceLock<String>);

impl PartialEq for ConvertedText {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ConvertedText {}

impl Response {
    /// Creates a response without headers, for a test.
    pub fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, headers: Vec::new(), body: body.into(), converted: ConvertedText::default() }
    }

    /// Adds a header. Its name is converted to lowercase, and a value that is not UTF-8 is decoded
    /// as Latin-1.
    #[must_use]
    pub fn with_header(mut self, name: &str, value: impl Into<Vec<u8>>) -> Self {
        let text = String::from_utf8(value.into())
            .unwrap_or_else(|error| error.into_bytes().into_iter().map(char::from).collect());
        self.headers.push((name.to_ascii_lowercase(), text));
        self
    }

    /// Returns whether the status code is 2xx.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns the value of a header, or `None` if the response has none of this name. The name is
    /// not case-sensitive. The values of a repeated header are joined with `, `.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<String> {
        let matching = self.headers.iter().filter(|(other, _)| other.eq_ignore_ascii_case(name));
        let values: Vec<&str> = matching.map(|(_, value)| value.as_str()).collect();
        if values.is_empty() { None } else { Some(values.join(", ")) }
    }

    /// Returns the body as text, decoded from the encoding that its byte order mark or else the
    /// `charset` of its `content-type` names. The default is UTF-8.
    ///
    /// # Errors
    /// If the body is not valid in that encoding.
    #[track_caller]
    pub fn text(&self) -> Result<&str> {
        let (encoding, mark_bytes) = Encoding::for_bom(&self.body)
            .unwrap_or_else(|| (self.declared_encoding().unwrap_or(UTF_8), 0));
        let bytes = &self.body[mark_bytes..];
        let text = encoding.decode_without_bom_handling_and_without_replacement(bytes);
        match text.context(format_args!("the response's body is not {}", encoding.name()))? {
            Cow::Borrowed(text) => Ok(text),
            Cow::Owned(text) => Ok(self.converted.0.get_or_init(|| text)),
        }
    }

    /// Returns the encoding that the `charset` of the content type names, if that is a known one.
    fn declared_encoding(&self) -> Option<&'static Encoding> {
        let content_type = self.header("content-type")?;
        let mut parameters = content_type.split([';', ',']).filter_map(|part| part.split_once('='));
        let (_, label) =
            parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("charset"))?;
        Encoding::for_label_no_replacement(label.trim().trim_matches('"').as_bytes())
    }
}

/// The reason that [`Request::fetch`] returns no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchError {
    /// The request has yet to be sent. Return from the handler, usually with `?`. The broker ignores
    /// what the handler returns, and calls it again once the result is known.
    Pending,
    /// The call has ended without a response.
    Failed(CallError),
}

/// The failure of an HTTP call that has no response to return: its tries ran out, the response was
/// too large, or the receiver rejected a try with a 4xx status after an earlier try may have had an
/// effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallError {
    /// A human-readable description of the failure.
    pub reason: String,
    /// The status of the last try, if the receiver responded to it.
    pub status: Option<u16>,
    /// Whether the receiver may have acted on the request. If so, return an error or a retry: the
    /// next attempt sends the same request with the same idempotency key.
    pub may_have_arrived: bool,
}

impl fmt::Display for FetchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pending => f.write_str("the call is pending; return this error from the handler"),
            Self::Failed(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for FetchError {}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = if self.may_have_arrived { "may have arrived" } else { "had no effect" };
        write!(f, "the call failed, and {effect}: {}", self.reason)
    }
}

impl std::error::Error for CallError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_get_and_head_are_safe_by_default() {
        for (method, is_safe) in [("GET", true), ("head", true), ("POST", false), ("PUT", false)] {
            assert_eq!(Request::new(method, "https://example.com").is_safe, is_safe, "{method}");
        }
    }

    #[test]
    fn text_is_decoded_from_the_charset() {
        for (parameters, body, expected) in [
            ("; charset=ISO-8859-1", &b"\xe9\x80\x81"[..], Some("é€\u{81}")),
            (";a=b; Charset=\"iso-8859-15\"", b"\xa4", Some("€")),
            ("; charset=Shift_JIS", b"\x93\xfa", Some("日")),
            ("; charset=utf-16", b"\xe9\0", Some("é")),
            ("; charset=utf-16", b"\xfe\xff\0\xe9", Some("é")),
            ("", b"\xef\xbb\xbf\xc3\xa9", Some("é")),
            ("; charset=utf8mb4", b"\xc3\xa9", Some("é")),
            ("; charset=Shift_JIS", b"\x93", None),
            ("", b"\xe9", None),
        ] {
            let content_type = format!("text/plain{parameters}");
            let response = Response::new(200, body).with_header("content-type", content_type);
            assert_eq!(response.text().ok(), expected, "{parameters}");
        }
    }

    #[test]
    fn repeated_headers_are_joined_and_any_bytes_are_text() {
        let response = Response::new(200, "").with_header("Link", "a").with_header("link", [0xe9]);
        assert_eq!(response.header("LINK").as_deref(), Some("a, é"));
        assert_eq!(response.header("etag"), None);
    }
}
