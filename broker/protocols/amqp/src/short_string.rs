//! Converts text to the protocol's short strings.

use amq_protocol::types::ShortString;

/// Converts `text` to a short string that can be sent: replaces each NUL with a space, and
/// truncates the result to 255 bytes.
pub(crate) fn short(text: &str) -> ShortString {
    ShortString::truncated(text.replace('\0', " "))
}
