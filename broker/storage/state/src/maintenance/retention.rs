//! Retention: moves the start of each partition to the first record that its topic's policy keeps.
//!
//! A pass checks every topic with a limit and commits the new starts as records of `_segments`. The views
//! trim the log when these are durable. Idempotency keys that are older than their window expire the same
//! way. A start is never computed again: a restart or a new policy continues from the committed one.
//! **Retention removes whole batches, and never a record that is younger than the time limit or within the
//! size limit.** It stops at the first open transaction, since no reader can get past that yet, and at the
//! records that an unfinished repair [holds](history_holds).

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::{Catalog, DeploymentSet, TopicSet};
use logmill_log::Log;
use logmill_model::{
    CommitClass, DeploymentId, DeploymentName, LaneId, Offset, OnFull, PartitionId, Record,
    RecordBatch, Timestamp, TopicId, TopicName, TopicPolicy,
};
use logmill_wire::ReplayMode;
use tokio_util::sync::CancellationToken;

use super::Pass;
use super::processed::{self, Subscriptions};
use crate::database::Database;
use crate::database::repairs::{HeldHistory, history_holds};
use crate::internal::{DeploymentRecord, RepairPhase, ReplaysRecord, TopicRecord};
use crate::limits::{
    AGE_CHECK_MS_MAX, AUDIT_BYTES, CORRECTIONS_KEPT_MS_MIN, SENT_REQUESTS_BYTES, STARTS_MAX,
};
use crate::{Append, Commit, Error, Rejection};

/// How many times the age of a topic's records is checked within its retention time, at most. A check may
/// read from disk for each partition.
const AGE_CHECKS: u64 = 20;

/// Applies the policies until the engine stops. It also removes [processed] records, so that the starts of
/// the two are committed in order.
pub async fn run(
    db: Arc<Database>,
    subscriptions: Arc<Subscriptions>,
    interval: Duration,
    stop: CancellationToken,
) {
    let mut retention = Retention::default();
    let mut policies = db.catalog_writer.policies.subscribe();
    // The commits for which the last passes were complete.
    let mut complete_at = None;
    loop {
        policies.mark_unchanged();
        db.clock.save_boot_time();
        db.keys.expire(db.entry_time());
        db.delivery_meter.update_accounts();
        let applied = Some(db.views.applied());
        let mut wait = interval;
        if complete_at != applied || retention.is_age_due(db.clock.confirmed_now()) {
            complete_at = applied;
            let by_limits = retention.pass(&db).await;
            let by_readers = Box::pin(processed::pass(&db, &*subscriptions)).await;
            for pass in [by_limits, by_readers] {
                match pass {
                    Ok(Pass::Complete) => continue,
                    Ok(Pass::Held) => {}
                    Ok(Pass::Partial) => wait = Duration::ZERO,
                    Err(Error::ShuttingDown | Error::Unknown) => return,
                    Err(error) => tracing::warn!(%error, "retention failed; will retry"),
                }
                complete_at = None;
            }
        }
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            // An error cannot happen: `services` keeps the sender alive.
            _ = policies.changed() => {}
            () = stop.cancelled() => return,
        }
    }
}

/// State that is kept between passes. A restart may lose it.
#[derive(Debug, Default)]
pub struct Retention {
    /// When the age of a topic's records was last checked, and for which retention time. The key is the first
    /// partition that the check covers.
    last_checked: HashMap<PartitionId, (Timestamp, u64)>,
    /// When the decisions of all deployments were last checked, which takes one read per source.
    decisions_checked: Option<Timestamp>,
    /// The end of the catalog from which the rules were last derived.
    revision: Offset,
    /// The time from then until the next check of an age.
    quiet: Range<Timestamp>,
    /// The size limits of topics, which are the only rules to check meanwhile.
    by_size: Vec<RetentionRule>,
}

