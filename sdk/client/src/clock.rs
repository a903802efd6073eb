//! The only place that reads the system clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use logmill_model::Timestamp;

/// The current time, for records without a create time.
#[expect(clippy::disallowed_methods, reason = "records get their create time here")]
pub(crate) fn now() -> Timestamp {
    Timestamp(as_ms(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()))
}

/// A duration in milliseconds, as on the wire. Saturates.
pub(crate) fn as_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
