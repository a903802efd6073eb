//! The limits of conditions and routes.

use std::time::Duration;

/// Bindings in a row that a record may pass in one commit. Celery's delayed delivery chains 28 exchanges.
pub const ROUTE_DEPTH_MAX: u8 = 32;

/// Batches at once that one router handles, or that are read from disk for one filter.
pub const BATCHES_MAX: usize = 4;
/// Size of an expression, in bytes. The whole subscribe request is limited to 4 KiB.
pub const EXPRESSION_BYTES_MAX: usize = 3 << 10;
/// Elements of a value that is parsed as JSON, at any depth. Each takes up to 90 bytes of memory.
pub(crate) const JSON_ELEMENTS_MAX: usize = 1 << 20;
/// How deeply an expression may be nested.
pub(crate) const EXPRESSION_DEPTH_MAX: usize = 48;
/// CPU time that an expression may take for one record.
pub(crate) const EXPRESSION_TIME_MAX: Duration = Duration::from_millis(5);