impl Retention {
    /// Moves the start of each partition that has expired records.
    pub async fn pass(&mut self, db: &Arc<Database>) -> Result<Pass, Error> {
        let catalog = db.views.catalog();
        let now = db.clock.confirmed_now();
        let is_changed = std::mem::replace(&mut self.revision, catalog.end()) != catalog.end();
        let all = (is_changed || self.is_age_due(now)).then(|| self.rules(db, &catalog, now));
        let starts = starts(db, &catalog, all.as_ref().unwrap_or(&self.by_size)).await;
        let forgotten = RecordBatch::pack(repairs_without_pages(db, &starts))?;
        let mut commit = match starts.is_empty() {
            true if forgotten.is_empty() => return Ok(Pass::Complete),
            true => Commit { class: CommitClass::Housekeeping, ..Commit::default() },
            false => db.trimmer.trim_commit(&starts).await?,
        };
        commit
            .appends
            .extend(forgotten.into_iter().map(|batch| Append::new(PartitionId::REPLAYS, batch)));
        let committed = db.committer.commit(commit).await;
        if committed.is_err() || starts.len() == STARTS_MAX {
            // Some expired records remain: check all ages again in the next pass.
            *self = Self::default();
        }
        match committed {
            Ok(_) if starts.len() == STARTS_MAX => Ok(Pass::Partial),
            // A topic was deleted in the meantime.
            Ok(_) | Err(Error::Rejected(Rejection::NoSuchPartition(_))) => Ok(Pass::Complete),
            Err(error) => Err(error),
        }
    }

    fn is_age_due(&self, now: Timestamp) -> bool {
        !self.quiet.contains(&now)
    }

    /// The rules to check in this pass.
    fn rules(&mut self, db: &Database, catalog: &Catalog, now: Timestamp) -> Vec<RetentionRule> {
        let checked = self
            .decisions_checked
            .filter(|last| *last <= now && last.ms_until(now) < AGE_CHECK_MS_MAX);
        self.quiet = now..checked.unwrap_or(now).plus_ms(AGE_CHECK_MS_MAX);
        if checked.is_none() {
            // Forgets deleted topics, and makes the checks of the others fall into the same passes.
            self.last_checked.clear();
        }
        let mut rules: Vec<RetentionRule> = catalog
            .topics_in(TopicSet::Limited)
            .map(|(_, topic)| self.topic_rule(topic, now))
            .collect();
        for (name, deployment) in catalog.deployments_in(DeploymentSet::Modules) {
            let Some(version) = catalog.active_version(name) else { continue };
            if let Some(consumer) = version.settings.consumer() {
                let id = deployment.id;
                for pages in
                    [PartitionId::claims_of(id), PartitionId::keys_of(id)].into_iter().flatten()
                {
                    let cutoff = self.cutoff(pages, Some(consumer.idempotency_window_ms), now);
                    rules.push(RetentionRule::by_age(pages, cutoff));
                }
            }
            rules.extend(self.timers_rule(db, catalog, name, now));
            rules.extend(self.requests_rule(db, deployment, now));
        }
        if checked.is_none() {
            self.decisions_checked = Some(now);
            for (name, topic) in catalog.topics() {
                rules.extend(Self::corrections_rules(db, catalog, name, now));
                let pages =
                    PartitionId::keys_of_topic(topic.id).filter(|id| !db.log.ends(*id).is_empty());
                let cutoff = now.minus_ms(topic.policy.dedupe_window_ms.unwrap_or(0));
                rules.extend(pages.map(|pages| RetentionRule::by_age(pages, Some(cutoff))));
            }
            let with_lanes = catalog.deployments().filter(|(_, record)| record.world.has_lanes());
            for (name, record) in with_lanes {
                let history =
                    [PartitionId::decisions_of(record.id), PartitionId::repairs_of(record.id)];
                let used = history.into_iter().flatten().filter(|id| !db.log.ends(*id).is_empty());
                rules.extend(used.filter_map(|id| Self::history_rule(db, catalog, name, id)));
            }
        }
        rules.push(RetentionRule {
            topic: TopicId::AUDIT,
            partitions: 0..1,
            cutoff: None,
            bytes: Some(AUDIT_BYTES),
            sources: None,
            reader: None,
        });
        let by_size = rules.iter().filter(|rule| rule.bytes.is_some() && rule.reader.is_none());
        self.by_size = by_size.map(|rule| RetentionRule { cutoff: None, ..rule.clone() }).collect();
        rules
            .retain(|rule| rule.cutoff.is_some() || rule.bytes.is_some() || rule.sources.is_some());
        rules
    }

