//! `logmill cron`: produces records on a recurring schedule.

use clap::Subcommand;
use itertools::Itertools as _;
use logmill_model::{CronName, Header, MissedRuns, Record, TopicName};
use logmill_wire::{CronDescription, CronEntry, SkippedRuns};

use super::produce::parse_header;
use crate::confirm::ConfirmFlag;
use crate::output::row;
use crate::quantity::format_time;
use crate::record_json::CronJson;
use crate::{Result, Session};

/// Produce records on a recurring schedule
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  logmill cron create nightly --out jobs '0 3 * * *' cleanup\n  logmill cron ls"
)]
pub(crate) enum Commands {
    /// Create a cron entry
    ///
    /// Each scheduled time produces exactly one record, even across broker failures. After an
    /// outage, the entry catches up on the times that it has missed, unless --missed is `latest`.
    #[command(
        after_help = "Example:\n  logmill cron create nightly --out jobs '0 3 * * *' cleanup\n  \
        logmill cron create report --out jobs '0 9 * * MON' weekly --timezone Europe/Vienna"
    )]
    Create {
        /// Name of the entry
        name: CronName,
        /// Cron expression: minute, hour, day, month and weekday, e.g. '*/5 * * * *'; optionally
        /// preceded by seconds
        expression: String,
        /// The record's value [default: empty]
        value: Option<String>,
        /// Topic to produce to
        #[arg(long, value_name = "T")]
        out: TopicName,
        /// The record's key
        #[arg(long, value_name = "K", allow_hyphen_values = true)]
        key: Option<String>,
        /// Header of the record; repeatable
        #[arg(long, value_name = "N=V", value_parser = parse_header, allow_hyphen_values = true)]
        header: Vec<(String, String)>,
        /// Time zone of the expression, e.g. Europe/Vienna
        #[arg(long, value_name = "TZ", default_value = "UTC")]
        timezone: String,
        /// Which of several missed times produce a record after an outage: `all`, or only the
        /// `latest` [default: all]
        #[arg(long, value_name = "WHICH")]
        missed: Option<MissedRuns>,
    },
    /// List cron entries, their next run times, and the runs that they have last skipped
    #[command(after_help = "Example:\n  logmill cron ls")]
    Ls,
    /// Delete a cron entry
    #[command(after_help = "Example:\n  logmill cron delete nightly --yes")]
    Delete {
        /// The entry
        name: CronName,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Create { name, expression, value, out, key, header, timezone, missed } => {
                let headers = header.into_iter().map(|(name, value)| Header::new(name, value));
                let record = Record {
                    key: key.map(Into::into),
                    value: Some(value.unwrap_or_default().into()),
                    headers: headers.collect(),
                    ..Record::default()
                };
                let entry = CronEntry {
                    name,
                    topic: out,
                    expression,
                    timezone,
                    record,
                    missed,
                    owner: None,
                };
                let cron = session.admin().await?.create_cron(entry).await?;
                let text = format!("created {}; next: {}", cron.entry.name, next_times(&cron));
                session.output.show(&CronJson::from(&cron), text)
            }
            Self::Ls => {
                let crons = session.admin().await?.crons().await?;
                crons.iter().try_for_each(|cron| session.output.json(&CronJson::from(cron)))?;
                let rows = crons.iter().map(|cron| {
                    let CronEntry { name, topic, expression, timezone, .. } = &cron.entry;
                    let missed = cron.entry.missed_runs();
                    row![
                        name,
                        topic,
                        expression,
                        timezone,
                        missed,
                        skipped_times(cron),
                        next_times(cron)
                    ]
                });
                let columns =
                    ["name", "topic", "expression", "timezone", "missed", "skipped", "next"];
                session.output.table(&columns, rows)
            }
            Self::Delete { name, confirm } => {
                let admin = session.admin().await?;
                let delete = logmill_wire::ops::CronDelete { name: name.clone(), owner: None };
                confirm.destroy(&admin, delete).await?;
                let deleted = serde_json::json!({"deleted": name});
                session.output.show(&deleted, format_args!("deleted cron entry {name}"))
            }
        }
    }
}

/// Formats the runs that a cron entry has skipped most recently, or `none`.
fn skipped_times(cron: &CronDescription) -> String {
    let Some(SkippedRuns { first_ts, last_ts }) = cron.skipped else { return "none".to_owned() };
    [first_ts, last_ts].into_iter().dedup().map(format_time).join(" to ")
}

/// Formats the next run times of a cron entry, or `never`.
fn next_times(cron: &CronDescription) -> String {
    let next = cron.next.iter().copied().map(format_time).join(", ");
    if next.is_empty() { "never".to_owned() } else { next }
}
