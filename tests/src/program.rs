//! Runs the command line.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

/// The deadline of a command. It may build a module and its dependencies, after the builds of other tests.
pub const COMMAND_DEADLINE: Duration = Duration::from_secs(600);

/// Under this file name, the tests' program uses the portable fallbacks of the platform crate. Unlike
/// an environment variable, the name also reaches the compiler process.
pub const PORTABLE_PROGRAM_NAME: &str = "logmill-portable-broker";

/// The tests' program: the command line, including the broker.
#[derive(Debug, Clone, Copy)]
pub struct Program(&'static str);

impl Program {
    /// The program at this path, such as `env!("CARGO_BIN_EXE_logmill-test-broker")`.
    #[must_use]
    pub const fn new(path: &'static str) -> Self {
        Self(path)
    }

    /// Its path.
    #[must_use]
    pub fn path(self) -> &'static str {
        self.0
    }

    /// A command of this program that can't find any other broker, and listens only on free ports.
    #[must_use]
    pub fn command(self) -> Command {
        self.wrapped(&[])
    }

    /// The same, run by another program.
    #[must_use]
    pub fn wrapped(self, wrapper: &[String]) -> Command {
        let mut command = match wrapper.split_first() {
            Some((first, rest)) => {
                let mut command = Command::new(first);
                command.args(rest).arg(self.0);
                command
            }
            None => Command::new(self.0),
        };
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("LOGMILL_") {
                command.env_remove(name);
            }
        }
        command.env("LOGMILL_FREE_PORTS", "true").env("PATH", crate::tools::search_path());
        // Otherwise the output would depend on the speed of the machine.
        command.env("LOGMILL_NO_PROGRESS", "1");
        command.env("XDG_CACHE_HOME", crate::caches::home());
        // The tests must not find the user's own broker, so this can't be a directory.
        command.env("XDG_RUNTIME_DIR", "/dev/null").env_remove("RUST_BACKTRACE").kill_on_drop(true);
        command
    }

    /// The command for a line such as `logmill topic ls`, in a directory. The line is split at whitespace.
    #[must_use]
    pub fn command_line(self, dir: &Path, line: &str) -> Command {
        let mut words = line.split_whitespace();
        assert_eq!(words.next(), Some("logmill"));
        let mut command = self.command();
        command.args(words).current_dir(dir);
        command
    }

    /// Runs a command without a broker.
    pub async fn run(self, args: &[impl AsRef<OsStr>]) -> CommandResult {
        CommandResult::run(self.command().args(args), b"").await
    }

    /// Runs a command in a directory.
    pub async fn run_in(self, dir: &Path, args: &[impl AsRef<OsStr>]) -> CommandResult {
        CommandResult::run(self.command().current_dir(dir).args(args), b"").await
    }
}

/// The result of a command.
#[derive(Debug, Clone)]
pub struct CommandResult {
    /// The command.
    pub command: String,
    /// The exit code, or `None` if killed by a signal.
    pub code: Option<i32>,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
    /// How long it took.
    pub took: Duration,
}

impl CommandResult {
    /// Runs a command with this input to completion.
    pub fn run<'a>(command: &'a mut Command, stdin: &'a [u8]) -> BoxFuture<'a, Self> {
        Box::pin(async move {
            let typed = format!("{:?}", command.as_std());
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            let started = Instant::now();
            let mut child = command.spawn().unwrap_or_else(|error| panic!("{typed}: {error}"));
            let mut input = child.stdin.take().expect("stdin is a pipe");
            let feed = async move {
                // This fails if the command doesn't read its input.
                let _ = input.write_all(stdin).await;
            };
            let both = async { tokio::join!(feed, child.wait_with_output()).1 };
            let output = match tokio::time::timeout(COMMAND_DEADLINE, both).await {
                Ok(output) => output.unwrap(),
                Err(_) => panic!("{typed}: not within {COMMAND_DEADLINE:?}"),
            };
            Self {
                command: typed,
                code: output.status.code(),
                stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
                stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
                took: started.elapsed(),
            }
        })
    }

    /// Checks that the command succeeded.
    #[track_caller]
    pub fn ok(self) -> Self {
        assert_eq!(self.code, Some(0), "{self}");
        self
    }

    /// Checks that the command failed with this exit code and one line on stderr that contains
    /// `expected`.
    #[track_caller]
    pub fn rejected(self, code: i32, expected: &str) -> Self {
        assert_eq!(self.code, Some(code), "{self}");
        assert!(self.stderr.contains(expected), "stderr does not contain {expected:?}: {self}");
        // A confirmed command first reports its impacts.
        let error =
            self.stderr.trim_end().lines().skip_while(|line| line.starts_with("this will "));
        assert_eq!(error.count(), 1, "stderr is not one line: {self}");
        self
    }

    /// Parses each line of its output as JSON.
    #[track_caller]
    #[must_use]
    pub fn json<T: DeserializeOwned>(&self) -> Vec<T> {
        let parse =
            |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {self}"));
        self.stdout.lines().map(parse).collect()
    }

    /// Parses its only line of output as JSON.
    #[track_caller]
    #[must_use]
    pub fn json_line<T: DeserializeOwned>(&self) -> T {
        let mut values = self.json();
        assert_eq!(values.len(), 1, "{self}");
        values.remove(0)
    }
}

impl std::fmt::Display for CommandResult {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { command, code, stdout, stderr, .. } = self;
        write!(f, "{command}\nexited with {code:?}\nstdout: {stdout}\nstderr: {stderr}")
    }
}
