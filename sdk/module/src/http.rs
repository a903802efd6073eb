//! Lets a consumer send HTTP requests.
//!
//! The broker sends them once the verdict [`done`](crate::Verdict::done) is durable; any other
//! verdict discards them. It retries until the receiver responds, always with the same
//! `idempotency-key` header, so that the receiver can detect duplicates.
//!
//! ```
//! use logmill_module::prelude::*;
//!
//! /// Notifies the shop of each order.
//! fn handle(message: Message) -> Result<Verdict> {
//!     http::post("https://shop.example.com/orders")
//!         .header("content-type", "application/json")
//!         .secret_header("authorization", "Bearer ", "shop-token")
//!         .body(message.text()?)
//!         .reply_to("confirmed")
//!         .send();
//!     Ok(Verdict::done([]))
//! }
//!
//! let host = logmill_module::testing::TestHost::new();
//! handle(Message::new("{}"))?;
//! assert_eq!(host.requests()[0].url, "https://shop.example.com/orders");
//! # Ok::<(), Error>(())
//! ```
//!
//! The deployment grants the hosts with `--allow-http HOST`, and the secrets with `--secret NAME=env:VARIABLE`.
//! A request to another host fails the attempt as `not-granted`. Requests to one host for records of the same
//! key are sent in order. One that fails too often, or that the receiver rejects, becomes a dead letter of the
//! deployment.

/// A request. [`send`](Self::send) passes it to the broker.
#[must_use = "a request is sent by `send`"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The method.
    pub method: String,
    /// The URL.
    pub url: String,
    /// The headers.
    pub headers: Vec<(String, HeaderValue)>,
    /// The body.
    pub body: Vec<u8>,
    /// The output that receives the response: an alias or topic that the deployment grants.
    pub reply_to: Option<String>,
}

/// The value of a header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HeaderValue {
    /// A text.
    Text(String),
    /// The value of a secret, which the module never sees.
    Secret {
        /// The text before the secret, such as `Bearer `.
        prefix: String,
        /// The name of the secret.
        name: String,
    },
}

/// A GET request.
pub fn get(url: impl Into<String>) -> Request {
    Request::new("GET", url)
}

/// A POST request.
pub fn post(url: impl Into<String>) -> Request {
    Request::new("POST", url)
}

/// A PUT request.
pub fn put(url: impl Into<String>) -> Request {
    Request::new("PUT", url)
}

/// A DELETE request.
pub fn delete(url: impl Into<String>) -> Request {
    Request::new("DELETE", url)
}

impl Request {
    /// A request with this method.
    pub fn new(method: impl Into<String>, url: impl Into<String>) -> Self {
        let headers = Vec::new();
        let body = Vec::new();
        let reply_to = None;
        Self { method: method.into(), url: url.into(), headers, body, reply_to }
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), HeaderValue::Text(value.into())));
        self
    }

    /// Adds a header with the value of a secret after a prefix, which may be empty.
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

    /// Writes the response to an output: its body becomes the record's value, and its status the
    /// `http-status` header. The headers `http-source-topic`, `http-source-partition` and
    /// `http-source-offset` name the source record; `http-request-index`, `http-request-method` and
    /// `http-request-url` name this request.
    pub fn reply_to(mut self, output: impl Into<String>) -> Self {
        self.reply_to = Some(output.into());
        self
    }

    /// Queues the request. It is sent if this record's verdict is `done`.
    pub fn send(self) {
        crate::host::http_send(self);
    }
}
