//! The only place that reads the system clock.

use std::time::{SystemTime, UNIX_EPOCH};

use logmill_model::{Timestamp, as_ms};

/// Returns the current time, for records without a create time.
#[expect(clippy::disallowed_methods, reason = "records get their create time here")]
pub(crate) fn now() -> Timestamp {
    Timestamp(as_ms(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()))
}
