//! The current time, as the broker provides it to a handler.

/// Returns the current time in milliseconds since the Unix epoch.
///
/// The time stands still while the handler runs, so that a repeated attempt makes the same
/// decisions. It moves only when [`fetch`](crate::http::Request::fetch) returns a result.
///
/// ```
/// use logmill_module::{clock, testing::TestHost};
///
/// let _host = TestHost::new().at_ms(1_700_000_000_000);
/// assert_eq!(clock::now_ms(), 1_700_000_000_000);
/// ```
#[must_use]
pub fn now_ms() -> u64 {
    crate::host::now_ms()
}
