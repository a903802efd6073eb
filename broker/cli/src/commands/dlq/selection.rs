//! Selects the dead letters that `logmill dlq` commands act on: the flags, and the search. A dead
//! letter is *open* until it is redriven or purged.

use std::collections::VecDeque;
use std::ops::Range;

use anyhow::ensure;
use logmill_client::{
    Admin, DeadLetterStatus, DeadLetterSummary, DeploymentDescription, DeploymentName, Error,
    ErrorCode, Offset, TopicDescription, TopicName,
};
use logmill_model::FailureReason;

use super::dead_letters::require_topic;
use super::reasons;
use crate::{Result, usage};

/// The number of dead letters at which a batch ends. A batch is held in memory to be sorted, at
/// about 200 bytes per dead letter.
const BATCH_MAX: usize = 65_536;
/// The maximum number of dead letters to list per request.
const PAGE_MAX: u32 = 1000;

/// The flags that select dead letters.
#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct Filter {
    /// Only dead letters whose first or latest failure has this reason
    #[arg(long, value_name = "R", value_parser = reasons())]
    reason: Option<String>,
    /// Only the dead letter at this offset of the dead-letter topic; repeatable
    #[arg(long = "offset", value_name = "O")]
    offsets: Vec<u64>,
    /// Only this partition of the dead-letter topic
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
}

impl Filter {
    /// Returns the failure reason that `--reason` selects, if any.
    pub(super) fn reason(&self) -> Option<FailureReason> {
        self.reason.as_ref()?.parse().ok()
    }

    /// Whether the filter selects individual dead letters by offset.
    pub(super) fn has_offsets(&self) -> bool {
        !self.offsets.is_empty()
    }
}

/// A search for the open dead letters of a deployment that match a [`Filter`], which returns them
/// in batches.
#[derive(Debug)]
pub(super) struct Selection {
    admin: Admin,
    pub(super) deployment: DeploymentDescription,
    /// The dead-letter topic.
    pub(super) topic: TopicName,
    filter: Filter,
    /// The partitions and offset ranges of the dead-letter topic that remain to be searched.
    rest: VecDeque<(u32, Range<Offset>)>,
    /// The number of dead letters that were selected by offset, but are already redriven or purged.
    pub(super) not_open: u64,
}

impl Selection {
    /// Starts a search. Fails if the deployment cannot have dead letters, or if the filter does not
    /// fit its dead-letter topic.
    pub(super) async fn open(admin: Admin, name: &DeploymentName, filter: Filter) -> Result<Self> {
        let deployment = admin.deployment(name.clone()).await?;
        let world = deployment.world;
        ensure!(
            world.has_lanes(),
            "{name} is a {world}, and only consumers and queues have dead letters"
        );
        Box::pin(require_topic(&admin, &deployment)).await?;
        let topic = deployment.dlq();
        let rest = match admin.topic(topic.clone()).await {
            Ok(description) => ranges(&description, &filter)?,
            Err(Error::Rejected { code: ErrorCode::UnknownTopic, .. }) => VecDeque::new(),
            Err(error) => return Err(error.into()),
        };
        Ok(Self { admin, deployment, topic, filter, rest, not_open: 0 })
    }

    /// Returns the next batch: a partition of the dead-letter topic, and its matching dead letters
    /// in the order of their original records. Returns `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<(u32, Vec<DeadLetterSummary>)>> {
        while let Some((partition, mut range)) = self.rest.pop_front() {
            let mut dead_letters = Vec::new();
            while dead_letters.len() < BATCH_MAX && range.start < range.end {
                let name = self.deployment.name.clone();
                let offset = range.start;
                let page = self.admin.dead_letters(name, partition, range.clone(), PAGE_MAX);
                let page = page.await?;
                ensure!(
                    !(self.filter.has_offsets() && page.dead_letters.is_empty()),
                    "offset {offset} of {}/{partition} is not a dead letter of {}",
                    self.topic,
                    self.deployment.name
                );
                for dead_letter in page.dead_letters {
                    if self.selects(partition, &dead_letter)? {
                        dead_letters.push(dead_letter);
                    }
                }
                range.start = page.next.unwrap_or(range.end);
            }

            if range.start < range.end {
                self.rest.push_front((partition, range));
            }
            if !dead_letters.is_empty() {
                // In source order, so that records of a key stay in order.
                dead_letters.sort_by_key(|summary| {
                    (summary.source.offset, summary.source.partition, summary.offset)
                });
                return Ok(Some((partition, dead_letters)));
            }
        }
        Ok(None)
    }

    /// Whether a dead letter is open and matches the reason. Fails if it was selected by offset but
    /// has a different reason.
    fn selects(&mut self, partition: u32, dead_letter: &DeadLetterSummary) -> Result<bool> {
        let DeadLetterSummary { offset, reason, latest_reason, status, .. } = dead_letter;
        let is_named = self.filter.has_offsets();
        if let Some(wanted) = &self.filter.reason
            && wanted != reason
            && Some(wanted) != latest_reason.as_ref()
        {
            let topic = &self.topic;
            ensure!(!is_named, "offset {offset} of {topic}/{partition} has reason {reason}");
            return Ok(false);
        }
        let is_open = *status == DeadLetterStatus::Open;
        if is_named && !is_open {
            self.not_open += 1;
        }
        Ok(is_open)
    }
}

