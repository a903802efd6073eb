//! Builds modules of each language.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]

mod example;
mod packages;
mod rust;

use std::io::{self, Write as _};

/// Allows the installation of system packages. Unlike `eprintln!`, its note is visible during a test.
fn announce_installation(command: &str) -> bool {
    writeln!(io::stderr(), "installing system packages: `{command}`").is_ok()
}
