//! The limits of conditions and routes.

use std::sync::LazyLock;

/// Bindings in a row that a record may pass in one commit. Celery's delayed delivery chains 28 exchanges.
pub const ROUTE_DEPTH_MAX: u8 = 32;

/// Batches at once that one router handles, or that are read from disk for one filter.
pub const BATCHES_MAX: usize = 4;
/// Size of an expression, in bytes. The whole subscribe request is limited to 4 KiB.
pub const EXPRESSION_BYTES_MAX: usize = 3 << 10;
/// Elements of a value that is parsed as JSON, at any depth. Each takes up to 90 bytes, and all cores
/// together may use a quarter of the memory. From 3 GiB per core, that admits the largest record.
pub(crate) static JSON_ELEMENTS_MAX: LazyLock<usize> = LazyLock::new(|| {
    const MIN: usize = 1 << 20;
    if cfg!(test) {
        return MIN;
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let bytes_per_core = logmill_platform::current().memory_bytes() as usize / 4 / cores;
    (bytes_per_core / 90).max(MIN)
});
/// How deeply an expression may be nested.
pub(crate) const EXPRESSION_DEPTH_MAX: usize = 48;
