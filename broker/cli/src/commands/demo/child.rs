//! Runs the demo's broker as a child process, so that the demo can kill it.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use logmill_client::{Client, ConnectOptions, ConnectionFile};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::Result;

/// How long to wait for the broker to start, including its recovery.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the broker to stop: its own shutdown deadline, plus a margin.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
const LOG_FILE: &str = "broker.log";
/// The flags that reduce the broker's disk use. With the defaults, it needs more than 512 MiB,
/// which a small `/tmp` does not have.
const SMALL_DISK_FLAGS: [&str; 2] = ["--journal-file-bytes=32MiB", "--reserve-bytes=64MiB"];

/// A child process that runs `serve` of the current executable. It is killed on drop.
pub(super) struct Broker {
    process: Child,
    log: PathBuf,
}

impl Broker {
    /// Starts a broker on free ports, with its data and log in `dir`, and connects a client to it.
    pub(super) async fn start(dir: &Path) -> Result<(Self, Client)> {
        let data = dir.join("data");
        let log = dir.join(LOG_FILE);
        let stderr = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log)
            .with_context(|| format!("cannot write {}", log.display()))?;

        let program = std::env::current_exe().context("cannot locate the current executable")?;
        let process = Command::new(&program)
            .args(["serve", "--free-ports", "--output", "json", "--data"])
            .arg(&data)
            .args(SMALL_DISK_FLAGS)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| !is_broker_setting(name)))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {} serve", program.display()))?;

        let mut broker = Self { process, log };
        let ready = timeout(STARTUP_TIMEOUT, broker.ready()).await;
        ready.map_err(|_| broker.failed("was not ready in time"))??;
        let options = ConnectOptions::from(ConnectionFile::load(&data)?);
        Ok((broker, Client::connect(options.client_name("logmill demo")).await?))
    }

    /// Waits until the broker prints its first line, which announces that it is ready.
    async fn ready(&mut self) -> Result<()> {
        let stdout = self.process.stdout.take().context("the broker has no stdout")?;
        let line = BufReader::new(stdout).lines().next_line().await;
        match line.context("cannot read the broker's stdout")? {
            Some(_) => Ok(()),
            None => Err(self.failed("exited before it was ready")),
        }
    }

    /// Returns an error that states `what` happened to the broker, with the last line of its log.
    fn failed(&self, what: &str) -> anyhow::Error {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let last = log.lines().next_back().unwrap_or("no log output");
        anyhow!("the broker {what}: {last}")
    }

    /// Kills the broker with SIGKILL.
    pub(super) async fn kill(mut self) -> Result<()> {
        self.process.kill().await.context("cannot kill the broker")
    }

    /// Sends SIGTERM and checks that the broker shuts down cleanly.
    pub(super) async fn stop(mut self) -> Result<()> {
        let pid = self.process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let pid = pid.context("the broker exited unexpectedly")?;
        kill_process(pid, Signal::TERM).context("cannot stop the broker")?;
        let stopped = timeout(SHUTDOWN_TIMEOUT, self.process.wait()).await;
        let stopped = stopped.map_err(|_| self.failed("did not stop in time"))?;
        match stopped.context("cannot wait for the broker")? {
            status if status.success() => Ok(()),
            status => Err(self.failed(&format!("did not shut down cleanly, {status}"))),
        }
    }
}

/// Whether `variable` configures the user's own broker, such as its addresses or store.
fn is_broker_setting(variable: &OsStr) -> bool {
    variable.as_encoded_bytes().starts_with(b"LOGMILL_") && variable != crate::logging::VARIABLE
}
