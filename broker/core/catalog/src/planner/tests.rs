//! Tests the planner's rules without a broker.
//!
//! A test builds a catalog with a [`Fixture`](fixture::Fixture), and lists requests with their
//! expected errors or impacts. Each row is planned against that same catalog, so rows are
//! independent. A new rule needs a row here; end-to-end tests only show that a command reaches
//! the planner.

mod choices;
mod deletions;
mod erasures;
mod fixture;
mod idempotency_keys;
mod impacts;
mod ownership;
mod placement;
mod references;
mod requests;
mod retention;
mod rights;
mod settings;
mod webhooks;
