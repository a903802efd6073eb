//! `logmill queue work`: runs a command for each record of a queue.

use std::io::{self, ErrorKind, Write as _};
use std::process::Stdio;
use std::time::Duration;

use anyhow::bail;
use logmill_client::{LeasedRecord, WorkerOptions};
use logmill_model::DeploymentName;
use logmill_wire::Disposition;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{ChildStderr, Command};
use tokio::sync::watch;

use crate::broker::Stop;
use crate::quantity::parse_ms;
use crate::{Result, Session, terminal};

/// The maximum number of bytes from the end of a command's stderr that the reason of a failed
/// attempt includes.
const REASON_BYTES_MAX: usize = 500;

/// Run a command for each record
///
/// The command receives the record's value on stdin, and LOGMILL_KEY, LOGMILL_TOPIC,
/// LOGMILL_PARTITION, LOGMILL_OFFSET and LOGMILL_ATTEMPT in its environment. Exit code 0
/// acknowledges the record; any other schedules a retry. The lease is renewed while the command
/// runs.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill queue work mails --concurrency 4 -- ./send-mail.sh")]
pub(crate) struct Args {
    /// The queue
    queue: DeploymentName,
    /// Maximum number of concurrent commands
    #[arg(long, value_name = "N", default_value_t = 1)]
    concurrency: usize,
    /// Lease duration: the time until a record is redelivered if this process dies
    #[arg(long, value_name = "D", value_parser = parse_ms, default_value = "30s")]
    lease: u64,
    /// Name of this worker in `logmill queue pending` [default: its address]
    #[arg(long, value_name = "NAME")]
    worker: Option<String>,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { queue, concurrency, lease, worker, command } = self;
        let mut options = WorkerOptions::new(queue).concurrency(concurrency);
        if let Some(name) = worker {
            options = options.name(name);
        }
        let worker = session.follower().await?.worker(options.lease(Duration::from_millis(lease)));

        let mut signals = Stop::on_signals()?;
        // Holds the error once the command cannot be spawned at all, which stops the worker.
        let (broken, mut is_broken) = watch::channel(None);
        let stop = async {
            tokio::select! {
                () = signals.requested() => {}
                _ = is_broken.wait_for(Option::is_some) => {}
            }
        };

        let program = command[0].clone();
        worker.run(|job| handle(command.clone(), job, broken.clone()), stop).await?;
        let why = broken.borrow().clone();
        match why {
            Some(why) => {
                bail!("cannot run {program}: {why}; the records wait for another worker")
            }
            None => Ok(()),
        }
    }
}

/// Runs the command for one leased record, and returns how to settle it. If the program is missing
/// or not executable, releases the record and reports that to `broken`.
async fn handle(
    command: Vec<String>,
    job: LeasedRecord,
    broken: watch::Sender<Option<String>>,
) -> Disposition {
    let reason = match run_command(&command, &job).await {
        Ok(None) => return Disposition::Ack,
        Ok(Some(reason)) => reason,
        // The error is not specific to this record, so it does not count as an attempt.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            broken.send_replace(Some(error.to_string()));
            return Disposition::Release;
        }
        Err(error) => format!("cannot run {}: {error}", command[0]),
    };
    let LeasedRecord { topic, partition, offset, attempt, .. } = &job;
    terminal::note(&format!("{topic}/{partition}@{offset}: attempt {attempt} failed: {reason}"));
    Disposition::Retry { after_ms: None, reason }
}

/// Runs the command with the record's value on its stdin. Returns `None` if it succeeds, and
/// otherwise its exit status and the end of its stderr.
async fn run_command(command: &[String], job: &LeasedRecord) -> io::Result<Option<String>> {
    let key = job.record.key.as_deref().map(String::from_utf8_lossy).unwrap_or_default();
    let mut child = Command::new(&command[0])
        .args(&command[1..])
        .env("LOGMILL_KEY", key.replace('\0', ""))
        .env("LOGMILL_TOPIC", &job.topic)
        .env("LOGMILL_PARTITION", job.partition.to_string())
        .env("LOGMILL_OFFSET", job.offset.to_string())
        .env("LOGMILL_ATTEMPT", job.attempt.to_string())
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;

    let stdin = child.stdin.take();
    let value = job.record.value.clone().unwrap_or_default();
    let write = async {
        if let Some(mut stdin) = stdin {
            // A command need not read its stdin, so a closed pipe is no error.
            let _ = stdin.write_all(&value).await;
        }
    };
    let stderr = forward_stderr(child.stderr.take());
    let (status, stderr, ()) = tokio::join!(child.wait(), stderr, write);
    let status = status?;
    if status.success() {
        return Ok(None);
    }

    let stderr = String::from_utf8_lossy(&stderr);
    let stderr = stderr.trim_end();
    let end = &stderr[stderr.ceil_char_boundary(stderr.len().saturating_sub(REASON_BYTES_MAX))..];
    Ok(Some(if end.is_empty() { status.to_string() } else { format!("{status}: {end}") }))
}

/// Copies a command's stderr to this process's, and returns its last bytes: up to twice
/// [`REASON_BYTES_MAX`].
async fn forward_stderr(stderr: Option<ChildStderr>) -> Vec<u8> {
    let mut end = Vec::new();
    let mut buffer = [0; 4096];
    let Some(mut stderr) = stderr else { return end };
    while let Ok(read @ 1..) = stderr.read(&mut buffer).await {
        // Our stderr may be closed.
        let _ = io::stderr().write_all(&buffer[..read]);
        end.extend_from_slice(&buffer[..read]);
        end.drain(..end.len().saturating_sub(2 * REASON_BYTES_MAX));
    }
    end
}
