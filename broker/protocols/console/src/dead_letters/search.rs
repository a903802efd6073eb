//! Finds the open dead letters of a deployment, groups them by cause, and redrives or purges them.
//!
//! A dead letter is *open* until it is redriven or purged. The search goes backward from the end of
//! each partition, and is limited, so it may miss the oldest ones.
//!
//! A *cause* is a dead letter's reason together with its error text, without the variable parts of
//! that text.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::ops::Range;

use logmill_model::limits::DEAD_LETTERS_MAX;
use logmill_model::{
    CauseGroup, CauseGroups, DeadLetter, DeploymentName, Offset, ReadRecord, Record,
};
use logmill_wire::{
    DeadLetterStatus, DeadLettersMarked, DeploymentDescription, PartitionDescription, ops,
};

use super::consent::Consent;
use crate::broker::{Broker, ErrorResponse};
use crate::{text, value};

/// The number of open dead letters after which the search of a partition stops.
const FOUND_MAX: usize = 5000;
/// The maximum number of offsets that are searched in each partition.
const SEARCHED_MAX: u64 = 100_000;
/// The number of offsets whose status one request fetches.
const PAGE_MAX: u32 = 1000;

/// An open dead letter, with its key and a preview of its value formatted for display.
pub(super) struct Entry {
    pub(super) partition: u32,
    pub(super) offset: Offset,
    /// The cause of the last failure.
    pub(super) cause: DeadLetter,
    /// The version that first failed on the record.
    pub(super) first_version: u32,
    pub(super) key: String,
    /// A hash of the whole key, which tells keys apart that are shortened to the same text.
    pub(super) key_hash: u64,
    pub(super) value: String,
    /// Whether the failed record's event time is behind the watermark, so that it would be late if
    /// it were redriven now. Always false unless the search has found this dead letter.
    pub(super) is_late: bool,
    /// Whether a redrive must accept that the record is a probable duplicate. Always false unless
    /// the search has found this dead letter.
    pub(super) is_duplicate: bool,
}

/// Finds the newest open dead letters of a deployment, newest first.
pub(super) async fn find(
    broker: &dyn Broker,
    deployment: &DeploymentDescription,
) -> Result<Vec<Entry>, ErrorResponse> {
    let mut found = Vec::new();
    if deployment.open_dead_letters == 0 {
        return Ok(found);
    }

    let topic = broker.call(ops::TopicDescribe { topic: deployment.dlq() }).await?;
    for PartitionDescription { partition, start, mut end, .. } in topic.partitions {
        let oldest = Offset(end.0.saturating_sub(SEARCHED_MAX)).max(start);
        let enough = deployment.open_dead_letters.min((found.len() + FOUND_MAX) as u64);
        // The search continues past closed dead letters, since the remaining open ones may be old.
        while end > oldest && (found.len() as u64) < enough {
            let from = Offset(end.0.saturating_sub(u64::from(PAGE_MAX))).max(oldest);
            found.extend(search(broker, deployment, partition, from..end).await?);
            end = from;
        }
    }
    found.sort_by_key(|entry| Reverse((entry.cause.last_failed_ts, entry.offset)));
    Ok(found)
}

/// Returns the open dead letters in a range of offsets.
pub(super) async fn search(
    broker: &dyn Broker,
    deployment: &DeploymentDescription,
    partition: u32,
    range: Range<Offset>,
) -> Result<Vec<Entry>, ErrorResponse> {
    let mut found = Vec::new();
    let mut from = range.start;
    while from < range.end {
        let name = deployment.name.clone();
        let request = ops::DlqLs { name, partition, from, to: Some(range.end), max: PAGE_MAX };
        let mut page = broker.call(request).await?;
        page.dead_letters.retain(|summary| summary.status == DeadLetterStatus::Open);
        let open: BTreeMap<_, _> =
            page.dead_letters.iter().map(|open| (open.offset, open)).collect();

        let to = page.next.unwrap_or(range.end);
        let first = open.keys().next().copied().unwrap_or(to);
        let visit = |stored: &ReadRecord| {
            if let Some(summary) = open.get(&stored.offset) {
                let entry = Entry::from_record(partition, stored.offset, &stored.record);
                found.extend(entry.map(|entry| Entry {
                    is_late: deployment.is_late(summary),
                    is_duplicate: summary.probable_duplicate,
                    ..entry
                }));
            }
        };
        broker.scan(&deployment.dlq(), partition, first..to, visit).await?;
        from = to;
    }
    Ok(found)
}

