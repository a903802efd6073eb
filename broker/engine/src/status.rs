//! The broker's status.

use logmill_log::Corruption;
use logmill_model::{BrokerStatus, CorruptOffsets, CorruptionDescription, DiskLevel, DiskUsage};

use tokio::time::timeout;

use crate::limits::CONFIRM_MAX;
use crate::{Engine, Error};

impl Engine {
    /// Waits until it is certain that no other broker owned the log when the last response was
    /// computed. Call it before sending a response.
    ///
    /// # Errors
    /// [`Error::ShuttingDown`] if another broker owns it now; [`Error::NoStore`].
    pub async fn confirm(&self) -> Result<(), Error> {
        match self.services().log.confirm() {
            Some(confirmed) => match timeout(CONFIRM_MAX, confirmed).await {
                Ok(confirmed) => confirmed.map_err(|_| Error::ShuttingDown),
                Err(_) => Err(Error::NoStore),
            },
            None => Ok(()),
        }
    }

    /// The broker's status. Computes disk usage, which may be slow.
    pub async fn status(&self) -> BrokerStatus {
        let stats = self.log_stats();
        let disk = self.options().log.disk_usage(stats.journal_bytes).await;
        BrokerStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.recovered().cluster.to_string(),
            epoch: self.epoch().0,
            uptime_ms: u64::try_from(self.uptime().as_millis()).unwrap_or(u64::MAX),
            journal_bytes: stats.journal_bytes,
            disk_free_bytes: self.disk_free_bytes().unwrap_or_default(),
            disk: DiskUsage {
                cleanable_bytes: self.watch_cleaner().borrow().backlog_bytes,
                ..disk.unwrap_or_default()
            },
            disk_level: self.space_level(),
            durable_csn: self.durable_csn().0,
            clock_jump: self.options().clock.jump(),
            clock_unconfirmed: self.options().clock.unconfirmed(),
            corrupt: self.corrupt(),
            backup: self.backups().progress(),
            open_dead_letters: self.open_dead_letters(),
            topics: self.topics(),
            deployments: self.describe_deployments(),
        }
    }

    /// The corruption that was found in the log so far.
    #[must_use]
    pub fn corrupt(&self) -> Vec<CorruptionDescription> {
        let catalog = self.services().views.catalog();
        let describe = |corruption: Corruption| {
            let lost = corruption.lost.iter().map(|lost| CorruptOffsets {
                topic: catalog.display_topic(lost.partition.topic),
                partition: lost.partition.index,
                from: lost.from,
                to: lost.to,
            });
            let Corruption { path, position, bytes, what, .. } = &corruption;
            CorruptionDescription {
                file: path.clone(),
                position: *position,
                bytes: *bytes,
                what: what.clone(),
                lost: lost.collect(),
            }
        };
        self.services().log.corruptions().into_iter().map(describe).collect()
    }

    /// Free disk space in bytes; None if unknown.
    #[must_use]
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.options().log.free_bytes()
    }

    /// The free-space level, which determines the writes that are accepted.
    #[must_use]
    pub fn space_level(&self) -> DiskLevel {
        self.services().space_level()
    }
}
