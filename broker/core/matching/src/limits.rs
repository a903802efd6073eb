//! The limits of conditions and routes.

use std::sync::LazyLock;

/// The maximum number of bindings in a row that a record may pass in one commit. Celery's delayed
/// delivery chains 28 exchanges.
pub const ROUTE_DEPTH_MAX: u8 = 32;

/// The maximum number of batches that one router or binding handles at once, or that are read from
/// disk for one filter at once.
pub const BATCHES_MAX: usize = 4;
/// The maximum size of an expression, in bytes. It must fit into a subscribe request, which is
/// limited to 4 KiB.
pub const EXPRESSION_BYTES_MAX: usize = 3 << 10;
/// The maximum number of array items and object members, at any depth, in a record value that is
/// parsed as JSON.
///
/// Each takes up to 90 bytes. The limit is chosen so that one parsed value per core takes at most a
/// quarter of the machine's memory in total, but it is at least 2^20. With at least 3 GiB per core,
/// it allows the largest record.
pub(crate) static JSON_ELEMENTS_MAX: LazyLock<usize> = LazyLock::new(|| {
    const MIN: usize = 1 << 20;
    if cfg!(test) {
        return MIN;
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let bytes_per_core = logmill_platform::current().memory_bytes() as usize / 4 / cores;
    (bytes_per_core / 90).max(MIN)
});
/// The maximum depth of an expression's syntax tree.
pub(crate) const EXPRESSION_DEPTH_MAX: usize = 48;
