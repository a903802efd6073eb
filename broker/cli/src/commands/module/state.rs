//! `logmill module state`: prints the durable state of a module.
//!
//! Each *lane*, which runs the module on a share of its input, has its own state. A stream module
//! has named *entries* per record key, which may expire or be timers.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use clap::Subcommand;
use logmill_client::Admin;
use logmill_model::{DeploymentName, Due, TopicName, format_entry_name, parse_entry_name};
use logmill_wire::{SourceOffset, StateJson, StateRequest, StateValue};

use crate::quantity::{format_time, parse_ms};
use crate::{Output, Result, Session, record_text};

/// Show a module's durable state: the keys and values of its lanes
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill module state counter get orders\n  logmill module state counter ls --prefix eu/"
)]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    #[command(subcommand)]
    command: Commands,
}

#[derive(Debug, Subcommand)]
enum Commands {
    /// Show the value of a key in each lane that has it, or the entries of a stream module's record key
    #[command(
        after_help = "Example:\n  logmill module state counter get orders --topic clicks --partition 0\n  logmill module state counter get orders --processed clicks/0@17"
    )]
    Get {
        /// The key, as the module uses it; for a stream module, the record key. Write a binary key as
        /// `b"\xff\x00"`
        #[arg(value_parser = logmill_model::parse_key)]
        key: Bytes,
        /// Only the entry with this name, of a stream module
        #[arg(long, value_name = "NAME", conflicts_with_all = ["entry_prefix", "unkeyed"])]
        entry: Option<String>,
        /// Only entries whose names begin with this text, of a stream module
        #[arg(long, value_name = "TEXT", conflicts_with = "unkeyed")]
        entry_prefix: Option<String>,
        #[command(flatten)]
        flags: ReadFlags,
    },
    /// List keys and values, by lane
    #[command(after_help = "Example:\n  logmill module state counter ls --prefix eu/ -o json")]
    Ls {
        /// Only keys that begin with this text, or with bytes such as `b"\xff"`
        #[arg(long, value_name = "TEXT", value_parser = logmill_model::parse_key)]
        prefix: Option<Bytes>,
        #[command(flatten)]
        flags: ReadFlags,
    },
}

#[derive(Debug, clap::Args)]
struct ReadFlags {
    /// Only lanes that read this source
    #[arg(long, value_name = "T")]
    topic: Option<TopicName>,
    /// Only lanes that read a partition with this number; lane P of a stream module reads partition P
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
    /// Show a stream module's values of the `lane-state` interface instead of its entries
    #[arg(long)]
    unkeyed: bool,
    /// First wait until the module has processed this record, given as TOPIC/PARTITION@OFFSET. Fails
    /// if the record was dead-lettered
    #[arg(long, value_name = "RECORD")]
    processed: Option<SourceOffset>,
    /// How long to wait for that record, at most 30s
    #[arg(long, value_name = "D", value_parser = parse_ms, default_value = "10s", requires = "processed")]
    wait: u64,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let name = self.name;
        let all = StateRequest::new(name.clone());
        let (request, flags) = match self.command {
            Commands::Get { key, entry, entry_prefix, flags } => {
                (StateRequest { key: Some(key), entry, entry_prefix, ..all }, flags)
            }
            Commands::Ls { prefix, flags } => (StateRequest { prefix, ..all }, flags),
        };
        let ReadFlags { topic, partition, unkeyed, processed, wait } = flags;
        let request = StateRequest { topic, partition, unkeyed, ..request };

        let admin = session.admin().await?;
        if let Some(record) = processed {
            admin.wait_until_processed(name.clone(), record, Duration::from_millis(wait)).await?;
        }

        let mut is_found = show_all(&admin, &mut session.output, request.clone()).await?;
        if !is_found {
            // The user may have copied a name from the text output, which differs from the stored one.
            let with_stored_names = StateRequest {
                entry: request.entry.as_deref().map(parse_entry_name),
                entry_prefix: request.entry_prefix.as_deref().map(parse_entry_name),
                ..request.clone()
            };
            if with_stored_names != request {
                is_found = show_all(&admin, &mut session.output, with_stored_names).await?;
            }
        }

        if is_found {
            return Ok(());
        }
        let key = request.key.as_deref().map(String::from_utf8_lossy);
        let missing = match key {
            Some(key) if request.entry.is_some() || request.entry_prefix.is_some() => {
                format!("{name} has no such entry of the key {key:?}")
            }
            Some(key) => format!(
                "{name} has no key {key:?} in the selected lanes; `logmill module state {name} ls` lists its keys"
            ),
            None if request.prefix.is_some() => format!("{name} has no keys with this prefix"),
            None => format!("{name} has no state in the selected lanes"),
        };
        ensure!(request.is_list(), "{missing}");
        session.output.text(missing)
    }
}

/// Prints the values that a request selects, page by page. Returns whether there were any.
async fn show_all(admin: &Admin, output: &mut Output, mut request: StateRequest) -> Result<bool> {
    let is_brief = request.key.is_none();
    let mut is_found = false;
    loop {
        let page = admin.read_state(request.clone()).await?;
        is_found |= !page.values.is_empty();
        page.values.iter().try_for_each(|value| show(output, value, is_brief))?;
        let Some(next) = page.next else { return Ok(is_found) };
        request.after = Some(next);
    }
}

/// Prints one value with its lane and key. If `is_brief`, a long value is truncated in the text
/// output.
fn show(output: &mut Output, found: &StateValue, is_brief: bool) -> Result<()> {
    let StateValue { lane, key, name, value, due } = found;
    let mut columns = vec![lane.to_string(), record_text::text(key)];
    columns.extend(name.as_deref().map(format_entry_name));
    columns.push(if is_brief { record_text::excerpt_of(value) } else { record_text::text(value) });
    columns.extend(due.map(due_text));
    output.show(&StateJson::from(found), columns.join("  "))
}

/// Describes when an entry fires or expires.
pub(crate) fn due_text(Due { domain, at, is_timer }: Due) -> String {
    let event = if is_timer { "timer" } else { "expires" };
    format!("({event} at {}, {domain} time)", format_time(at))
}
