//! Retention: moves the start of each partition to the first record that its topic's policy keeps.
//!
//! A pass checks every topic with a limit and commits the new starts as records of `_segments`. The views
//! trim the log when these are durable. Claims that are older than their deployment's window expire the same
//! way. A start is never computed again: a restart or a new policy continues from the committed one.
//! **Retention removes whole batches, and never a record that is younger than the time limit or within the
//! size limit.**

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use logmill_log::Log;
use logmill_model::internal::{DeploymentRecord, SegmentsRecord, StartRecord, TopicRecord};
use logmill_model::{
    Append, Commit, CommitClass, Offset, OnFull, PartitionId, Record, RecordBatch, Refusal,
    Timestamp, TopicId, TopicPolicy, World,
};
use tokio::sync::watch;

use crate::Error;
use crate::limits::{AGE_CHECK_MS_MAX, AUDIT_BYTES, SENT_REQUESTS_BYTES, STARTS_MAX};
use crate::services::Services;
use crate::views::catalog::Catalog;

/// How many times the age of a topic's records is checked within its retention time, at most. A check may
/// read from disk for each partition.
const AGE_CHECKS: u64 = 20;

/// Limits checks of decisions to once a minute, since each takes one read per source.
const DECISIONS_CHECK_MS: u64 = AGE_CHECK_MS_MAX * AGE_CHECKS;

/// Applies the policies until the engine stops.
pub(crate) async fn run(
    services: Arc<Services>,
    interval: Duration,
    mut stop: watch::Receiver<bool>,
) {
    let mut retention = Retention::default();
    let mut policies = services.policies.subscribe();
    loop {
        policies.mark_unchanged();
        services.clock.keep_boot_time();
        let wait = match retention.pass(&services).await {
            Ok(Pass::Whole) => interval,
            Ok(Pass::Part) => Duration::ZERO,
            Err(Error::ShuttingDown | Error::Unknown) => return,
            Err(error) => {
                tracing::warn!(%error, "retention failed; trying again later");
                interval
            }
        };
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            // An error cannot happen: `services` keeps the sender alive.
            _ = policies.changed() => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

/// How much of its work a pass has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pass {
    /// Every partition starts where its policy requires.
    Whole,
    /// There are more starts to move than fit one commit.
    Part,
}

/// State that is kept between passes. A restart may lose it.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    /// When the age of a topic's records was last checked, and for which retention time. The key is the first
    /// partition that the check covers.
    aged: HashMap<PartitionId, (Timestamp, u64)>,
}

impl Retention {
    /// Moves the start of each partition that has expired records.
    pub(crate) async fn pass(&mut self, services: &Arc<Services>) -> Result<Pass, Error> {
        let (catalog, now) = (services.views.catalog(), services.clock.confirmed_now());
        let limited = self.limited(services, &catalog, now);
        if limited.is_empty() {
            return Ok(Pass::Whole);
        }
        let starts = starts(&*services.log, &limited).await;
        if starts.is_empty() {
            return Ok(Pass::Whole);
        }
        let committed = services.commit(commit_of(&starts)?).await;
        if committed.is_err() || starts.len() == STARTS_MAX {
            // Some expired records remain: check all ages again in the next pass.
            self.aged.clear();
        }
        match committed {
            Ok(_) if starts.len() == STARTS_MAX => Ok(Pass::Part),
            // A topic was deleted in the meantime.
            Ok(_) | Err(Error::Refused(Refusal::NoSuchPartition(_))) => Ok(Pass::Whole),
            Err(error) => Err(error),
        }
    }

    /// The partitions with a limit to check now.
    fn limited(&mut self, services: &Services, catalog: &Catalog, now: Timestamp) -> Vec<Limited> {
        let mut limited: Vec<Limited> =
            catalog.topics().map(|(_, topic)| self.of_topic(topic, now)).collect();
        for (name, deployment) in catalog.deployments() {
            let Some(version) = catalog.active_version(name) else { continue };
            let window_ms = version.settings.idempotency_window_ms;
            limited.extend(self.of_claims(deployment, window_ms, now));
            let on = version.settings.on.iter().filter_map(|topic| catalog.topic(topic));
            limited.extend(self.of_decisions(deployment, on.map(|topic| &**topic), now));
            limited.extend(self.of_requests(services, deployment, now));
        }
        limited.push(Limited {
            topic: TopicId::AUDIT,
            partitions: 0..1,
            cutoff: None,
            bytes: Some(AUDIT_BYTES),
            of: None,
            before: None,
        });
        let is_there: HashSet<PartitionId> = limited.iter().map(Limited::first).collect();
        self.aged.retain(|first, _| is_there.contains(first));
        limited.retain(|it| it.cutoff.is_some() || it.bytes.is_some() || it.of.is_some());
        limited
    }

