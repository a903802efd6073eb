//! The responses that a module test supplies for HTTP calls. No call is ever sent.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{CallFailure, CallResponse, CallResult};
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
            Ok(CallResponse { status, .. }) if CallResponse::is_retried(*status) => {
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
    fn matches(&self, name: &str, key: Option<&[u8]>) -> bool {
        let has_name = match self.name.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == self.name,
        };
        has_name && (self.key.is_none() || self.key.as_deref() == key)
    }
}
