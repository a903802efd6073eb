//! Converts text to the protocol's short strings.

use amq_protocol::types::ShortString;

/// The closest short string that can be sent: at most 255 bytes, without NUL.
pub(crate) fn short(text: &str) -> ShortString {
    ShortString::truncated(text.replace('\0', " "))
}
