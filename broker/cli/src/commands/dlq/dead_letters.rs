//! Reads the dead letters of one deployment from its topic.

use std::collections::{BTreeMap, HashMap};

use logmill_client::{
    Admin, Client, ConsumedRecord, DeadLetterStatus, Error, ErrorCode, Offset, SubscribeOptions,
    Subscriber,
};
use logmill_model::{DeadLetter, DeploymentName};
use logmill_wire::DeploymentDescription;

use crate::Result;

/// Maximum statuses per request.
const STATUSES_MAX: u32 = 1000;

/// Describes what a queue without a dead-letter topic does with its failed records. None if the deployment has
/// such a topic, or if that of an earlier version still exists.
pub(super) async fn describe_failure_handling(
    admin: &Admin,
    deployment: &DeploymentDescription,
) -> Result<Option<String>> {
    let settings = &deployment.settings;
    let fate = match settings.dead_letter_route() {
        Some(route) => format!("routed to {route}"),
        None if settings.drops_failed() => "dropped".to_owned(),
        None => return Ok(None),
    };
    match admin.topic(deployment.dlq()).await {
        Ok(_) => Ok(None),
        Err(Error::Rejected { code: ErrorCode::UnknownTopic | ErrorCode::Forbidden, .. }) => {
            Ok(Some(format!("failed records are {fate}")))
        }
        Err(error) => Err(error.into()),
    }
}

/// Fails for a queue that has no dead-letter topic.
pub(super) async fn require_topic(admin: &Admin, deployment: &DeploymentDescription) -> Result<()> {
    match describe_failure_handling(admin, deployment).await? {
        Some(fate) => anyhow::bail!("queue {} has no dead letters: its {fate}", deployment.name),
        None => Ok(()),
    }
}

/// A dead letter: its record, its cause and its status.
#[derive(Debug)]
pub(crate) struct DeadLetterEntry {
    pub(crate) consumed: ConsumedRecord,
    pub(crate) cause: DeadLetter,
    pub(crate) status: DeadLetterStatus,
}

/// Reads the dead letters currently in the topic, in order. Skips those of other deployments and
/// records that are not dead letters.
#[derive(Debug)]
pub(crate) struct DeadLetterPages {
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

impl DeadLetterPages {
    pub(crate) async fn open(client: &Client, deployment: &DeploymentDescription) -> Result<Self> {
        let options = SubscribeOptions::new(deployment.dlq()).until_end();
        let records = match client.subscribe(options).await {
            Err(Error::Rejected { code: ErrorCode::UnknownTopic, .. }) => None,
            opened => Some(opened?),
        };
        let deployment = deployment.name.clone();
        Ok(Self { deployment, admin: client.admin(), records, statuses: BTreeMap::new() })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<DeadLetterEntry>> {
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

    async fn status(&mut self, partition: u32, offset: Offset) -> Result<DeadLetterStatus> {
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