/// Returns the partitions and offset ranges of the dead-letter topic that `filter` selects.
fn ranges(topic: &TopicDescription, filter: &Filter) -> Result<VecDeque<(u32, Range<Offset>)>> {
    let name = &topic.name;
    let count = topic.partitions.len();
    let mut partitions = topic.partitions.clone();
    partitions.retain(|found| filter.partition.is_none_or(|only| only == found.partition));
    if partitions.is_empty() {
        return Err(usage(format!("topic {name} has partitions 0 to {}", count - 1)));
    }
    if !filter.has_offsets() {
        return Ok(partitions.iter().map(|all| (all.partition, all.start..all.end)).collect());
    }

    let [partition] = partitions[..] else {
        return Err(usage(format!(
            "topic {name} has {count} partitions; --offset requires --partition"
        )));
    };
    let mut offsets = filter.offsets.clone();
    offsets.sort_unstable();
    offsets.dedup();
    let one = |at: u64| (partition.partition, Offset(at)..Offset(at.saturating_add(1)));
    Ok(offsets.into_iter().map(one).collect())
}

#[cfg(test)]
mod tests {
    use logmill_client::{PartitionDescription, Timestamp, TopicPolicy};

    use super::*;
    use crate::Failure;

    fn topic(partitions: u32) -> TopicDescription {
        let describe = |partition| PartitionDescription {
            partition,
            start: Offset(2),
            end: Offset(9),
            stable_end: None,
            bytes: 0,
            lost: 0,
        };
        TopicDescription {
            name: "t".parse().unwrap(),
            created_ts: Timestamp(0),
            policy: TopicPolicy::default(),
            partitions: (0..partitions).map(describe).collect(),
            placement: Default::default(),
            shard: None,
            webhook: None,
            webhook_key: None,
            owner: None,
            shards: Vec::new(),
            kafka_settings: Default::default(),
            labels: Default::default(),
            gateway: None,
            exchange: None,
            corrections: 0,
        }
    }

    fn found(partitions: u32, offsets: &[u64], partition: Option<u32>) -> Result<String> {
        let filter = Filter { reason: None, offsets: offsets.to_vec(), partition };
        let ranges = ranges(&topic(partitions), &filter)?;
        let shown = |(partition, range): &(u32, Range<Offset>)| {
            format!("{partition}:{}..{}", range.start, range.end)
        };
        Ok(ranges.iter().map(shown).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn all_partitions_are_searched_unless_offsets_are_named() {
        for (partitions, offsets, partition, expected) in [
            (1, &[][..], None, "0:2..9"),
            (2, &[], None, "0:2..9 1:2..9"),
            (2, &[], Some(1), "1:2..9"),
            (1, &[7, 3, 7], None, "0:3..4 0:7..8"),
            (3, &[7], Some(2), "2:7..8"),
        ] {
            assert_eq!(found(partitions, offsets, partition).unwrap(), expected);
        }
        for (partitions, offsets, partition, says) in [
            (2, &[7][..], None, "--partition"),
            (2, &[7], Some(2), "partitions 0 to 1"),
            (1, &[], Some(1), "partitions 0 to 0"),
        ] {
            let error = found(partitions, offsets, partition).unwrap_err();
            assert!(error.is::<Failure>() && error.to_string().contains(says), "{error}");
        }
    }
}
