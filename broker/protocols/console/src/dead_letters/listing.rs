//! Pages through the open dead letters of a deployment, however old they are.

use std::collections::BTreeMap;

use logmill_model::{Offset, Timestamp};
use logmill_wire::{DeploymentDescription, PartitionDescription, ops};

use super::search::{Entry, groups, search};
use crate::broker::{Broker, ErrorResponse};
use crate::paging::Address;
use crate::paging::partitions::{self, Anchor, Direction, Listing, PartitionReader};

/// The maximum number of dead letters on one page.
const ENTRIES_SHOWN: usize = 50;
/// The number of offsets after which one read for a page stops.
const SEARCHED_MAX: u64 = 20_000;
/// The maximum number of offsets in one range of a read.
const SEARCHED_AT_ONCE: u64 = 1000;
/// The number of the newest dead letters from which [`recent_causes`] are taken.
const SAMPLED: usize = 20;

/// Reads the open dead letters that match a condition.
struct OpenReader<'a> {
    broker: &'a dyn Broker,
    deployment: &'a DeploymentDescription,
    is_wanted: &'a (dyn Fn(&Entry) -> bool + Sync),
    /// The number of offsets after which one read stops.
    searched_max: u64,
}

impl PartitionReader for OpenReader<'_> {
    type Item = Entry;

    fn place(entry: &Entry) -> (Timestamp, Offset) {
        (entry.cause.last_failed_ts, entry.offset)
    }

    async fn read(
        &self,
        partition: &PartitionDescription,
        direction: Direction,
        mut position: Offset,
        wanted: usize,
    ) -> Result<(Vec<Entry>, Offset), ErrorResponse> {
        let mut found = Vec::new();
        let mut searched = 0;
        while found.len() < wanted && searched < self.searched_max {
            // The ranges grow, to pass closed dead letters quickly.
            let count = searched.max(wanted as u64).min(SEARCHED_AT_ONCE);
            let range = direction.range(partition, position, count);
            if range.is_empty() {
                break;
            }
            searched += count;
            position = if direction == Direction::Earlier { range.start } else { range.end };

            let mut entries =
                search(self.broker, self.deployment, partition.partition, range).await?;
            entries.retain(self.is_wanted);
            if direction == Direction::Earlier {
                entries.reverse();
            }
            found.extend(entries);
        }
        Ok((found, position))
    }
}

/// Reads the page that `address` selects, of the open dead letters for which `is_wanted` is true.
/// `all` has all of those if they are known, so that no offsets around them are searched.
pub(super) async fn page(
    broker: &dyn Broker,
    deployment: &DeploymentDescription,
    address: &Address,
    is_wanted: &(dyn Fn(&Entry) -> bool + Sync),
    all: Option<&[Entry]>,
) -> Result<Listing<Entry>, ErrorResponse> {
    // A deployment without dead letters may have no topic for them.
    if all.is_some_and(<[Entry]>::is_empty) {
        return Ok(Listing::default());
    }
    let mut searched =
        broker.call(ops::TopicDescribe { topic: deployment.dlq() }).await?.partitions;
    if let Some(all) = all {
        let mut ranges: BTreeMap<u32, (Offset, Offset)> = BTreeMap::new();
        for &Entry { partition, offset, .. } in all {
            let (start, end) = ranges.entry(partition).or_insert((offset, offset));
            (*start, *end) = (offset.min(*start), offset.next().max(*end));
        }
        for partition in &mut searched {
            let empty = (partition.end, partition.end);
            (partition.start, partition.end) =
                ranges.get(&partition.partition).copied().unwrap_or(empty);
        }
    }

    let anchor = Anchor::linked(address, &searched)?.unwrap_or_else(|| Anchor::newest(&searched));
    let reader = OpenReader { broker, deployment, is_wanted, searched_max: SEARCHED_MAX };
    partitions::list(&reader, &searched, anchor, ENTRIES_SHOWN).await
}

/// Describes the causes of a deployment's newest open dead letters in one line each, the most
/// frequent first. It reads little, and so may find none.
pub(crate) async fn recent_causes(
    broker: &dyn Broker,
    deployment: &DeploymentDescription,
) -> Result<Vec<String>, ErrorResponse> {
    let topic = broker.call(ops::TopicDescribe { topic: deployment.dlq() }).await?;
    let reader =
        OpenReader { broker, deployment, is_wanted: &|_| true, searched_max: SEARCHED_AT_ONCE };
    let anchor = Anchor::newest(&topic.partitions);
    let newest = partitions::list(&reader, &topic.partitions, anchor, SAMPLED).await?;
    let lines = groups(&newest.items)
        .into_iter()
        .map(|group| format!("{}: {}", group.reason, crate::failure::first_line(&group.example)));
    Ok(lines.collect())
}
