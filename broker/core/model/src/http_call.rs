//! Calls: the HTTP requests whose results return to a module's handler, through `http.fetch`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{HttpOutput, named_enum};

/// A call, as a module makes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpCall {
    /// Identifies the call within its record or timer. It has 1 to [`NAME_BYTES_MAX`](Self::NAME_BYTES_MAX) bytes.
    pub name: String,
    /// The request to send.
    pub request: HttpOutput,
    /// Whether the module declares that the request has no effect on its receiver.
    pub is_safe: bool,
}

impl HttpCall {
    /// The longest name of a call, in bytes.
    pub const NAME_BYTES_MAX: usize = 128;
    /// The most bytes that the URL and the headers of a call may have together.
    pub const HEAD_BYTES_MAX: usize = 64 << 10;
    /// The most bytes of table rows that a run may look up before a call. They are stored with it.
    pub const ROWS_BYTES_MAX: usize = 4 << 20;
    /// The most calls that one run of a handler may make.
    pub const PER_RUN_MAX: usize = 32;
    /// The most bytes that the bodies of a record's responses may have together.
    pub const RESPONSE_BYTES_MAX: usize = 16 << 20;
}

/// What a handler gets for a call.
pub type CallResult = Result<CallResponse, CallFailure>;

/// A final response: one with a status that the broker does not retry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CallResponse {
    /// The status code.
    pub status: u16,
    /// The names, in lowercase, and the values. The deployment's secrets are masked.
    pub headers: Vec<(String, Bytes)>,
    /// The body. The deployment's secrets are masked.
    pub body: Bytes,
}

impl CallResponse {
    /// Whether the broker tries a call again after this status, instead of passing the response to the handler.
    pub fn is_retried(status: u16) -> bool {
        matches!(status, 408 | 425 | 429) || !(200..500).contains(&status)
    }

    /// Whether this status shows that the receiver has rejected the request, which therefore had no effect.
    pub fn is_rejection(status: u16) -> bool {
        (400..500).contains(&status)
    }
}

/// Why a call has no response that the handler can use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallFailure {
    /// A description for people.
    pub reason: String,
    /// The status of the last try, if the receiver responded to it.
    pub status: Option<u16>,
    /// Whether the receiver may have acted on one of the tries.
    pub may_have_arrived: bool,
}

named_enum! {
    /// What a redrive does if the module no longer repeats the calls that its record has already sent.
    ChangedCalls as "choice" {
        /// A call gets the recorded response of its name, even if its request has changed. A call without a response is sent
        /// again as it was recorded.
        Keep = "keep",
        /// The recorded calls are discarded, and all calls are sent with new idempotency keys. This may repeat their effects.
        Forget = "forget",
    }
}
