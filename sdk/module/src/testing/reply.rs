//! Scripted HTTP responses, and the records that they become.

use crate::http::Request;
use crate::{Output, Position};

/// The most bytes of a body that a reply has.
const BODY_BYTES_MAX: usize = 256 << 10;

/// An HTTP response for [`TestDriver::respond`](super::TestDriver::respond).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    status: u16,
    content_type: Option<String>,
    body: Vec<u8>,
}

impl Response {
    /// Creates a response.
    pub fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, content_type: None, body: body.into() }
    }

    /// Sets the `content-type` header.
    #[must_use]
    pub fn with_content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// Whether the broker would send the request again.
    pub(super) fn is_retried(&self) -> bool {
        !matches!(self.status, 200..=299 | 400..=499) || matches!(self.status, 408 | 425 | 429)
    }
}

/// A request that awaits its response.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) request: Request,
    pub(super) source: Position,
    pub(super) key: Option<Vec<u8>>,
    /// Among the requests of its source record.
    pub(super) index: usize,
    /// Among all requests.
    pub(super) number: usize,
}

impl Pending {
    /// The record for the request's `reply_to`; None if it has none, or was rejected.
    pub(super) fn reply(self, response: Response) -> Option<Output> {
        let Response { status, content_type, mut body } = response;
        let Request { method, url, reply_to, .. } = self.request;
        let topic = reply_to.filter(|_| matches!(status, 200..=299))?;
        let mut reply = Output { key: self.key, ..Output::to(topic) }
            .header("http-status", status.to_string())
            .header("idempotency-key", format!("{:032x}", self.number))
            .header("http-request-method", method)
            .header("http-request-url", url.split(['?', '#']).next().unwrap_or_default())
            .header("http-request-index", self.index.to_string())
            .header("http-source-topic", self.source.topic)
            .header("http-source-partition", self.source.partition.to_string())
            .header("http-source-offset", self.source.offset.to_string());
        if let Some(content_type) = content_type {
            reply = reply.header("content-type", content_type);
        }
        if body.len() > BODY_BYTES_MAX {
            body.truncate(BODY_BYTES_MAX);
            reply = reply.header("http-cut", "true");
        }
        Some(reply.value(body))
    }
}
