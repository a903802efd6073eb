//! The `logmill` binary for benchmarks: it exits with the benchmark that started it.

use std::process::ExitCode;

fn main() -> ExitCode {
    logmill_tests::lifeline::hold();
    logmill_cli::run(std::env::args_os(), logmill_cli::Hooks::default())
}
