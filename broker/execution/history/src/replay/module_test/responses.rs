//! The responses that a module test supplies for HTTP calls. No call is ever sent.

use std::sync::Arc;

use bytes::Bytes;
use http::HeaderValue;
use http::header::CONTENT_ENCODING;
use logmill_model::{CallFailure, CallResponse, CallResult};
use logmill_runtime::outbox::HttpResponse;
use logmill_runtime::outbox::decompression::is_compressed;
use logmill_runtime::outbox::outcome::is_temporary;
use parking_lot::Mutex;

/// A result that a test file supplies for the HTTP calls that match its name and key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestResponse {
    /// The name of the call. A trailing `*` matches any suffix.
    pub name: String,
    /// The key of the record or timer that makes the call; `None` matches any.
    pub key: Option<Bytes>,
    /// The result of the call. A response with a status that the broker would retry stands for a
    /// call that has exhausted its retries.
    pub result: CallResult,
}

/// The responses that a test has supplied so far. Clones share them, so that all modules of a project can use them.
#[derive(Debug, Clone, Default)]
pub struct TestResponses(Arc<Mutex<Vec<Supplied>>>);

#[derive(Debug)]
struct Supplied {
    response: TestResponse,
    /// The number of the line in the test file that supplied the response.
    line: u64,
    is_used: bool,
}

impl TestResponses {
    /// Adds a response, which the line with the number `line` of the test file supplies.
    pub fn add(&self, line: u64, response: TestResponse) {
        self.0.lock().push(Supplied { response, line, is_used: false });
    }

    /// Returns the line number and the name of the first response that no call has used, or `None`
    /// if all were used.
    #[must_use]
    pub fn first_unused(&self) -> Option<(u64, String)> {
        let supplied = self.0.lock();
        let unused = supplied.iter().find(|supplied| !supplied.is_used)?;
        Some((unused.line, unused.response.name.clone()))
    }

    /// Returns the result for a call with this name and record key: the oldest unused response that
    /// matches, or else the newest one that matches. Returns `None` if none matches.
    pub(in crate::replay) fn take(&self, name: &str, key: Option<&[u8]>) -> Option<CallResult> {
        let mut supplied = self.0.lock();
        let mut chosen = None;
        for candidate in supplied.iter_mut().filter(|other| other.response.matches(name, key)) {
            let is_unused = !candidate.is_used;
            chosen = Some(candidate);
            if is_unused {
                break;
            }
        }

        let chosen = chosen?;
        chosen.is_used = true;
        Some(match &chosen.response.result {
            Ok(CallResponse { status, headers, .. })
                if is_temporary(*status, headers.iter().any(|(name, _)| name == "retry-after")) =>
            {
                Err(CallFailure {
                    reason: format!("the receiver responded with {status}"),
                    status: Some(*status),
                    may_have_arrived: !CallResponse::is_rejection(*status),
                })
            }
            result => result.clone(),
        })
    }
}

impl TestResponse {
    /// Whether the result is a response that the broker would decompress, so that no handler gets
    /// it as it is.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        let Ok(CallResponse { status, headers, body }) = &self.result else { return false };
        let codings = headers.iter().filter(|(name, _)| name == CONTENT_ENCODING.as_str());
        let codings = codings.filter_map(|(_, value)| HeaderValue::from_bytes(value).ok());
        let headers = codings.map(|value| (CONTENT_ENCODING, value)).collect();
        is_compressed(&HttpResponse { status: *status, headers, body: body.clone(), cut: None })
    }

    fn matches(&self, name: &str, key: Option<&[u8]>) -> bool {
        let has_name = match self.name.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == self.name,
        };
        has_name && (self.key.is_none() || self.key.as_deref() == key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_with_retry_after_stands_for_a_call_whose_tries_ran_out() {
        for (status, is_response) in [(403, false), (202, true)] {
            let headers = vec![("retry-after".to_owned(), "1".into())];
            let result = Ok(CallResponse { status, headers, body: Bytes::new() });
            let responses = TestResponses::default();
            responses.add(1, TestResponse { name: "a".to_owned(), key: None, result });
            assert_eq!(responses.take("a", None).unwrap().is_ok(), is_response, "{status}");
        }
    }
}
