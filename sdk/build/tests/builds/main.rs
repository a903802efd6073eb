//! Builds modules of each language.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]

mod example;
mod packages;
mod rust;
