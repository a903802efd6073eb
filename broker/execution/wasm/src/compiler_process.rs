//! Compiles modules in a separate process with limits on memory and time.
//!
//! A few kilobytes of WebAssembly (say, a thousand nested loops over a thousand variables) can take
//! hours or all memory to compile, and wasmtime cannot be interrupted. The broker therefore
//! re-executes itself, writes the component to stdin and reads a status byte, then code or an
//! error, from stdout.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};

use logmill_model::limits::MODULE_BYTES_MAX;
use logmill_platform::ProcessLimits;
use rustix::process::Signal;

use crate::engine::{Compiling, NICENESS, engine, precompile};
use crate::{Error, Origin};

/// The first argument of the broker's program when it is started as a compiler.
const ARGUMENT: &str = "__compile-module";
/// The second argument of a compiler process, if the module is [`Origin::Stored`].
const STORED: &str = "stored";
/// The maximum address space of a compiler process, in bytes. Compiling CPython takes a fifth of
/// it.
const MEMORY_BYTES_MAX: u64 = 2 << 30;
/// The maximum CPU time of a compiler process over all cores, in seconds. Compiling CPython takes
/// 15, and up to four times as long in an unoptimized build.
const CPU_SECONDS_MAX: u64 = if cfg!(debug_assertions) { 480 } else { 120 };
/// The number of threads with which a compiler process compiles.
const THREADS_MAX: u32 = 4;
/// The maximum size in bytes of the compiled code that is read from a compiler process.
const CODE_BYTES_MAX: u64 = 1 << 30;
/// The status byte for success. The compiled code follows it.
const COMPILED: u8 = 0;
/// The status byte for an invalid component. The reason follows it.
const REJECTED: u8 = 1;
/// The status byte for a failure of the compiler itself. The error message follows it.
const BROKEN: u8 = 2;
/// The status byte for a proposal that the component may not use. Its name follows.
const PROPOSAL: u8 = 3;

/// If this process was started as a compiler, compiles stdin and returns the exit code. Programs
/// that use [`crate::Settings::compile_in_subprocess`] must call this first in `main`.
#[must_use]
pub fn run_if_compiler_process(mut args: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    if args.nth(1)?.to_str() != Some(ARGUMENT) {
        return None;
    }
    let origin =
        if args.next().is_some_and(|arg| arg == STORED) { Origin::Stored } else { Origin::New };
    let (status, response) = match limit_this_process().and_then(|()| read_standard_input()) {
        Ok(bytes) => compile(origin, &bytes),
        Err(error) => (BROKEN, error.to_string().into_bytes()),
    };
    match write_response(status, &response) {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(_) => Some(ExitCode::FAILURE),
    }
}

fn write_response(status: u8, response: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(&[status])?;
    out.write_all(response)?;
    out.flush()
}

fn limit_this_process() -> io::Result<()> {
    logmill_platform::current().limit_this_process(ProcessLimits {
        memory_bytes: MEMORY_BYTES_MAX,
        cpu_seconds: CPU_SECONDS_MAX,
        niceness: NICENESS,
    })
}

fn read_standard_input() -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    io::stdin().take(MODULE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Compiles a component in this process. Returns the status byte of the response, and the code or
/// error text that follows it.
fn compile(origin: Origin, bytes: &[u8]) -> (u8, Vec<u8>) {
    let engine = match engine(Compiling::OnAllThreads) {
        Ok(engine) => engine,
        Err(error) => return (BROKEN, format!("{error:#}").into_bytes()),
    };
    match precompile(&engine, origin, bytes) {
        Ok(code) => (COMPILED, code),
        Err(Error::Invalid(text)) => (REJECTED, text.into_bytes()),
        Err(Error::Proposal(name)) => (PROPOSAL, name.into_bytes()),
        Err(error) => (BROKEN, error.to_string().into_bytes()),
    }
}

/// Compiles a component in a separate process.
pub(crate) fn compile_in_subprocess(origin: Origin, bytes: &[u8]) -> Result<Vec<u8>, Error> {
    let broken =
        |error: io::Error| Error::Runtime(format!("failed to run the compiler process: {error}"));
    let mut child = start(origin).map_err(broken)?;
    let response = communicate(&mut child, bytes);
    let status = child.wait().map_err(broken)?;
    if !status.success() {
        return Err(exit_error(status));
    }
    let mut response = response.map_err(broken)?;
    match response.first() {
        Some(&COMPILED) => {
            response.remove(0);
            Ok(response)
        }
        Some(&REJECTED) => Err(Error::Invalid(text(&response[1..]))),
        Some(&PROPOSAL) => Err(Error::Proposal(text(&response[1..]))),
        Some(_) => Err(Error::Runtime(format!("the compiler failed: {}", text(&response[1..])))),
        None => Err(Error::Runtime("the compiler process returned nothing".to_owned())),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Re-executes this program as a compiler.
fn start(origin: Origin) -> io::Result<Child> {
    let program = logmill_platform::current().executable()?;
    // The compiler needs no environment variables.
    Command::new(program)
        .arg(ARGUMENT)
        .args((origin == Origin::Stored).then_some(STORED))
        .env_clear()
        .env("RAYON_NUM_THREADS", THREADS_MAX.to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
}

/// Writes the component to the compiler process, and reads its whole response. This cannot
/// deadlock, because the child reads all input before it writes.
fn communicate(child: &mut Child, bytes: &[u8]) -> io::Result<Vec<u8>> {
    if let Some(mut input) = child.stdin.take() {
        input.write_all(bytes)?;
    }
    let mut response = Vec::new();
    if let Some(output) = child.stdout.take() {
        output.take(CODE_BYTES_MAX).read_to_end(&mut response)?;
    }
    Ok(response)
}

/// Converts the exit status of a failed compiler process into an error. The signals that its
/// resource limits cause mean that the component is too complex.
fn exit_error(status: ExitStatus) -> Error {
    let is_signal = |signal: Signal| status.signal() == Some(signal.as_raw());
    if is_signal(Signal::XCPU) || is_signal(Signal::KILL) {
        Error::TooComplex { what: format!("it takes more than {CPU_SECONDS_MAX} seconds") }
    } else if is_signal(Signal::ABORT) {
        let gib = MEMORY_BYTES_MAX >> 30;
        Error::TooComplex {
            what: format!("it takes more than {gib} GiB of memory or nests too deep"),
        }
    } else {
        Error::Runtime(format!("the compiler process exited with {status}"))
    }
}