/// Groups dead letters by cause, largest group first.
pub(super) fn groups(entries: &[Entry]) -> Vec<CauseGroup> {
    let mut groups = CauseGroups::new(entries.len());
    for entry in entries {
        groups.add(&entry.cause);
    }
    groups.into_sorted()
}

impl Entry {
    pub(super) fn from_record(partition: u32, offset: Offset, record: &Record) -> Option<Self> {
        let cause = DeadLetter::from_record(record)?;
        Some(Self {
            partition,
            offset,
            first_version: cause.version,
            cause: cause.latest(),
            key: value::key(record.key.as_deref()),
            key_hash: BuildHasherDefault::<DefaultHasher>::new().hash_one(&record.key),
            value: value::preview(record.value.as_deref()),
            is_late: false,
            is_duplicate: false,
        })
    }
}

/// Applies an `action`, either `redrive` or `purge`, to dead letters of the deployment `name`.
/// `reason` is the one by which the user has selected them, if any. Returns a message that describes
/// the result.
pub(super) async fn apply_action(
    broker: &dyn Broker,
    name: &DeploymentName,
    action: &str,
    entries: &[&Entry],
    reason: &str,
    consent: &Consent,
) -> Result<String, ErrorResponse> {
    let mut by_partition: BTreeMap<u32, Vec<&Entry>> = BTreeMap::new();
    for entry in entries {
        by_partition.entry(entry.partition).or_default().push(entry);
    }

    let mut all = DeadLettersMarked::default();
    for (partition, mut entries) in by_partition {
        // A lane accepts them in the order of its source.
        entries.sort_by_key(|entry| (entry.cause.source.offset, entry.offset));
        for entries in entries.chunks(DEAD_LETTERS_MAX) {
            let name = name.clone();
            let offsets = entries.iter().map(|entry| entry.offset).collect();
            let marked = match action {
                "redrive" => broker.call(consent.redrive(name, partition, offsets, reason)?).await,
                "purge" => broker.call(ops::DlqPurge { name, partition, offsets }).await,
                _ => {
                    let text = format!("unknown dead-letter action {action:?}");
                    return Err(ErrorResponse::bad(text));
                }
            };
            let marked = marked.map_err(|error| with_progress(error, all.marked))?;
            all.marked += marked.marked;
            all.superseded += marked.superseded;
            all.skipped.extend(marked.skipped);
            all.no_room.extend(marked.no_room);
            all.busy.extend(marked.busy);
        }
    }

    let done = text::counted(&all.marked, "dead letter");
    let mut text = match action {
        "purge" => format!("{done} purged."),
        _ => format!("{done} redriven. Records that fail again are dead-lettered again."),
    };
    if all.superseded > 0 {
        let count = all.superseded;
        text.push_str(&format!(" {count} superseded and purged: processed again after a reset."));
    }
    let left = all.skipped.iter().chain(&all.no_room).chain(&all.busy);
    for left in left.take(3) {
        text.push_str(&format!(" {} left: {}.", left.offsets.len(), left.why));
    }
    Ok(text)
}

/// Prefixes an error with the number of dead letters that earlier requests of the same action have
/// already handled, if any.
fn with_progress(mut error: ErrorResponse, done: u64) -> ErrorResponse {
    if done > 0 {
        let done = text::counted(&done, "dead letter");
        error.text = format!(
            "Stopped after at least {done}; repeat the action for the rest: {}",
            error.text
        );
    }
    error
}
