//! Reads the dead letters of one deployment from its topic.

use std::collections::{BTreeMap, HashMap};

use logmill_model::{DeadLetter, DeploymentName, Offset};
use logmill_wire::{DeadLetterStatus, DeploymentDescription, ErrorCode};

use crate::{Admin, Client, ConsumedRecord, Error, SubscribeOptions, Subscriber};

/// Maximum statuses per request.
const STATUSES_MAX: u32 = 1000;

/// A dead letter: its record, its cause and its status.
#[derive(Debug)]
pub struct DeadLetterEntry {
    /// The record, at its position in the dead-letter topic.
    pub consumed: ConsumedRecord,
    /// Why and where it failed.
    pub cause: DeadLetter,
    /// Whether it is still open.
    pub status: DeadLetterStatus,
}

/// Reads the dead letters currently in the topic, in order. Skips those of other deployments and
/// records that are not dead letters. Create it with [`Client::dead_letters`].
#[derive(Debug)]
pub struct DeadLetterReader {
    deployment: DeploymentName,
    admin: Admin,
    /// None if the topic doesn't exist yet.
    records: Option<Subscriber>,
    statuses: BTreeMap<u32, Statuses>,
}

/// The statuses of one partition's dead letters, up to an offset.
#[derive(Debug, Default)]
struct Statuses {
    by_offset: HashMap<Offset, DeadLetterStatus>,
    next: Offset,
}

impl DeadLetterReader {
    pub(crate) async fn open(
        client: &Client,
        deployment: &DeploymentDescription,
    ) -> Result<Self, Error> {
        let options = SubscribeOptions::new(deployment.dlq()).until_end();
        let records = match client.subscribe(options).await {
            Err(Error::Rejected { code: ErrorCode::UnknownTopic, .. }) => None,
            opened => Some(opened?),
        };
        let deployment = deployment.name.clone();
        Ok(Self { deployment, admin: client.admin(), records, statuses: BTreeMap::new() })
    }

    /// The next dead letter; None after the last. It is not cancel safe.
    ///
    /// # Errors
    /// As [`Subscriber::next`] and [`Admin::dead_letters`].
    pub async fn next(&mut self) -> Result<Option<DeadLetterEntry>, Error> {
        loop {
            let Some(records) = &mut self.records else { return Ok(None) };
            let Some(consumed) = records.next().await.transpose()? else { return Ok(None) };
            match DeadLetter::from_record(&consumed.record) {
                Some(cause) if cause.deployment == self.deployment.as_str() => {
                    let status = self.status(consumed.partition, consumed.offset).await?;
                    return Ok(Some(DeadLetterEntry { consumed, cause, status }));
                }
                _ => {}
            }
        }
    }

    async fn status(&mut self, partition: u32, offset: Offset) -> Result<DeadLetterStatus, Error> {
        let statuses = self.statuses.entry(partition).or_default();
        if offset >= statuses.next {
            let range = offset..Offset(u64::MAX);
            let name = self.deployment.clone();
            let page = self.admin.dead_letters(name, partition, range, STATUSES_MAX).await?;
            let by_offset =
                page.dead_letters.into_iter().map(|summary| (summary.offset, summary.status));
            statuses.by_offset = by_offset.collect();
            // The requested offset is always covered.
            statuses.next = page.next.unwrap_or(Offset(u64::MAX)).max(offset.next());
        }
        Ok(statuses.by_offset.get(&offset).copied().unwrap_or_default())
    }
}
