//! `logmill inspect`: examines a data directory without a broker.
//!
//! The directory's *journal* holds the log. The *catalog* is the internal topic in it that defines
//! the other topics and the deployments.

mod dump;
mod verify;

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use logmill_log::storage::{DiskStorage, Storage};
use logmill_log::{Corruption, DumpedEntry, ExpectedState, ObjectFiles, OffsetRange};
use logmill_model::internal::CatalogRecord;
use logmill_model::{CorruptOffsets, PartitionId, Record, TopicId};
use serde::Serialize;

use crate::{Result, Session};

/// Examine or repair a data directory that no broker is using
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  logmill inspect verify /var/lib/logmill")]
pub(crate) enum Commands {
    /// Verify every byte of a data directory
    ///
    /// Exits with 3 if it finds damage, unless all of it is accepted loss. Changes nothing.
    #[command(after_help = "Example:\n  logmill inspect verify /var/lib/logmill")]
    Verify {
        /// Data directory
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Print the entries, batches and records of a data directory
    #[command(after_help = "Example:\n  logmill inspect dump /var/lib/logmill --topic orders")]
    Dump {
        /// Data directory
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Only this topic, which may be internal
        #[arg(long)]
        topic: Option<String>,
    },
    /// Accept the loss of unreadable data
    ///
    /// Lost offsets become gaps, and deployments halted by them resume. A deployment whose cursor
    /// was lost restarts from its last known cursor and reprocesses some records. If the catalog
    /// was damaged, topics and deployments missing from it are lost, along with their records.
    /// Damaged bytes are left unchanged. If possible, restore a backup or the missing file instead.
    #[command(after_help = "Example:\n  logmill inspect repair /var/lib/logmill --accept-loss")]
    Repair {
        /// Data directory
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Accept the data loss reported by `inspect verify`
        #[arg(long, required = true)]
        accept_loss: bool,
    },
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Verify { dir } => {
                let directory = Directory::open(&dir, DiskStorage::read_only(&dir)).await?;
                verify::run(session, &dir, &directory)
            }
            Self::Dump { dir, topic } => {
                let directory = Directory::open(&dir, DiskStorage::read_only(&dir)).await?;
                dump::run(&mut session.output, &dir, &directory, topic.as_deref())
            }
            Self::Repair { dir, accept_loss: _ } => {
                repair(session, &Directory::open(&dir, DiskStorage::open(&dir)).await?)
            }
        }
    }
}

/// A damaged part of a file whose loss `inspect repair` has accepted, as `-o json` prints it.
#[derive(Serialize)]
struct Accepted {
    file: String,
    position: u64,
    bytes: u64,
    lost: Vec<CorruptOffsets>,
    /// Whether the damage may also affect partitions that `lost` does not list.
    may_hide_partitions: bool,
}

/// Accepts the loss of all corrupt data in the directory, and prints the affected offsets.
fn repair(session: &mut Session, directory: &Directory) -> Result<()> {
    let progress = crate::terminal::spinner("searching for corrupt data");
    let corruptions = logmill_log::accept_losses(&directory.storage, &directory.known);
    drop(progress);
    let corruptions = corruptions.map_err(failed)?;
    if corruptions.is_empty() {
        return session.output.text("nothing to accept");
    }
    for corruption in corruptions {
        let lost = directory.lost(&corruption);
        let Corruption { path: file, position, bytes, may_hide_partitions, .. } = corruption;
        let text = format!("accepted: {file} at byte {position}");
        let accepted = Accepted { file, position, bytes, lost, may_hide_partitions };
        session.output.show(&accepted, text)?;
        accepted.lost.iter().try_for_each(|lost| session.output.text(format_args!("  {lost}")))?;
    }
    Ok(())
}

/// Converts an error of reading the log, adding advice if a running broker has locked it.
fn failed(error: logmill_log::Error) -> anyhow::Error {
    match error {
        logmill_log::Error::Locked { place } => anyhow!(
            "{place} is in use by a running broker; stop it, or inspect a backup (`logmill backup`)"
        ),
        error => error.into(),
    }
}

/// An opened data directory, with the names of its topics.
struct Directory {
    storage: Arc<dyn Storage>,
    /// The names of the topics by their IDs, including deleted topics that the catalog still has
    /// records of.
    topics: BTreeMap<TopicId, String>,
    /// What the log must contain according to the directory's other files, such as the engine's
    /// snapshots of its views. It reveals missing files.
    known: ExpectedState,
}

impl Directory {
    /// Checks that `dir` is a data directory, and reads the names of its topics from the catalog.
    /// `opened` is the result of opening its storage, read-only or not.
    async fn open(dir: &Path, opened: io::Result<DiskStorage>) -> Result<Self> {
        let storage =
            opened.with_context(|| format!("cannot open data directory {}", dir.display()))?;
        logmill_log::require_format(&storage)?;
        crate::repository::require_no_repository(dir)?;
        let journal = dir.join("journal");
        let entries = std::fs::read_dir(&journal);
        if entries.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            bail!("{} is not a data directory: it has no journal", dir.display());
        }
        entries.with_context(|| format!("cannot read {}", journal.display()))?;

        let storage: Arc<dyn Storage> = Arc::new(storage);
        // Read-only, so that on an unwritable disk the repair itself reports the error.
        let objects = ObjectFiles::new(Arc::new(DiskStorage::read_only(dir)?));
        let known = logmill_engine::expected_state(&objects).await;
        logmill_log::require_journal(&*storage, &known).map_err(failed)?;

        let mut topics = BTreeMap::new();
        let mut add = |record: &CatalogRecord| {
            if let CatalogRecord::Topic(name, Some(topic)) = record {
                topics.insert(topic.id, name.to_string());
            }
        };
        known.catalog.iter().for_each(&mut add);
        let mut visit = |entry: DumpedEntry| {
            let catalog =
                entry.batches.iter().filter(|dumped| dumped.partition == PartitionId::CATALOG);
            for records in catalog.filter_map(|dumped| dumped.batch.as_ref()?.plain()) {
                for (_, Record { key, value, .. }) in records.to_records() {
                    let decoded = CatalogRecord::decode(key.as_deref(), value.as_deref());
                    decoded.iter().for_each(&mut add);
                }
            }
            ControlFlow::Continue(())
        };
        match logmill_log::dump(&storage, &mut visit) {
            Err(error @ logmill_log::Error::Locked { .. }) => Err(failed(error)),
            // The command itself reads the log next, and reports other errors.
            _ => Ok(Self { storage, topics, known }),
        }
    }

    /// Returns the name of a topic, or its ID if the name is unknown.
    fn name(&self, topic: TopicId) -> String {
        self.topics.get(&topic).cloned().unwrap_or_else(|| topic.to_string())
    }

    /// Returns the offset ranges that a corruption has destroyed, with the names of their topics.
    fn lost(&self, corruption: &Corruption) -> Vec<CorruptOffsets> {
        let lost = |OffsetRange { partition, from, to }: &OffsetRange| CorruptOffsets {
            topic: self.name(partition.topic),
            partition: partition.index,
            from: *from,
            to: *to,
        };
        corruption.lost.iter().map(lost).collect()
    }
}
