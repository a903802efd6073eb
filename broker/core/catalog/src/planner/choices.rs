//! The choices without a safe default whose need depends on stored records, or on the other
//! commands of a request. The others are checked with a deployment's [settings](crate::settings).

mod idempotency_keys;
mod retention;
mod start;
