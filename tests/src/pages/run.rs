//! Executes the steps of a page in an isolated environment.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, io, process};

use super::output::{ELLIPSIS, matches};
use super::page::{Command, Page, Step};
use super::ports::{Forwarder, LISTENERS, Ports};
use super::script::{is_read_only, simple_commands};
use super::terminal::Terminal;
use super::{Failure, diff};
use crate::COMMAND_DEADLINE;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs commands that are terminated by NUL, and keeps `$?` from one to the next. After the output
/// of each, it prints its exit status and the working directory, between three [`SEPARATOR`]s.
const SHELL: &str = r#"
while IFS= read -r -d '' page_command; do
    (exit "${page_status:-0}")
    eval "$page_command" </dev/null
    page_status=$?
    export -p >"$1"
    printf '\036%d\036%s\036' "$page_status" "$PWD"
done"#;
const SEPARATOR: char = '\x1e';
/// Runs a command with the variables that [`SHELL`] has exported.
const BACKGROUND: &str = r#"source "$1"; eval "$2""#;
/// The file of those variables.
const EXPORTS: &str = "exports";
/// Only the tests' build prints this warning.
const UNOPTIMIZED: &str = "this build is unoptimized";

/// What a page runs with. All paths are absolute and canonical.
#[derive(Debug)]
pub struct Environment {
    /// The program that the page calls `logmill`.
    pub program: PathBuf,
    /// The directory for everything that the page writes. It is empty, apart from any files that the
    /// page expects in its home directory, `user`.
    pub root: PathBuf,
    /// The `PATH` of other programs.
    pub search_path: OsString,
    /// How long to wait for output that is expected eventually.
    pub patience: Duration,
}

/// Receives each command with its output, and how it differs from the page. An error ends the run.
pub type Report<'a> = dyn FnMut(&str, Option<Failure>) -> Result<(), Failure> + 'a;

/// Runs a page from top to bottom, and stops every process that it started.
///
/// # Errors
/// The error of `report`, or a step that could not be executed.
pub fn run(page: &Page, environment: &Environment, report: &mut Report<'_>) -> Result<(), Failure> {
    let start = Session::start(page, environment, report);
    let mut session = start.map_err(|error| Failure::new(1, format!("cannot start: {error}")))?;
    for (line, step) in &page.steps {
        session.step(*line, step)?;
    }
    Ok(())
}

/// A long-running command in its own terminal.
struct Background {
    command: String,
    terminal: Terminal,
    /// The number of output lines that the page has shown or skipped.
    lines_seen: usize,
    _forwarders: Vec<Forwarder>,
}

struct Session<'a> {
    environment: &'a Environment,
    report: &'a mut Report<'a>,
    shell: Terminal,
    /// The shell's working directory.
    dir: PathBuf,
    background: Vec<Background>,
    /// Dropped last, so that the ports stay reserved while they are in use.
    ports: Ports,
}

impl<'a> Session<'a> {
    fn start(
        page: &Page,
        environment: &'a Environment,
        report: &'a mut Report<'a>,
    ) -> io::Result<Self> {
        let root = &environment.root;
        if let Some(dir) = root.ancestors().find(|dir| dir.join(".logmill").exists()) {
            let message = format!("commands would find the broker of {}", dir.display());
            return Err(io::Error::other(message));
        }
        for name in ["bin", "cache/logmill", "run", "tmp", "user"] {
            DirBuilder::new().recursive(true).mode(0o700).create(root.join(name))?;
        }
        symlink(&environment.program, root.join("bin/logmill"))?;
        crate::caches::link_from(&root.join("cache"));
        fs::write(root.join(EXPORTS), "")?;
        let ports = Ports::reserve(&page.inputs())?;
        let dir = root.join("user");
        let shell = Terminal::start(bash(environment, SHELL, &dir))?;
        Ok(Self { environment, report, shell, dir, background: Vec::new(), ports })
    }

