//! The HTTP requests of a module under test. They are never sent: the test supplies their responses.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};
use logmill_model::{FailureReason, HttpOutput, Timestamp, TopicName};
use logmill_runtime::lanes::call::{Call, Consumer};
use logmill_runtime::limits::RESPONSE_BYTES_MAX;
use logmill_runtime::outbox::HttpResponse;
use logmill_runtime::outbox::module_requests::reply;
use logmill_runtime::outbox::outcome::Outcome;
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::RecordWrite;
use logmill_wire::TracedVerdict;

use super::{TestedAttempt, TestedRecord, output};
use crate::Error;

/// The response to the oldest pending request that matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestResponse {
    /// The method and URL, such as `GET https://example.com/a`. A final `*` matches any rest.
    pub request: String,
    /// The key of the record or timer that made the request; `None` matches any.
    pub key: Option<Bytes>,
    /// The status code.
    pub status: u16,
    /// The value of the header `content-type`.
    pub content_type: Option<String>,
    /// The body. As in a broker, a reply has at most its first 256 KiB.
    pub body: Bytes,
}

#[derive(Default)]
pub(super) struct Requests {
    /// Oldest first.
    pending: Vec<Pending>,
    count: u64,
}

struct Pending {
    write: RecordWrite,
    /// Its method and URL.
    line: String,
    /// Its idempotency key.
    id: String,
    /// The topic and key of the record or timer that made it.
    topic: TopicName,
    key: Option<Bytes>,
}

impl Requests {
    /// Adds the requests among the outputs of a call.
    pub(super) fn add(&mut self, consumer: &Consumer, call: &Call, outputs: &[RecordWrite]) {
        let mut writes: Vec<_> =
            outputs.iter().filter(|write| write.is_request()).cloned().collect();
        consumer.origin(call, None).attach(&mut writes);
        for write in writes {
            let request = HttpOutput::from_record(&write.record);
            self.pending.push(Pending {
                line: request.expect("the outputs of a call are valid").line(),
                write,
                id: format!("{:016x}{:016x}", consumer.spec().policy.seed, self.count),
                topic: consumer.inputs[call.at.input].topic.clone(),
                key: call.record.to_record().key,
            });
            self.count += 1;
        }
    }

    /// The method and URL of the oldest pending request.
    pub(super) fn oldest(&self) -> Option<&str> {
        self.pending.first().map(|pending| pending.line.as_str())
    }

    /// Classifies a response as the sender does. `None` if no pending request matches.
    pub(super) fn respond(
        &mut self,
        response: &TestResponse,
        now: Timestamp,
    ) -> Result<Option<TestedRecord>, Error> {
        let Some(index) = self.pending.iter().position(|pending| response.matches(pending)) else {
            return Ok(None);
        };
        let response = HttpResponse::try_from(response)?;
        let Outcome { result, detail, .. } = Outcome::from_response(&Ok(response.clone()), now);
        let mut outputs = Vec::new();
        let (verdict, reason) = match result {
            AttemptResult::Done { .. } => {
                let Pending { write, id, topic, .. } = self.pending.remove(index);
                let reply = reply(&write.record, write.hops, &id, &response, now, |_| Some(topic));
                outputs.extend(reply.map(output));
                (TracedVerdict::Done, None)
            }
            AttemptResult::Failed { reason: FailureReason::Rejected, .. } => {
                self.pending.remove(index);
                (TracedVerdict::DeadLetter, Some(detail))
            }
            _ => (TracedVerdict::Retry, Some(detail)),
        };
        let attempts = vec![TestedAttempt { verdict, reason, after_ms: None }];
        Ok(Some(TestedRecord { attempts, outputs, failures: Vec::new() }))
    }
}

impl TestResponse {
    fn matches(&self, pending: &Pending) -> bool {
        let is_request = match self.request.strip_suffix('*') {
            Some(prefix) => pending.line.starts_with(prefix),
            None => pending.line == self.request,
        };
        is_request && (self.key.is_none() || self.key == pending.key)
    }
}

impl TryFrom<&TestResponse> for HttpResponse {
    type Error = Error;

    fn try_from(response: &TestResponse) -> Result<Self, Error> {
        let mut headers = HeaderMap::new();
        if let Some(text) = &response.content_type {
            let invalid = |_| Error::InvalidParameter(format!("invalid content type {text:?}"));
            headers.insert(CONTENT_TYPE, HeaderValue::from_str(text).map_err(invalid)?);
        }
        let body = response.body.slice(..response.body.len().min(RESPONSE_BYTES_MAX));
        let is_truncated = body.len() < response.body.len();
        Ok(Self { status: response.status, headers, body, is_truncated })
    }
}