    fn of_topic(&mut self, topic: &TopicRecord, now: Timestamp) -> Limited {
        let cutoff =
            self.cutoff(PartitionId::new(topic.id, 0), topic.policy.retention_time_ms, now);
        Limited { cutoff, ..Limited::new(topic, &topic.policy, now) }
    }

    /// Decisions are kept as long as the records that they are about.
    fn of_decisions<'a>(
        &mut self,
        deployment: &DeploymentRecord,
        on: impl Iterator<Item = &'a TopicRecord>,
        now: Timestamp,
    ) -> Option<Limited> {
        let decisions = PartitionId::decisions_of(deployment.id)?;
        if !deployment.world.has_lanes() {
            return None;
        }
        let is_due = self.cutoff(decisions, Some(DECISIONS_CHECK_MS), now).is_some();
        let sources: Vec<PartitionId> = on.flat_map(|topic| topic.partition_ids()).collect();
        Some(Limited {
            topic: decisions.topic,
            partitions: decisions.index..decisions.index.saturating_add(1),
            cutoff: None,
            bytes: None,
            of: is_due.then_some(sources),
            before: None,
        })
    }

    fn of_claims(
        &mut self,
        deployment: &DeploymentRecord,
        window_ms: u64,
        now: Timestamp,
    ) -> Option<Limited> {
        let claims = PartitionId::claims_of(deployment.id)?;
        let is_one = deployment.world == World::Consumer;
        is_one.then(|| Limited {
            topic: claims.topic,
            partitions: claims.index..claims.index.saturating_add(1),
            cutoff: self.cutoff(claims, Some(window_ms), now),
            bytes: None,
            of: None,
            before: None,
        })
    }

    /// HTTP requests are kept until they are answered, and the recent ones for traces and replays.
    fn of_requests(
        &mut self,
        services: &Services,
        deployment: &DeploymentRecord,
        now: Timestamp,
    ) -> Option<Limited> {
        let (lane, cursor) = services.views.requests_lane(deployment.id)?;
        self.cutoff(lane.source, Some(DECISIONS_CHECK_MS), now)?;
        Some(Limited {
            topic: lane.source.topic,
            partitions: lane.source.index..lane.source.index.saturating_add(1),
            cutoff: Some(services.state_since()),
            bytes: Some(SENT_REQUESTS_BYTES),
            of: None,
            before: Some(cursor.low_watermark()),
        })
    }

    /// The time before which records have expired; `None` if it is too early for another check.
    fn cutoff(
        &mut self,
        first: PartitionId,
        keep_ms: Option<u64>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let due_ms = |keep_ms: u64| (keep_ms / AGE_CHECKS).min(AGE_CHECK_MS_MAX);
        let keep_ms = keep_ms.filter(|keep_ms| {
            self.aged.get(&first).is_none_or(|(last, kept_ms)| {
                kept_ms != keep_ms || *last > now || last.ms_until(now) >= due_ms(*keep_ms)
            })
        })?;
        self.aged.insert(first, (now, keep_ms));
        Some(now.minus_ms(keep_ms))
    }
}

/// The records to retain in a range of a topic's partitions.
#[derive(Debug)]
struct Limited {
    topic: TopicId,
    partitions: Range<u32>,
    /// Records that were appended at this time or later.
    cutoff: Option<Timestamp>,
    /// At least this many bytes of each partition.
    bytes: Option<u64>,
    /// Records at least as new as the oldest record of these partitions.
    of: Option<Vec<PartitionId>>,
    /// Records from this offset on, regardless of the other limits.
    before: Option<Offset>,
}