    fn step(&mut self, line: usize, step: &Step) -> Result<(), Failure> {
        match step {
            Step::Run { commands, eventually, exit } => {
                let mut has_exited = *exit == 0;
                for command in commands {
                    has_exited |= self.check(command, *eventually, *exit)? == *exit;
                }
                let message = format!("no command of the block exited with {exit}");
                (self.report)("", (!has_exited).then(|| Failure::new(line, message)))
            }
            Step::Start { command, ready } => {
                let started = self.start_background(command, ready);
                self.background.push(started.map_err(|error| failure(command, &error))?);
                let expected = format!("{}{ELLIPSIS}", command.expected);
                self.check_output(command.line, self.background.len() - 1, &expected)
            }
            Step::Output { command, expected } => {
                let index = self.find_background(line, command)?;
                self.check_output(line, index, &format!("{ELLIPSIS}\n{expected}{ELLIPSIS}"))
            }
            Step::Stop { command } => {
                let index = self.find_background(line, command)?;
                let mut stopped = self.background.remove(index);
                stopped.terminal.terminate().map_err(|error| Failure::new(line, error))?;
                stopped.terminal.wait(COMMAND_DEADLINE, |_| false);
                match stopped.terminal.has_exited() {
                    true => Ok(()),
                    false => Err(Failure::new(line, format!("`{command}` did not exit"))),
                }
            }
            Step::Write { path, content } => {
                let content = self.ports.substitute(content);
                self.edit(line, path, |_| Ok(content))
            }
            Step::Replace { path, diff } => {
                let diff = self.ports.substitute(diff);
                self.edit(line, path, |file| diff::apply(&fs::read_to_string(file)?, &diff))
            }
        }
    }

    /// Runs a command that must exit with 0 or `exit`, and returns its exit status.
    fn check(&mut self, command: &Command, eventually: bool, exit: u8) -> Result<u8, Failure> {
        let repeats = eventually && is_read_only(&command.text);
        let deadline = Instant::now() + self.environment.patience;
        loop {
            let executed = self.execute(&command.text);
            let (status, actual) = executed.map_err(|error| failure(command, &error))?;
            let problem = if status != 0 && status != exit {
                Some(format!("the command exited with {status}"))
            } else {
                (!matches(&command.expected, &actual)).then(|| "the output differs".to_owned())
            };
            if problem.is_some() && repeats && Instant::now() < deadline {
                std::thread::park_timeout(POLL_INTERVAL);
                continue;
            }
            let Command { line, text, expected } = command;
            let note = if eventually && !repeats { " (not read-only, so run once)" } else { "" };
            let difference = problem
                .map(|problem| difference(*line, &(problem + note), text, expected, &actual));
            (self.report)(&format!("$ {text}{actual}"), difference)?;
            return Ok(status);
        }
    }

    fn execute(&mut self, command: &str) -> io::Result<(u8, String)> {
        self.shell.clear();
        self.shell.send(&format!("{}\0", self.ports.substitute(command)))?;
        let printed =
            self.shell.wait(COMMAND_DEADLINE, |printed| printed.matches(SEPARATOR).count() >= 3);
        let [_, dir, status, output] = printed.rsplitn(4, SEPARATOR).collect::<Vec<_>>()[..] else {
            return Err(self.unfinished(&self.shell, "the command finished", &printed));
        };
        self.dir = dir.into();
        Ok((status.parse().map_err(io::Error::other)?, self.as_shown(output)))
    }

    fn start_background(&mut self, command: &Command, ready: &str) -> io::Result<Background> {
        let words = simple_commands(&command.text).concat();
        let has = |word: &str| words.iter().any(|found| found == word);
        let mut bash = bash(self.environment, BACKGROUND, &self.dir);
        bash.arg(self.ports.substitute(&command.text));
        // Commands don't discover a broker on port 0, so `serve` gets the substitutes as defaults.
        if has("serve") && !has("--config") && !has("--free-ports") {
            for (_, variable, port) in LISTENERS {
                bash.env(variable, self.ports.substitute(&format!("127.0.0.1:{port}")));
            }
        }
        let terminal = Terminal::start(bash)?;
        let mut forwarders = Vec::new();
        if words.windows(2).any(|pair| pair == ["logmill", "dev"]) {
            let printed = terminal.wait(COMMAND_DEADLINE, |text| ready_line(text).is_some());
            let unfinished = || self.unfinished(&terminal, "the broker was ready", &printed);
            let line = ready_line(&printed).ok_or_else(unfinished)?;
            forwarders = self.ports.forward(line)?;
        }
        let is_ready = |printed: &str| self.as_shown(printed).contains(ready);
        let printed = terminal.wait(COMMAND_DEADLINE, is_ready);
        if !is_ready(&printed) {
            return Err(self.unfinished(&terminal, &format!("{ready:?} was printed"), &printed));
        }
        let command = command.text.clone();
        Ok(Background { command, terminal, lines_seen: 0, _forwarders: forwarders })
    }

    /// The most recent background command that contains `text`.
    fn find_background(&self, line: usize, text: &str) -> Result<usize, Failure> {
        let found = self.background.iter().rposition(|running| running.command.contains(text));
        found.ok_or_else(|| Failure::new(line, format!("no background command contains {text:?}")))
    }