    fn topic_rule(&mut self, topic: &TopicRecord, now: Timestamp) -> RetentionRule {
        let cutoff =
            self.cutoff(PartitionId::new(topic.id, 0), topic.policy.removed_after_ms(), now);
        RetentionRule { cutoff, ..RetentionRule::new(topic, &topic.policy, now) }
    }

    /// A correction is appended after the record that it corrects. So it is kept as long as that record if it has the same
    /// retention time. In a topic without one, it goes once a later record has, but readers get some time to see it.
    fn corrections_rules(
        db: &Database,
        catalog: &Catalog,
        name: &TopicName,
        now: Timestamp,
    ) -> Vec<RetentionRule> {
        let Some(corrected) =
            catalog.topic_corrected_in(name).and_then(|name| catalog.topic(&name))
        else {
            return Vec::new();
        };
        let mut rules = Vec::new();
        for partition in corrected.local_partitions() {
            let cutoff = match corrected.policy.removed_after_ms() {
                Some(keep_ms) => Some(now.minus_ms(keep_ms)),
                None => (db.views.last_removed_ts(partition))
                    .map(|removed_ts| removed_ts.min(now.minus_ms(CORRECTIONS_KEPT_MS_MIN))),
            };
            let corrections = catalog.corrections_partition(partition);
            rules.extend(corrections.map(|corrections| RetentionRule::by_age(corrections, cutoff)));
        }
        rules
    }

    /// A timer is kept until it has an outcome, and as long as the rest of the deployment's history.
    fn timers_rule(
        &mut self,
        db: &Database,
        catalog: &Catalog,
        name: &DeploymentName,
        now: Timestamp,
    ) -> Option<RetentionRule> {
        let id = catalog.deployment(name)?.id;
        let timers = catalog.topic(catalog.settings(name)?.timers()?)?;
        let first = PartitionId::new(timers.id, 0);
        self.cutoff(first, Some(db.state_history.retained_since(id).ms_until(now)), now)?;
        let rule = Self::history_rule(db, catalog, name, first)?;
        Some(RetentionRule { partitions: 0..timers.partitions, reader: Some(id), ..rule })
    }

    /// Decisions and repairs are kept as long as the records and timers that they are about, also those in the sources
    /// of earlier versions. A stream module's are also kept `since` the start of its state history: its
    /// lanes copy tables before their first record.
    fn history_rule(
        db: &Database,
        catalog: &Catalog,
        name: &DeploymentName,
        history: PartitionId,
    ) -> Option<RetentionRule> {
        let deployment = catalog.deployment(name)?;
        let versions = catalog.stored_versions(name);
        let inputs = versions.flat_map(|(_, version)| version.settings.inputs());
        let inputs = inputs.chain(&deployment.former_inputs.topics).collect::<HashSet<_>>();
        let on = inputs
            .into_iter()
            .filter_map(|topic| catalog.topic(topic))
            .filter(|topic| topic.id != history.topic);
        let stream = catalog.settings(name)?.stream();
        let since = stream.map(|_| db.state_history.retained_since(deployment.id));
        let sources: Vec<PartitionId> = on.flat_map(|topic| topic.local_partitions()).collect();
        Some(RetentionRule {
            topic: history.topic,
            partitions: history.index..history.index.saturating_add(1),
            cutoff: None,
            bytes: None,
            sources: Some((sources, since)),
            reader: None,
        })
    }

    /// HTTP requests are kept until they complete. The newest ones are kept for traces and replays as long as the
    /// deployment's state history, so that a repair can show which request it retracts.
    fn requests_rule(
        &mut self,
        db: &Database,
        deployment: &DeploymentRecord,
        now: Timestamp,
    ) -> Option<RetentionRule> {
        let (lane, _) = db.views.requests_lane(deployment.id)?;
        let keep_ms = db.state_history.retained_since(deployment.id).ms_until(now);
        let cutoff = self.cutoff(lane.source, Some(keep_ms), now)?;
        Some(RetentionRule {
            topic: lane.source.topic,
            partitions: lane.source.index..lane.source.index.saturating_add(1),
            cutoff: Some(cutoff),
            bytes: Some(SENT_REQUESTS_BYTES),
            sources: None,
            reader: Some(deployment.id),
        })
    }

