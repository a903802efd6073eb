//! `logmill module state`: prints the durable state of a module.

use anyhow::bail;
use clap::Subcommand;
use logmill_model::{DeploymentName, TopicName};
use logmill_wire::{StateEntry, StateKey, StateQuery};

use crate::record_json::StateJson;
use crate::{Output, Result, Session, record_text};

/// Show a module's durable state: the keys and values of its lanes
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill module state counter get orders\n  logmill module state counter ls --topic clicks"
)]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    #[command(subcommand)]
    command: Commands,
}

#[derive(Debug, Subcommand)]
enum Commands {
    /// Show the value of a key in each lane that has it
    #[command(
        after_help = "Example:\n  logmill module state counter get orders --topic clicks --partition 0"
    )]
    Get {
        /// The key, as the module uses it
        key: String,
        #[command(flatten)]
        lanes: Lanes,
    },
    /// List all keys and values, by lane
    #[command(after_help = "Example:\n  logmill module state counter ls -o json")]
    Ls {
        #[command(flatten)]
        lanes: Lanes,
    },
}

#[derive(Debug, clap::Args)]
struct Lanes {
    /// Only lanes of this topic
    #[arg(long, value_name = "T")]
    topic: Option<TopicName>,
    /// Only lanes of this partition
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let (key, Lanes { topic, partition }) = match self.command {
            Commands::Get { key, lanes } => (Some(key), lanes),
            Commands::Ls { lanes } => (None, lanes),
        };
        let admin = session.admin().await?;
        let name = self.name.clone();
        let mut query = StateQuery { topic, partition, key, ..StateQuery::all(self.name) };
        loop {
            let page = admin.module_state(query.clone()).await?;
            let Some(last) = page.last() else { break };
            query.after = Some(last.place.clone());
            let is_list = query.key.is_none();
            page.iter().try_for_each(|entry| show(&mut session.output, entry, is_list))?;
        }
        match query.key {
            _ if query.after.is_some() => Ok(()),
            Some(key) => bail!(
                "{name} has no key {key:?} in the selected lanes; `logmill module state {name} ls` lists its keys"
            ),
            None => session.output.text(format_args!("{name} has no state in the selected lanes")),
        }
    }
}

/// Prints an entry, truncating long values in a list.
fn show(output: &mut Output, entry: &StateEntry, is_list: bool) -> Result<()> {
    let StateEntry { place, value } = entry;
    let value = if is_list { record_text::excerpt_of(value) } else { record_text::text(value) };
    let StateKey { topic, partition, key } = place;
    output.show(&StateJson::from(entry), format_args!("{topic}/{partition}  {key}  {value}"))
}
