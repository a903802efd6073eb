//! The *survey* of an erasure: what it would remove from one shard, and which unfinished work it
//! would drop.
//!
//! The log has no index by key, so a survey must read records. It reads the newest ones, up to a
//! limit, and reports each topic that it could not cover.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use logmill_model::{Offset, PartitionId};
use logmill_wire::DeadLetterStatus;
use tokio::time::Instant;

use super::ErasedSearch;
use crate::Error;
use crate::database::Database;
use crate::database::peers::erasure::{Survey, SurveyQuery, Work};
use crate::internal::RecordPosition;

/// The most bytes that a survey reads to count records. It may read as many again to find
/// unfinished work.
const SURVEY_BYTES_MAX: u64 = 256 << 20;

/// The time after which a survey starts no more reads. It is shorter than the deadline of a request
/// to another shard.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(8);

/// The offsets of one partition that belong to one kind of unfinished work.
struct Unfinished {
    work: Work,
    /// All offsets from here on.
    from: Offset,
    /// The earlier offsets, such as those of parked records.
    earlier: BTreeSet<Offset>,
}

/// The unfinished work of each partition.
type WorkByPartition = BTreeMap<PartitionId, Vec<Unfinished>>;

impl Survey {
    /// Surveys the log of a shard. Module state and HTTP calls are left to the caller.
    /// `unforwarded` returns the first offset of a forwarding queue that has not arrived in its shard.
    ///
    /// # Errors
    /// Any error of a read.
    pub async fn of_log(
        db: &Database,
        query: &SurveyQuery,
        unforwarded: &(dyn Fn(PartitionId) -> Offset + Sync),
    ) -> Result<Self, Error> {
        let search = ErasedSearch::new(&db.reader, query.erasure.clone());
        let deadline = Instant::now() + SURVEY_TIME_MAX;
        // The positions of all readers are taken before the first read. So a record that moves on
        // to a later stage of a pipeline during the survey is found in one stage or the other.
        let work = if query.finds_work {
            unfinished_work(db, query, unforwarded)
        } else {
            WorkByPartition::new()
        };

        let mut survey = Self::default();
        for (partition, mut unread) in ranges_to_search(db, query, &work) {
            let unfinished = work.get(&partition).map_or(&[][..], Vec::as_slice);
            let first = unread.start;
            let mut records = 0;
            while !unread.is_empty() && Instant::now() < deadline {
                for offset in search.next_in(partition, &mut unread).await? {
                    records += 1;
                    survey.count_work(db, unfinished, RecordPosition { partition, offset });
                }
            }

            let is_searched_from = |from: Offset| {
                unread.is_empty() && first <= from.max(db.log.start_offset(partition))
            };
            let skipped = unfinished.iter().filter(|work| !is_searched_from(work.first()));
            survey.unchecked.extend(skipped.map(|unfinished| unfinished.work.clone()));
            let topic = survey.topics.entry(partition.topic).or_default();
            topic.records += records;
            // The earlier records of a forwarding queue are counted in the shard that has received them.
            let is_forwarding = |work: &&Unfinished| matches!(work.work, Work::Forwarding(_));
            let counted_from = unfinished.iter().find(is_forwarding).map(Unfinished::first);
            topic.is_partial |= !is_searched_from(counted_from.unwrap_or(Offset::ZERO));
        }

        if query.finds_work {
            for delayed in search.delayed(Offset::ZERO).await? {
                survey.add_work(Work::Delayed(delayed.topic), 1);
            }
        }
        Ok(survey)
    }

    /// Counts an erased record in each kind of its partition's `unfinished` work that has it.
    fn count_work(&mut self, db: &Database, unfinished: &[Unfinished], record: RecordPosition) {
        for Unfinished { work, from, earlier } in unfinished {
            let is_unfinished = match work {
                Work::DeadLetters(_) => {
                    db.views.dead_letters().status(record) == DeadLetterStatus::Open
                }
                _ => record.offset >= *from || earlier.contains(&record.offset),
            };
            self.add_work(work.clone(), u64::from(is_unfinished));
        }
    }
}

impl Unfinished {
    fn starting_at(work: Work, from: Offset) -> Self {
        Self { work, from, earlier: BTreeSet::new() }
    }

    /// Returns the lowest offset that belongs to the work.
    fn first(&self) -> Offset {
        self.earlier.first().map_or(self.from, |first| self.from.min(*first))
    }
}

