//! Reads the dead letters of one deployment.
//!
//! A *dead letter* is a record that the deployment has given up on, stored in its dead-letter
//! topic. The topic has the records and their causes. Their statuses change later, so they are
//! requested separately.

use std::collections::{BTreeMap, HashMap};

use logmill_model::{DeadLetter, DeploymentName, Offset};
use logmill_wire::{DeadLetterStatus, DeploymentDescription, ErrorCode};

use crate::{Admin, Client, ConsumedRecord, Error, SubscribeOptions, Subscriber};

/// The most dead-letter statuses that one request fetches.
const STATUSES_MAX: u32 = 1000;

/// A dead letter: its record, its cause and its status.
#[derive(Debug)]
pub struct DeadLetterEntry {
    /// The record, at its position in the dead-letter topic.
    pub consumed: ConsumedRecord,
    /// The reason that the record failed, and its original position.
    pub cause: DeadLetter,
    /// The dead letter's current status, such as open or redriven.
    pub status: DeadLetterStatus,
}

/// Reads the dead letters that a deployment had when the reader was opened, in order. Skips other
/// deployments' dead letters in the same topic, and records that are not dead letters.
///
/// ```no_run
/// # async fn example(client: logmill_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let deployment = client.admin().deployment("billing".parse()?).await?;
/// let mut dead_letters = client.dead_letters(&deployment).await?;
/// while let Some(entry) = dead_letters.next().await? {
///     println!("{}: {:?}", entry.consumed.offset, entry.status);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct DeadLetterReader {
    deployment: DeploymentName,
    admin: Admin,
    /// The subscription to the dead-letter topic, or `None` if that topic does not exist yet.
    records: Option<Subscriber>,
    /// The most recently fetched page of statuses for each partition.
    statuses: BTreeMap<u32, Statuses>,
}

/// One page of the statuses of a partition's dead letters.
#[derive(Debug, Default)]
struct Statuses {
    by_offset: HashMap<Offset, DeadLetterStatus>,
    /// The first offset that this page does not cover.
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

    /// Returns the next dead letter, or `None` after the last. This method is not cancel safe.
    ///
    /// # Errors
    /// The errors of [`Subscriber::next`] and [`Admin::dead_letters`].
    pub async fn next(&mut self) -> Result<Option<DeadLetterEntry>, Error> {
        loop {
            let Some(records) = &mut self.records else { return Ok(None) };
            let Some(consumed) = records.next().await.transpose()? else { return Ok(None) };
            if let Some(cause) = DeadLetter::from_record(&consumed.record)
                && cause.deployment == self.deployment.as_str()
            {
                let status = self.status(consumed.partition, consumed.offset).await?;
                return Ok(Some(DeadLetterEntry { consumed, cause, status }));
            }
        }
    }

    /// Returns the status of a dead letter, after fetching the next page of statuses if necessary.
    /// The offsets of a partition must be requested in ascending order.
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