    /// Waits until the output of a background command continues with `expected`.
    fn check_output(&mut self, line: usize, index: usize, expected: &str) -> Result<(), Failure> {
        let Background { command, terminal, lines_seen, .. } = &self.background[index];
        let unseen = |printed: &str| -> Vec<String> {
            let shown = self.as_shown(printed);
            shown.split_inclusive('\n').skip(*lines_seen).map(str::to_owned).collect()
        };
        let deadline = self.environment.patience;
        let printed = terminal.wait(deadline, |text| matches(expected, &unseen(text).concat()));
        let lines = unseen(&printed);
        let counts: Vec<usize> = (0..=lines.len()).collect();
        let needed = counts.partition_point(|&count| !matches(expected, &lines[..count].concat()));
        let actual = lines.concat();
        let difference = (needed > lines.len())
            .then(|| difference(line, "the output differs", command, expected, &actual));
        let transcript = format!("$ {command}{actual}");
        self.background[index].lines_seen += needed.min(lines.len());
        (self.report)(&transcript, difference)
    }

    /// Writes a file, relative to the shell's working directory.
    fn edit(
        &self,
        line: usize,
        path: &str,
        content: impl FnOnce(&Path) -> io::Result<String>,
    ) -> Result<(), Failure> {
        let file = self.dir.join(path);
        let write = || {
            if !file.starts_with(&self.environment.root) || path.contains("..") {
                return Err(io::Error::other("the path must be below the working directory"));
            }
            let content = content(&file)?;
            fs::create_dir_all(file.parent().unwrap_or(&self.dir))?;
            fs::write(&file, content)
        };
        write().map_err(|error| Failure::new(line, format!("{path}: {error}")))
    }

    /// Converts output to what a reader would see: the page's ports and the usual directories.
    fn as_shown(&self, printed: &str) -> String {
        let root = &self.environment.root;
        let lines = printed.lines().filter(|line| !line.contains(UNOPTIMIZED));
        let mut text: String = lines.flat_map(|line| [line, "\n"]).collect();
        for (dir, shown) in [
            (&crate::caches::projects(), "~/.cache/logmill/guests"),
            (&root.join("cache"), "~/.cache"),
            (&root.join("run"), "/run/user/1000"),
            (&root.join("tmp"), "/tmp"),
            (&root.join("user"), "~"),
        ] {
            text = text.replace(&*dir.to_string_lossy(), shown);
        }
        self.ports.restore(&text)
    }

    fn unfinished(&self, terminal: &Terminal, event: &str, printed: &str) -> io::Error {
        let cause = if terminal.has_exited() { "the shell exited" } else { "the deadline passed" };
        io::Error::other(format!("{cause} before {event}\n{}", self.as_shown(printed)))
    }
}

/// A shell that finds no other broker, and has its own home directory.
fn bash(environment: &Environment, script: &str, dir: &Path) -> process::Command {
    let root = &environment.root;
    let mut bash = process::Command::new("bash");
    bash.args(["--norc", "-c", script, "bash"]).arg(root.join(EXPORTS)).current_dir(dir);
    for (name, _) in env::vars_os() {
        let prefixes = ["LOGMILL_", "AWS_", "BASH_ENV", "RUST_BACKTRACE"];
        let text = name.to_string_lossy().to_uppercase();
        if prefixes.iter().any(|prefix| text.starts_with(prefix)) {
            bash.env_remove(name);
        }
    }
    for (variable, default) in [("CARGO_HOME", ".cargo"), ("RUSTUP_HOME", ".rustup")] {
        if let (None, Some(home)) = (env::var_os(variable), env::home_dir()) {
            bash.env(variable, home.join(default));
        }
    }
    let mut path = root.join("bin").into_os_string();
    path.push(":");
    path.push(&environment.search_path);
    bash.env("PATH", path)
        .env("HOME", root.join("user"))
        .env("TMPDIR", root.join("tmp"))
        .env("XDG_CACHE_HOME", root.join("cache"))
        .env("XDG_RUNTIME_DIR", root.join("run"))
        .env("LOGMILL_FREE_PORTS", "true")
        .env("LOGMILL_NO_PROGRESS", "1")
        .env("CARGO_TERM_COLOR", "never")
        .env("PYTHONUNBUFFERED", "1");
    bash
}

fn ready_line(printed: &str) -> Option<&str> {
    printed.split_inclusive('\n').find(|line| line.starts_with("ready ") && line.ends_with('\n'))
}

fn failure(command: &Command, error: &io::Error) -> Failure {
    Failure::new(command.line, format!("$ {}{error}", command.text))
}

fn difference(line: usize, problem: &str, command: &str, expected: &str, actual: &str) -> Failure {
    let expected = expected.trim_end();
    let message = format!("{problem}\n$ {command}--- expected\n{expected}\n--- actual\n{actual}");
    Failure::new(line, message)
}
