//! Generates the references of the book, the Rust SDK's bindings and the demo's components, and checks the
//! committed files. `cargo bless` rewrites them.
#![expect(clippy::panic, reason = "tests fail by panicking")]

mod bindings;
mod cli;
mod configuration;
mod demo;
mod errors;
mod limits;
mod markdown;
mod metrics;
mod project_file;
mod schema;
mod wit;
