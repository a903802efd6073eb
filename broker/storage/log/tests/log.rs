//! Integration tests of the log with fault injection, in one binary that shares the harness.

#![expect(clippy::unwrap_used, reason = "a test fails by a panic")]

mod accepted;
mod backup;
mod bit_flips;
mod cleaner;
mod cleaner_steps;
mod cleaning;
mod compaction;
mod conformance;
mod corruption;
mod envelopes;
mod failures;
mod harness;
mod holes;
mod index;
mod journal;
mod lookup;
mod missing;
mod model;
mod power;
mod purge;
mod recovery_steps;
mod scrubber;
mod space;
mod syncs;
mod torn;