    /// The time before which records have expired; `None` if it is too early for another check.
    fn cutoff(
        &mut self,
        first: PartitionId,
        keep_ms: Option<u64>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let keep_ms = keep_ms?;
        let due_ms = (keep_ms / AGE_CHECKS).min(AGE_CHECK_MS_MAX);
        let recent = self.last_checked.get(&first).filter(|(last, kept_ms)| {
            *kept_ms == keep_ms && *last <= now && last.ms_until(now) < due_ms
        });
        self.quiet.end = self.quiet.end.min(recent.map_or(now, |(last, _)| *last).plus_ms(due_ms));
        if recent.is_some() {
            return None;
        }
        self.last_checked.insert(first, (now, keep_ms));
        Some(now.minus_ms(keep_ms))
    }
}

/// The records to retain in a range of a topic's partitions.
#[derive(Debug, Clone)]
struct RetentionRule {
    topic: TopicId,
    partitions: Range<u32>,
    /// Records that were appended at this time or later.
    cutoff: Option<Timestamp>,
    /// At least this many bytes of each partition.
    bytes: Option<u64>,
    /// Records at least as new as the oldest record of these partitions, or as this time.
    sources: Option<(Vec<PartitionId>, Option<Timestamp>)>,
    /// Records that this deployment has not settled, regardless of the other limits.
    reader: Option<DeploymentId>,
}

/// The partitions to trim and their new starts, at most as many as fit one commit.
async fn starts(
    db: &Database,
    catalog: &Catalog,
    rules: &[RetentionRule],
) -> Vec<(PartitionId, Offset)> {
    let log = &*db.log;
    let holds = history_holds(&db.views);
    let mut starts = Vec::new();
    for rule in rules {
        let Ok(oldest) = rule.oldest_source(log).await else { continue };
        for index in rule.partitions.clone() {
            let mut partition = PartitionId::new(rule.topic, index);
            // A split leaves copies of dead letters for replays.
            if catalog.forwarded_to(partition).is_some() && catalog.is_dead_letter_topic(rule.topic)
            {
                partition = partition.table_copy();
            }
            // A forwarding queue is trimmed only once its records have arrived.
            if catalog.forwarded_to(partition).is_none()
                && let Some(start) = rule.start(db, partition, oldest).await
                && let Ok(first_held) = first_held(log, &holds, partition).await
            {
                let start = start.min(first_held).min(db.views.stable_end(partition));
                if start > log.start_offset(partition) {
                    starts.push((partition, start));
                }
            }
            if starts.len() == STARTS_MAX {
                return starts;
            }
        }
    }
    starts
}

/// The first offset of a partition that a repair holds; its end if none does.
async fn first_held(
    log: &dyn Log,
    holds: &[HeldHistory],
    partition: PartitionId,
) -> Result<Offset, logmill_log::Error> {
    match holds.iter().filter(|hold| hold.includes(partition)).map(|hold| hold.since).min() {
        Some(since) => log.retained_since(partition, since).await.inspect_err(report(partition)),
        None => Ok(log.end_offset(partition)),
    }
}

/// The number of records that the topic's current policy keeps and `policy` would remove now.
pub async fn removed_by(db: &Database, topic: &TopicRecord, policy: &TopicPolicy) -> u64 {
    let log = &*db.log;
    let now = db.clock.now();
    let current = RetentionRule::new(topic, &topic.policy, now);
    let proposed = RetentionRule::new(topic, policy, now);
    let mut records = 0;
    for partition in topic.local_partitions() {
        let Some(end) = proposed.start(db, partition, None).await else { continue };
        let start =
            current.start(db, partition, None).await.unwrap_or_else(|| log.start_offset(partition));
        records += end.0.saturating_sub(start.0);
    }
    records
}

impl RetentionRule {
    fn new(topic: &TopicRecord, policy: &TopicPolicy, now: Timestamp) -> Self {
        Self {
            topic: topic.id,
            partitions: 0..topic.partitions,
            cutoff: policy.removed_after_ms().map(|ms| now.minus_ms(ms)),
            bytes: policy.retention_bytes.filter(|_| policy.on_full == OnFull::DropOldest),
            sources: None,
            reader: None,
        }
    }

