//! The command line of Logmill: the binary `logmill` as a library with a thin `main`, so that tests
//! can build their own broker from the same code.
//!
//! Read `cli` first: it lists all commands. Each command is a file in `commands`, which parses its
//! arguments and runs it. Only `Output` writes to stdout. An error is one line on stderr, written
//! here.
#![forbid(unsafe_code)]

mod broker;
mod cli;
mod cluster;
mod code_cache;
mod codec;
mod commands;
mod confirm;
mod connection_file;
mod embedded;
mod error;
mod help;
mod hooks;
mod input;
mod json_diff;
mod lane_flags;
mod logging;
mod mapping;
mod output;
mod pointer_misses;
mod project;
mod quantity;
mod record_json;
mod record_text;
mod repository;
mod secret_source;
mod session;
mod terminal;
#[cfg(test)]
mod test_args;
mod unknown_topic;

/// Runs the examples in the manual of the module SDK. The SDK's own crate cannot, because projects
/// get a copy of it without that page.
#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/module-sdk.md")]
mod manual {}

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

use anyhow::{Context as _, Result};

pub use cli::command;
pub use hooks::Hooks;

use error::{Failure, usage};
use output::Output;
use session::Session;

/// The memory allocator. Buffers are often freed on a different thread than they were allocated on,
/// which the system allocator handles slowly.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs the command line `args` (program name first). Exit codes: 0 success, 1 failure, 2 usage
/// error, 3 negative result, 4 incomplete repair.
#[must_use]
pub fn run(args: impl IntoIterator<Item = OsString>, hooks: Hooks) -> ExitCode {
    let args: Vec<_> = args.into_iter().collect();
    // A broker re-executes its own binary to compile modules.
    if let Some(compiled) = logmill_wasm::run_if_compiler_process(args.iter().cloned()) {
        return compiled;
    }
    let Err(error) = run_command(&args, hooks) else { return ExitCode::SUCCESS };
    if let Some(message) = error::message(&error) {
        // There is nowhere to report a closed stderr.
        let _ = writeln!(std::io::stderr(), "error: {message}");
    }
    error::exit_code(&error).into()
}

/// Parses `args`, and runs the command on a new async runtime. Unlike [`run`], this is not generic,
/// so that the commands are compiled once instead of once per binary.
fn run_command(args: &[OsString], hooks: Hooks) -> Result<()> {
    let cli = cli::Cli::read(args)?;
    // New threads inherit the scheduling preference, so it is set before the runtime starts. If it
    // is denied, they merely wait longer for a busy core.
    let _ = logmill_platform::current().prefer_low_latency();
    let runtime = async_runtime().context("failed to start the async runtime")?;
    let result = runtime.block_on(cli.run(hooks));
    // A thread may still be reading stdin; don't wait for it.
    runtime.shutdown_background();
    result
}

/// Starts a Tokio runtime with one worker thread fewer than there are cores, but at least one,
/// unless `TOKIO_WORKER_THREADS` sets the number.
///
/// The log's writer and the modules have threads of their own. A worker thread that shared their
/// core would mostly wake up to find nothing to do: on two cores, that costs a fifth of the CPU
/// time under live traffic.
fn async_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        builder.worker_threads((cores - 1).max(1));
    }
    builder.enable_all().build()
}