/// The partitions to trim and their new starts, at most as many as fit one commit.
async fn starts(log: &dyn Log, limited: &[Limited]) -> Vec<(PartitionId, Offset)> {
    let mut starts = Vec::new();
    for it in limited {
        for index in it.partitions.clone() {
            let partition = PartitionId::new(it.topic, index);
            if let Some(start) = it.start(log, partition).await {
                starts.push((partition, start));
            }
            if starts.len() == STARTS_MAX {
                return starts;
            }
        }
    }
    starts
}

/// The number of records that the topic's current policy keeps and `policy` would remove now.
pub(crate) async fn removed_by(
    services: &Services,
    topic: &TopicRecord,
    policy: &TopicPolicy,
) -> u64 {
    let log = &*services.log;
    let now = services.clock.now();
    let current = Limited::new(topic, &topic.policy, now);
    let proposed = Limited::new(topic, policy, now);
    let mut records = 0;
    for partition in topic.partition_ids() {
        let Some(end) = proposed.start(log, partition).await else { continue };
        let start =
            current.start(log, partition).await.unwrap_or_else(|| log.start_offset(partition));
        records += end.0.saturating_sub(start.0);
    }
    records
}

impl Limited {
    fn new(topic: &TopicRecord, policy: &TopicPolicy, now: Timestamp) -> Self {
        Self {
            topic: topic.id,
            partitions: 0..topic.partitions,
            cutoff: policy.retention_time_ms.map(|ms| now.minus_ms(ms)),
            bytes: policy.retention_bytes.filter(|_| policy.on_full == OnFull::DropOldest),
            of: None,
            before: None,
        }
    }

    fn first(&self) -> PartitionId {
        PartitionId::new(self.topic, self.partitions.start)
    }

    /// The partition's new start, if it must move.
    async fn start(&self, log: &dyn Log, partition: PartitionId) -> Option<Offset> {
        let now = log.start_offset(partition);
        let young = match self.cutoff {
            Some(cutoff) => match log.retained_since(partition, cutoff).await {
                Ok(offset) => Some(offset),
                Err(error) => {
                    tracing::warn!(%partition, %error, "can't check the age of the partition's records");
                    None
                }
            },
            None => None,
        };
        let enough = match self.bytes {
            Some(bytes) if log.partition_bytes(partition) > bytes => {
                log.retained_from(partition, bytes).await.inspect_err(report(partition)).ok()
            }
            _ => None,
        };
        let about = match &self.of {
            Some(sources) => about(log, partition, sources).await,
            None => None,
        };
        let start = young.max(enough).max(about)?;
        Some(self.before.map_or(start, |before| start.min(before))).filter(|start| *start > now)
    }
}

/// The first offset at least as new as the oldest record of these partitions; None if they can't be read.
async fn about(log: &dyn Log, partition: PartitionId, sources: &[PartitionId]) -> Option<Offset> {
    let mut oldest = None::<Timestamp>;
    for source in sources {
        let ends = log.ends(*source);
        if ends.is_empty() {
            continue;
        }
        let batches = log.read(*source, ends.start, 1).await.inspect_err(report(partition)).ok()?;
        let appended = batches.first()?.envelope.append_ts;
        oldest = Some(oldest.map_or(appended, |it| it.min(appended)));
    }
    match oldest {
        Some(oldest) => log.offset_at(partition, oldest).await.inspect_err(report(partition)).ok(),
        None => Some(log.end_offset(partition)),
    }
}

/// Logs why a partition keeps its start for now.
fn report(partition: PartitionId) -> impl Fn(&logmill_log::Error) {
    move |error| tracing::warn!(%partition, %error, "can't apply retention")
}

fn commit_of(starts: &[(PartitionId, Offset)]) -> Result<Commit, Error> {
    let record = |(id, offset): &(PartitionId, Offset)| {
        SegmentsRecord::Start(*id, Some(StartRecord { offset: *offset })).encode()
    };
    let records: Vec<Record> = starts.iter().map(record).collect();
    let append = Append::new(PartitionId::SEGMENTS, RecordBatch::of(&records)?);
    Ok(Commit { appends: vec![append], class: CommitClass::Housekeeping, ..Commit::default() })
}

#[cfg(test)]
mod tests;
