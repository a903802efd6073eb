//! Prints a deployment's log.

use std::time::Duration;

use logmill_client::{Admin, LogQuery};
use logmill_model::{DeploymentName, LogLevel, Offset, Timestamp, TopicName};
use logmill_wire::ModuleLogLine;
use serde::Serialize;

use crate::commands::audit::parse_time;
use crate::quantity::format_time;
use crate::{Output, Result, Session, terminal};

/// How long one request waits for a new log line, while the command follows the log.
const WAIT: Duration = Duration::from_secs(20);
/// The maximum number of pages of the log to search for a record's lines. A limit is needed, since
/// the log of a busy module never ends.
const PAGES_MAX: usize = 100;

// The arguments of `module logs`, `queue logs` and `webhook logs`, which each have their own help.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    /// Keep printing new lines
    #[arg(short, long)]
    follow: bool,
    /// Minimum level: trace, debug, info, warn or error
    #[arg(long, value_name = "LEVEL", default_value = "trace")]
    level: LogLevel,
    /// Only lines from this time on: @TIME or -DURATION
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    from: Option<Timestamp>,
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let client = if self.follow { session.follower().await? } else { session.client().await? };
        let oldest = self.from.unwrap_or_default();
        let mut log = ModuleLog::new(client.admin(), self.name);
        loop {
            let lines = log.next(if self.follow { WAIT } else { Duration::ZERO }).await?;
            let is_end = lines.is_empty();
            for line in lines.iter().filter(|line| line.level >= self.level && line.ts >= oldest) {
                show(&mut session.output, &log.name, line)?;
            }
            session.output.flush()?;
            if is_end && !self.follow {
                if log.after.is_none() {
                    terminal::note("the log is empty; it is not kept when the broker restarts");
                }
                return Ok(());
            }
        }
    }
}

/// Reads a deployment's log incrementally.
#[derive(Debug)]
pub(crate) struct ModuleLog {
    admin: Admin,
    name: DeploymentName,
    /// The sequence number of the last line that was returned, or `None` before the first.
    after: Option<u64>,
}

impl ModuleLog {
    pub(crate) fn new(admin: Admin, name: DeploymentName) -> Self {
        Self { admin, name, after: None }
    }

    /// Returns the lines that follow those of the previous call. The result is empty if none
    /// arrives within `wait`.
    pub(crate) async fn next(&mut self, wait: Duration) -> Result<Vec<ModuleLogLine>> {
        let query = LogQuery { after: self.after, wait, ..LogQuery::default() };
        let lines = self.admin.module_logs(self.name.clone(), query).await?;
        self.after = lines.last().map(|line| line.sequence).or(self.after);
        Ok(lines)
    }
}

/// Prints the lines that a deployment has logged for one record, or a note if there are none.
pub(crate) async fn show_for_record(
    session: &mut Session,
    name: DeploymentName,
    topic: &TopicName,
    partition: u32,
    offset: Offset,
) -> Result<()> {
    let mut log = ModuleLog::new(session.admin().await?, name);
    let wanted = (Some(topic.as_str()), Some(partition), Some(offset));
    let mut is_found = false;
    for _ in 0..PAGES_MAX {
        let lines = log.next(Duration::ZERO).await?;
        if lines.is_empty() {
            break;
        }
        for line in &lines {
            if (line.topic.as_deref(), line.partition, line.offset) == wanted {
                is_found = true;
                show(&mut session.output, &log.name, line)?;
            }
        }
    }
    if !is_found {
        let name = &log.name;
        terminal::note(&format!(
            "the log of {name} has no entries for the record; it keeps only recent ones"
        ));
    }
    Ok(())
}

#[derive(Serialize)]
struct NamedLine<'a> {
    deployment: &'a DeploymentName,
    #[serde(flatten)]
    line: &'a ModuleLogLine,
}

/// Prints a line of a module's log.
pub(crate) fn show(
    output: &mut Output,
    deployment: &DeploymentName,
    line: &ModuleLogLine,
) -> Result<()> {
    let position = match (&line.topic, line.partition, line.offset) {
        (Some(topic), Some(partition), Some(offset)) => format!(" {topic}/{partition}@{offset}"),
        (Some(topic), ..) => format!(" {topic}"),
        _ => String::new(),
    };
    let at = format_time(line.ts);
    let level = line.level.as_str();
    let text = format!("{at} {level:<5} {deployment}{position}: {}", line.text);
    output.show_block(&NamedLine { deployment, line }, text)
}