/// Finds the offsets that the readers of an erasure's topics have not finished.
fn unfinished_work(
    db: &Database,
    query: &SurveyQuery,
    unforwarded: &dyn Fn(PartitionId) -> Offset,
) -> WorkByPartition {
    let scope = &query.erasure.scope;
    let catalog = db.views.catalog();
    let mut work = WorkByPartition::new();
    let mut add = |partition, unfinished| {
        if scope.covers(partition) {
            work.entry(partition).or_default().push(unfinished);
        }
    };

    for &reader in &scope.readers {
        let requests = db.views.requests_lane(reader).map(|lane| (Work::Requests(reader), lane));
        let sources =
            db.views.lanes_of(reader).into_iter().map(|lane| (Work::Records(reader), lane));
        for (work, (lane, cursor)) in sources.chain(requests) {
            let earlier =
                cursor.parked_records.in_source(..).chain(cursor.leases.in_source(..)).collect();
            add(lane.source, Unfinished { work: work.clone(), from: cursor.record.next, earlier });

            let mut redriven = BTreeMap::<PartitionId, BTreeSet<Offset>>::new();
            for letter in cursor.dead_letters() {
                redriven.entry(letter.partition).or_default().insert(letter.offset);
            }
            for (partition, earlier) in redriven {
                add(partition, Unfinished { work: work.clone(), from: Offset(u64::MAX), earlier });
            }
        }
    }

    for partition in stored_partitions(db, query) {
        let Range { start, end } = db.log.ends(partition);
        if catalog.forwarded_to(partition).is_some() {
            add(
                partition,
                Unfinished::starting_at(Work::Forwarding(partition.topic), unforwarded(partition)),
            );
        } else if catalog.is_dead_letter_topic(partition.topic)
            && db.views.dead_letters().has_open(partition, start..end)
        {
            add(partition, Unfinished::starting_at(Work::DeadLetters(partition.topic), start));
        }
    }

    for (group, partition, committed) in &query.groups {
        if catalog.topic_name(partition.topic).is_some()
            && catalog.forwarded_to(*partition).is_none()
        {
            add(*partition, Unfinished::starting_at(Work::Group(group.clone()), *committed));
        }
    }
    work
}

/// Lists this shard's partitions and forwarding queues of an erasure's topics.
fn stored_partitions(db: &Database, query: &SurveyQuery) -> Vec<PartitionId> {
    let catalog = db.views.catalog();
    let topics = query.erasure.scope.topics.iter();
    let topics = topics.filter_map(|id| catalog.topic(catalog.topic_name(*id)?));
    topics.flat_map(|topic| topic.partition_ids()).collect()
}

/// Chooses the offsets to search in each partition: those of its unfinished `work`, and all others
/// if the query counts them, as far as they fit the limit.
fn ranges_to_search(
    db: &Database,
    query: &SurveyQuery,
    work: &WorkByPartition,
) -> BTreeMap<PartitionId, Range<Offset>> {
    let firsts = work.iter().filter_map(|(partition, unfinished)| {
        Some((*partition, unfinished.iter().map(Unfinished::first).min()?))
    });
    let mut ranges = newest_within_limit(db, firsts.collect());
    if query.counts_all {
        let catalog = db.views.catalog();
        let mut counted = stored_partitions(db, query);
        counted.retain(|partition| catalog.forwarded_to(*partition).is_none());
        let whole = counted.into_iter().map(|partition| (partition, Offset::ZERO)).collect();
        for (partition, more) in newest_within_limit(db, whole) {
            let range = ranges.entry(partition).or_insert_with(|| more.clone());
            range.start = range.start.min(more.start);
        }
    }
    ranges
}

/// Returns the offsets of each partition from its offset in `firsts` to its end. If they exceed
/// [`SURVEY_BYTES_MAX`] together, each range loses the same share of its oldest offsets.
fn newest_within_limit(
    db: &Database,
    firsts: Vec<(PartitionId, Offset)>,
) -> BTreeMap<PartitionId, Range<Offset>> {
    let mut ranges = BTreeMap::new();
    let mut total_bytes = 0;
    for (partition, first) in firsts {
        let Range { start, end } = db.log.ends(partition);
        let first = first.clamp(start, end);
        total_bytes += scale(
            db.log.partition_bytes(partition),
            first.distance_to(end),
            start.distance_to(end),
        );
        ranges.insert(partition, first..end);
    }

    if total_bytes > SURVEY_BYTES_MAX {
        for range in ranges.values_mut() {
            let kept = scale(range.start.distance_to(range.end), SURVEY_BYTES_MAX, total_bytes);
            range.start = Offset(range.end.0 - kept);
        }
    }
    ranges
}

/// Returns the share `part / whole` of `value`, where `part` is at most `whole`.
fn scale(value: u64, part: u64, whole: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(part) / u128::from(whole.max(1));
    u64::try_from(scaled).unwrap_or(value)
}
