//! Runs the `console` blocks of a documentation page, and compares their output with the page.
//!
//! `tests/README.md` describes the format. This module uses only the standard library, so it can
//! also be compiled on its own.

mod diff;
mod output;
mod page;
mod ports;
mod run;
mod script;
mod terminal;

use std::fmt;

pub use output::matches;
pub use page::{Command, Page, commands, has_console_block};
pub use run::{Environment, Report, run};
pub use script::simple_commands;

/// Why a page is invalid, or differs from what its commands do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The line of the page, from 1.
    pub line: usize,
    /// The problem. For a command, it includes the command, and the expected and actual output.
    pub message: String,
}

impl Failure {
    fn new(line: usize, message: impl fmt::Display) -> Self {
        Self { line, message: message.to_string() }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.line, self.message)
    }
}

impl std::error::Error for Failure {}
