//! Runs build tools in a clean environment, forwards their output as progress, and keeps the end of
//! it for error messages.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::{env, thread};

use crate::Options;

/// The maximum size of a tool's output that is kept for an error message, in bytes.
const OUTPUT_BYTES_MAX: usize = 64 * 1024;
/// The maximum length of a line of a tool's output, in bytes. A longer line is split.
const LINE_BYTES_MAX: u64 = 1024 * 1024;

/// The prefixes of the `CARGO…` environment variables that tools inherit, because they are the
/// user's settings. The other ones belong to a Cargo that may be running this code, or would change
/// the result.
const KEPT: [&str; 7] = [
    "CARGO_HOME",
    "CARGO_BUILD_JOBS",
    "CARGO_HTTP_",
    "CARGO_NET_",
    "CARGO_REGISTR",
    "CARGO_SOURCE_",
    "CARGO_TERM_",
];
/// The environment variables that tools do not inherit, because they may come from a Cargo that is
/// running this code, and would change the result.
const DROPPED: [&str; 12] = [
    "RUSTC",
    "RUSTC_WRAPPER",
    "RUSTC_WORKSPACE_WRAPPER",
    "RUSTC_BOOTSTRAP",
    "RUSTC_LINKER",
    "RUSTDOC",
    "RUSTFLAGS",
    "RUSTDOCFLAGS",
    "MAKEFLAGS",
    "OUT_DIR",
    "TARGET",
    "LD_LIBRARY_PATH",
];

/// Returns whether tools inherit the environment variable with this name.
fn is_kept(variable: &str) -> bool {
    if variable.starts_with("CARGO") {
        return KEPT.iter().any(|kept| variable.starts_with(kept));
    }
    !DROPPED.contains(&variable)
}

/// Returns a command for `program` without stdin, and without the environment variables of a Cargo
/// that may be running this code.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (variable, _) in env::vars_os() {
        if variable.to_str().is_some_and(|variable| !is_kept(variable)) {
            command.env_remove(variable);
        }
    }
    command.stdin(Stdio::null());
    command
}

/// The result of a command that has exited.
pub(crate) struct Finished {
    pub(crate) success: bool,
    /// The last lines of the command's stderr, without progress messages. [`run_merged`] includes
    /// stdout too.
    pub(crate) output: String,
}

/// Runs a command to completion. Stderr goes to the progress callback and stdout to `on_stdout`,
/// line by line.
pub(crate) fn run(
    command: &mut Command,
    options: &Options<'_>,
    mut on_stdout: impl FnMut(&str) + Send,
) -> io::Result<Finished> {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let mut output = String::new();
    thread::scope(|scope| {
        scope.spawn(|| read_lines(stdout, &mut on_stdout));
        read_lines(stderr, &mut |line| {
            options.output(line);
            push_line(&mut output, line);
        });
    });
    // Without the last line break.
    output.pop();
    Ok(Finished { success: child.wait()?.success(), output })
}

/// Runs a command to completion, and treats its stdout like its stderr. Use it for a tool that
/// explains its failures on both.
pub(crate) fn run_merged(mut command: Command, options: &Options<'_>) -> io::Result<Finished> {
    let (reader, writer) = io::pipe()?;
    let mut child = command.stdout(writer.try_clone()?).stderr(writer).spawn()?;
    // The command still holds the pipe's write end, which would keep the reader from seeing the end
    // of the output.
    drop(command);
    let mut output = String::new();
    read_lines(Some(reader), &mut |line| {
        options.output(line);
        push_line(&mut output, line);
    });
    output.pop();
    Ok(Finished { success: child.wait()?.success(), output })
}

/// Calls `take` for each line from `pipe`. A read error counts as the end, since the tool's exit
/// status reports failures.
fn read_lines(pipe: Option<impl Read>, take: &mut impl FnMut(&str)) {
    let Some(pipe) = pipe else { return };
    let mut pipe = BufReader::new(pipe);
    let mut line = Vec::new();
    while pipe.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|read| read > 0)
    {
        take(String::from_utf8_lossy(&line).trim_end());
        line.clear();
    }
}

/// Appends a line to `output` unless it is one of Cargo's progress messages. Removes the oldest
/// lines beyond [`OUTPUT_BYTES_MAX`].
fn push_line(output: &mut String, line: &str) {
    const PROGRESS: [&str; 8] = [
        "Compiling",
        "Checking",
        "Downloading",
        "Downloaded",
        "Updating",
        "Locking",
        "Adding",
        "Blocking",
    ];
    if PROGRESS.iter().any(|word| line.trim_start().starts_with(word)) {
        return;
    }
    output.push_str(line);
    output.push('\n');

    let excess = output.len().saturating_sub(OUTPUT_BYTES_MAX);
    if excess > 0 {
        let kept = output.bytes().skip(excess - 1).position(|byte| byte == b'\n');
        output.drain(..kept.map_or(output.len(), |at| excess + at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outer_cargo_variables_are_not_inherited() {
        for kept in ["PATH", "HOME", "CARGO_HOME", "CARGO_NET_OFFLINE", "RUSTUP_TOOLCHAIN"] {
            assert!(is_kept(kept), "{kept}");
        }
        for dropped in [
            "CARGO",
            "CARGO_MANIFEST_DIR",
            "CARGO_TARGET_DIR",
            "CARGO_ENCODED_RUSTFLAGS",
            "CARGO_PROFILE_RELEASE_LTO",
            "CARGO_PKG_NAME",
            "RUSTFLAGS",
            "RUSTC_WRAPPER",
        ] {
            assert!(!is_kept(dropped), "{dropped}");
        }
    }

    #[test]
    fn both_outputs_are_read_and_the_stderr_tail_is_bounded() {
        let script =
            "echo out; i=0; while [ $i -lt 20000 ]; do echo line $i >&2; i=$((i+1)); done; exit 3";
        let mut stdout = Vec::new();
        let ran = run(command("sh").args(["-c", script]), &Options::default(), |line| {
            stdout.push(line.to_owned());
        })
        .unwrap();
        assert!(!ran.success);
        assert_eq!(stdout, ["out"]);
        assert!(ran.output.ends_with("line 19999"));
        assert!(ran.output.len() < 2 * OUTPUT_BYTES_MAX);
    }
}
