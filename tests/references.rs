//! Generates the references of the book from the code, and checks the committed pages against them.
//!
//! `cargo bless` rewrites the pages.
#![expect(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod references {
    mod cli;
    mod configuration;
    mod errors;
    mod markdown;
    mod metrics;
    mod project_file;
    mod schema;
}