    fn by_age(partition: PartitionId, cutoff: Option<Timestamp>) -> Self {
        Self {
            topic: partition.topic,
            partitions: partition.index..partition.index.saturating_add(1),
            cutoff,
            bytes: None,
            sources: None,
            reader: None,
        }
    }

    /// The partition's new start, if it must move. `oldest` is the [oldest source](Self::oldest_source).
    async fn start(
        &self,
        db: &Database,
        partition: PartitionId,
        oldest: Option<Timestamp>,
    ) -> Option<Offset> {
        let log = &*db.log;
        let current = log.start_offset(partition);
        let by_age = match self.cutoff {
            Some(cutoff) => match log.retained_since(partition, cutoff).await {
                Ok(offset) => Some(offset),
                Err(error) => {
                    tracing::warn!(%partition, %error, "failed to check the age of records");
                    None
                }
            },
            None => None,
        };
        let by_size = match self.bytes {
            Some(bytes) if log.partition_bytes(partition) > bytes => {
                log.retained_from(partition, bytes).await.inspect_err(report(partition)).ok()
            }
            _ => None,
        };
        let by_sources = match oldest {
            Some(time) => log.offset_at(partition, time).await.inspect_err(report(partition)).ok(),
            None => None,
        };
        let mut start = by_age.max(by_size).max(by_sources)?;
        if let Some(deployment) = self.reader {
            start = start
                .min(db.views.cursor(LaneId { deployment, source: partition })?.low_watermark());
        }
        if partition.topic == TopicId::REPAIRS {
            start = first_needed_page(db, partition, start)?;
        }
        Some(start).filter(|start| *start > current)
    }

    /// The time from which its sources require records; `None` if it does not depend on any.
    async fn oldest_source(&self, log: &dyn Log) -> Result<Option<Timestamp>, logmill_log::Error> {
        let Some((sources, since)) = &self.sources else { return Ok(None) };
        let mut oldest = since.unwrap_or(Timestamp(u64::MAX));
        for &source in sources {
            let ends = log.ends(source);
            if !ends.is_empty() {
                let batches = log.read(source, ends.start, 1).await.inspect_err(report(source))?;
                oldest = oldest
                    .min(batches.first().map_or(Timestamp::ZERO, |first| first.envelope.append_ts));
            }
        }
        Ok(Some(oldest))
    }
}

/// The first page of the repairs that have any from `from` on; `None` while a repair is unfinished.
fn first_needed_page(db: &Database, pages: PartitionId, from: Offset) -> Option<Offset> {
    let id = DeploymentId(pages.index.into());
    // Before the view, which then has the repair of each earlier page.
    let end = db.log.end_offset(pages);
    let replays = db.views.replays();
    let is_repairing = replays.all().any(|(_, replay, _)| {
        replay.deployment == id && replay.mode == ReplayMode::Repair && !replay.state.has_ended()
    });
    let repairs = replays.repairs_of(id).map(|(_, repair)| repair);
    let needed =
        repairs.filter(|repair| repair.swap.end > from || repair.phase != RepairPhase::Complete);
    (!is_repairing).then(|| needed.map(|repair| repair.first_page).fold(end, Offset::min))
}

/// Tombstones for the repairs whose deployment is gone, or whose pages are once partitions have these starts.
fn repairs_without_pages(db: &Database, starts: &[(PartitionId, Offset)]) -> Vec<Record> {
    let replays = db.views.replays();
    let catalog = db.views.catalog();
    let gone = replays.repairs().filter(|(_, repair)| {
        let pages = PartitionId::repairs_of(repair.deployment);
        catalog.deployment_name(repair.deployment).is_none()
            || starts.iter().any(|(id, start)| Some(*id) == pages && *start > repair.first_page)
    });
    gone.map(|(id, _)| ReplaysRecord::Repair(id, None).encode()).collect()
}

/// Logs why a partition keeps its start for now.
fn report(partition: PartitionId) -> impl Fn(&logmill_log::Error) {
    move |error| tracing::warn!(%partition, %error, "failed to apply retention")
}

#[cfg(test)]
mod tests;
