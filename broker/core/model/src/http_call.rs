//! Calls: the HTTP requests whose results return to a module's handler, through `http.fetch`.
//!
//! A handler is not suspended during a call. The broker records the call, sends it with retries,
//! and then runs the handler again from its start with the recorded result. A *run* is one such
//! execution of the handler.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{HttpOutput, named_enum};

/// An HTTP call, as a module's handler makes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpCall {
    /// The name that identifies the call among those for the same record or timer. It has 1 to
    /// [`NAME_BYTES_MAX`](Self::NAME_BYTES_MAX) bytes.
    pub name: String,
    /// The request to send.
    pub request: HttpOutput,
    /// Whether the module declares that the request has no effect on its receiver.
    pub is_safe: bool,
}

impl HttpCall {
    /// The maximum length of a call's name, in bytes.
    pub const NAME_BYTES_MAX: usize = 128;
    /// The maximum size of a call's URL and headers together, in bytes.
    pub const HEAD_BYTES_MAX: usize = 64 << 10;
    /// The maximum size of the table rows that a handler may look up before it makes a call, in
    /// bytes. The rows are stored with the call.
    pub const ROWS_BYTES_MAX: usize = 4 << 20;
    /// The maximum number of calls in one run of a handler.
    pub const PER_RUN_MAX: usize = 32;
    /// The maximum total size of the response bodies for one record's calls, in bytes.
    pub const RESPONSE_BYTES_MAX: usize = 16 << 20;
}

/// The result that a handler gets for an HTTP call.
pub type CallResult = Result<CallResponse, CallFailure>;

/// The final response to an HTTP call: one with a status that the broker does not retry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CallResponse {
    /// The HTTP status code of the response.
    pub status: u16,
    /// The response's headers, with their names in lowercase. Occurrences of the deployment's
    /// secrets are masked.
    pub headers: Vec<(String, Bytes)>,
    /// The response's body. Occurrences of the deployment's secrets are masked.
    pub body: Bytes,
}

impl CallResponse {
    /// Returns whether this HTTP status (4xx) shows that the receiver rejected the request, which
    /// therefore had no effect.
    pub fn is_rejection(status: u16) -> bool {
        (400..500).contains(&status)
    }
}

/// Why a call has no response that the handler can use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallFailure {
    /// A description of the failure, for users.
    pub reason: String,
    /// The HTTP status of the last attempt, if the receiver responded to it.
    pub status: Option<u16>,
    /// Whether the receiver may have acted on one of the attempts.
    pub may_have_arrived: bool,
}

named_enum! {
    /// What happens when a dead letter is processed again (*redriven*), and the module no longer
    /// repeats the calls that it had already sent for that record.
    ChangedCalls as "choice" {
        /// A call gets the recorded response of its name, even if its request has changed. A call without a response is sent
        /// again as it was recorded.
        Keep = "keep",
        /// The recorded calls are discarded, and all calls are sent with new idempotency keys. This may repeat their effects.
        Forget = "forget",
    }
}
