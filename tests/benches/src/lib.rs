//! Shared code of the benchmarks. `tests/benches/README.md` has their results.
#![forbid(unsafe_code)]
#![expect(clippy::panic, clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;
