//! The responses that a module test supplies for HTTP calls. No call is ever sent.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{CallFailure, CallResponse, CallResult};
use parking_lot::Mutex;

/// A result for the calls that match it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestResponse {
    /// The name of the call. A final `*` matches any rest.
    pub name: String,
    /// The key of the record or timer that makes the call; `None` matches any.
    pub key: Option<Bytes>,
    /// A response whose status the broker would retry stands for a call whose tries have run out.
    pub result: CallResult,
}

/// The responses that a test has supplied so far. Clones share them, so that all modules of a project can use them.
#[derive(Debug, Clone, Default)]
pub struct TestResponses(Arc<Mutex<Vec<Supplied>>>);

#[derive(Debug)]
struct Supplied {
    response: TestResponse,
    /// The line of the test file.
    line: u64,
    is_used: bool,
}

impl TestResponses {
    /// Adds the response on a line of the test file.
    pub fn add(&self, line: u64, response: TestResponse) {
        self.0.lock().push(Supplied { response, line, is_used: false });
    }

    /// The line and the name of the first response that no call has used.
    #[must_use]
    pub fn first_unused(&self) -> Option<(u64, String)> {
        let supplied = self.0.lock();
        let unused = supplied.iter().find(|supplied| !supplied.is_used)?;
        Some((unused.line, unused.response.name.clone()))
    }

    /// The result of a call: the oldest unused response that matches, or else the newest one.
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
