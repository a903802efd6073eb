//! Integration tests of the engine, in one binary so that they are linked once.

#![expect(clippy::unwrap_used, reason = "a test fails by a panic")]

mod cleaning;
mod dedupe;
mod fan_out;
mod harness;
mod plans;
mod producers;
mod queues;
mod route_only;
mod rules;
mod startup;
mod visible;
mod webhooks;
