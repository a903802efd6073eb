//! Runs a command that continues until it is interrupted, such as `logmill dev`.

use std::path::Path;
use std::process::{ExitStatus, Stdio};

use rustix::process::{Pid, Signal};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::{COMMAND_DEADLINE, Program, within};

/// An interactive command.
pub struct Terminal {
    child: Child,
    stdin: ChildStdin,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl Terminal {
    /// Starts a line such as `logmill dev` in a directory.
    pub fn start(program: Program, dir: &Path, line: &str) -> Self {
        Self::spawn(&mut program.command_line(dir, line))
    }

    /// Starts a command, with pipes for its standard input and output.
    pub fn spawn(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stdin(Stdio::piped()).spawn().unwrap();
        let stdin = child.stdin.take().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, stdin, stdout }
    }

    /// Waits for a line with all of these words, and returns it.
    pub async fn wait_for_line(&mut self, words: &[&str]) -> String {
        let shown = async {
            while let Some(line) = self.stdout.next_line().await.unwrap() {
                if words.iter().all(|word| line.contains(word)) {
                    return Some(line);
                }
            }
            None
        };
        let shown = tokio::time::timeout(COMMAND_DEADLINE, shown).await;
        let shown = shown.unwrap_or_else(|_| panic!("the command did not print {words:?}"));
        shown.expect("the command exited early")
    }

    /// Writes to the standard input of the command.
    pub async fn send_input(&mut self, text: &str) {
        self.stdin.write_all(text.as_bytes()).await.unwrap();
    }

    /// Kills the command.
    pub async fn kill(mut self) {
        self.child.kill().await.unwrap();
    }

    /// Presses Ctrl-C, and returns the exit status.
    pub async fn interrupt(self) -> ExitStatus {
        self.stop_with(Signal::INT).await
    }

    /// Sends a signal, and returns the exit status.
    pub async fn stop_with(mut self, signal: Signal) -> ExitStatus {
        let id = self.child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        rustix::process::kill_process(id.unwrap(), signal).unwrap();
        let rest = async { while let Ok(Some(_)) = self.stdout.next_line().await {} };
        let exit = async { tokio::join!(rest, self.child.wait()).1 };
        within("the command exits", exit).await.unwrap()
    }
}
