//! Retention: moves the *start* of each partition, its first offset, to the first record that its
//! policy keeps.
//!
//! A *pass* derives a *rule* for every topic with a limit, and for the internal partitions that
//! expire, such as those with idempotency keys. It commits the new starts as records of
//! `_segments`, and the views trim the log once these are durable. A start is never computed again:
//! a restart or a new policy continues from the committed one. Checking the age of records may read
//! from disk, so that is done less often than checking sizes.
//!
//! **Retention removes whole batches, and never a record that is younger than the time limit or
//! within the size limit.** It stops at the first open transaction, since no reader can get past
//! that yet, at the records that an unfinished repair [holds](history_holds), and at the unprocessed
//! records of a topic that [waits](WaitingTopics) for its deployments.
//!
//! A deployment's *history* is what replays and traces need: its partitions of `_decisions` and
//! `_repairs`, and its timers.
//!
//! A repair's *pages* are its records in `_repairs`. A deployment's *state history* is the period
//! for which every change of its module state is retained.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use logmill_catalog::{Catalog, DeploymentSet, TopicSet};
use logmill_log::Log;
use logmill_model::{
    CommitClass, DeploymentId, DeploymentName, LaneId, Offset, PartitionId, Record, RecordBatch,
    Timestamp, TopicId, TopicName, TopicPolicy,
};
use logmill_wire::ReplayMode;
use tokio_util::sync::CancellationToken;

use super::Pass;
use super::processed::{self, Subscriptions};
use crate::database::repairs::{HeldHistory, history_holds};
use crate::database::{Database, Reader, Trimmer};
use crate::internal::{DeploymentRecord, RepairPhase, ReplaysRecord, StartRecord, TopicRecord};
use crate::limits::{
    AGE_CHECK_MS_MAX, AUDIT_BYTES, CORRECTIONS_KEPT_MS_MIN, SENT_REQUESTS_BYTES, STARTS_MAX,
};
use crate::readers::WaitingTopics;
use crate::views::Views;
use crate::{Append, Commit, Error, Rejection};

/// How many times the age of a topic's records is checked within one retention time. If that would
/// leave more than [`AGE_CHECK_MS_MAX`] between two checks, they are more frequent. A check may
/// read from disk for each partition.
const AGE_CHECKS: u64 = 20;

/// Runs a pass of retention every `interval`, and after each change of a policy, until `stop` is
/// canceled. The same task also removes [processed] records, so that the starts from both are
/// committed in order.
pub async fn run(
    db: Arc<Database>,
    subscriptions: Arc<Subscriptions>,
    interval: Duration,
    stop: CancellationToken,
) {
    let mut retention = Retention::default();
    let mut policies = db.catalog_writer.policies.subscribe();
    // The number of applied commits at the time of the last complete passes. Until it changes, only
    // the passing of time can make records expire.
    let mut complete_at = None;
    loop {
        policies.mark_unchanged();
        db.clock.save_boot_time();
        free_expired_keys(&db).await;
        db.delivery_meter.update_accounts();

        let applied = Some(db.views.applied());
        let mut wait = interval;
        if complete_at != applied || retention.is_age_due(db.clock.confirmed_now()) {
            complete_at = applied;
            let _order = db.trimmer.lock_retention().await;
            let by_limits = retention.pass(&db).await;
            let by_readers = Box::pin(processed::pass(&db, &*subscriptions)).await;
            for pass in [by_limits, by_readers] {
                match pass {
                    Ok(Pass::Complete) => continue,
                    Ok(Pass::Held) => {}
                    Ok(Pass::Partial) => wait = Duration::ZERO,
                    Err(error) => tracing::warn!(%error, "retention failed; will retry"),
                }
                complete_at = None;
            }
        }

        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            // This cannot fail, since `db` has the sender.
            _ = policies.changed() => {}
            () = stop.cancelled() => return,
        }
    }
}

/// Frees the memory of the idempotency keys that have expired.
async fn free_expired_keys(db: &Database) {
    let _no_time_correction = db.trimmer.lock_retention().await;
    db.keys.expire(db.entry_time());
}

/// Removes all records that have expired by now, without waiting for their next periodic check.
///
/// # Errors
/// Any error of a commit, or of a read because of which a partition keeps its expired records.
pub async fn apply_now(db: &Arc<Database>) -> Result<(), Error> {
    let _order = db.trimmer.lock_retention().await;
    let mut retention = Retention::default();
    while retention.pass(db).await? == Pass::Partial {}
    match retention.read_failure.take() {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}

/// Removes the pages that a deployment's repairs have logged before the offset `end` of `_repairs`,
/// together with the records of those repairs. No repair may have pages on both sides of `end`.
///
/// # Errors
/// Any error of a commit.
pub(crate) async fn remove_repairs(
    db: &Database,
    pages: PartitionId,
    end: Offset,
) -> Result<(), Error> {
    let _order = db.trimmer.lock_retention().await;
    if end <= db.log.start_offset(pages) {
        return Ok(());
    }
    let starts = [(pages, end)];
    let mut commit = db.trimmer.trim_commit(&starts).await?;
    let forgotten = RecordBatch::pack(repairs_without_pages(&db.views, &starts))?;
    commit
        .appends
        .extend(forgotten.into_iter().map(|batch| Append::new(PartitionId::REPLAYS, batch)));
    db.committer.commit(commit).await.map(drop)
}

/// The state that retention keeps between its passes. It only saves work, so a restart may lose it.
#[derive(Debug, Default)]
pub struct Retention {
    /// When the age of a topic's records was last checked, and for which retention time in
    /// milliseconds. The key is the first partition that the check covers.
    last_checked: HashMap<PartitionId, (Timestamp, u64)>,
    /// When the histories of all deployments were last checked, which takes one read per source
    /// partition.
    decisions_checked: Option<Timestamp>,
    /// The end offset of `_catalog` when the rules were last derived.
    revision: Offset,
    /// The period from when the rules were last derived until the next check of an age is due.
    quiet: Range<Timestamp>,
    /// The rules with only the size limits of topics, which are all that need checking until the
    /// next check of an age is due.
    by_size: Vec<RetentionRule>,
    read_failure: ReadFailure,
}

impl Retention {
    /// Runs one pass: moves the start of each partition that has expired records, and deletes the
    /// records of repairs whose pages are removed.
    ///
    /// # Errors
    /// Any error of the commit.
    pub async fn pass(&mut self, db: &Arc<Database>) -> Result<Pass, Error> {
        let catalog = db.views.catalog();
        let now = db.clock.confirmed_now();
        let is_changed = std::mem::replace(&mut self.revision, catalog.end()) != catalog.end();
        let mut all_rules;
        let rules = if is_changed || self.is_age_due(now) {
            db.waiting_topics.forget_changed(&catalog);
            all_rules = self.rules(db, &catalog, now);
            all_rules.extend(self.claims_rules(db, &catalog, now).await);
            &all_rules
        } else {
            &self.by_size
        };

        let starts = starts(db, &catalog, rules, &self.read_failure).await;
        let forgotten = RecordBatch::pack(repairs_without_pages(&db.views, &starts))?;
        if starts.is_empty() && forgotten.is_empty() {
            return Ok(Pass::Complete);
        }
        // This may read from disk, so it precedes the lock, for which changes of the catalog wait.
        let mut records = db.trimmer.start_records(&starts).await;
        let _removal = spare_new_readers(db, &catalog, &mut records).await;
        let is_held = records.len() < starts.len();
        if is_held {
            // Some expired records remain: check all ages again in the next pass.
            self.last_checked.clear();
            self.quiet = now..now;
        }
        if records.is_empty() && forgotten.is_empty() {
            return Ok(Pass::Held);
        }

        let mut commit = if records.is_empty() {
            Commit { class: CommitClass::Housekeeping, ..Commit::default() }
        } else {
            Trimmer::starts_commit(records)?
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
            Ok(_) if is_held => Ok(Pass::Held),
            // A topic was deleted in the meantime.
            Ok(_) | Err(Error::Rejected(Rejection::NoSuchPartition(_))) => Ok(Pass::Complete),
            Err(error) => Err(error),
        }
    }

    fn is_age_due(&self, now: Timestamp) -> bool {
        !self.quiet.contains(&now)
    }

    /// Derives the rules to check in this pass, and schedules the next check of ages.
    fn rules(&mut self, db: &Database, catalog: &Catalog, now: Timestamp) -> Vec<RetentionRule> {
        let checked = self
            .decisions_checked
            .filter(|last| *last <= now && last.ms_until(now) < AGE_CHECK_MS_MAX);
        let checks_histories = checked.is_none();
        self.quiet = now..checked.unwrap_or(now).plus_ms(AGE_CHECK_MS_MAX);
        if checks_histories {
            // This forgets deleted topics, and makes the checks of the others fall into the same
            // passes.
            self.last_checked.clear();
        }

        let mut rules: Vec<RetentionRule> = catalog
            .topics_in(TopicSet::Limited)
            .map(|(_, topic)| self.topic_rule(topic, now))
            .collect();
        for (name, deployment) in catalog.deployments_in(DeploymentSet::Modules) {
            rules.extend(self.timers_rule(db, catalog, name, now));
            rules.extend(self.requests_rule(db, deployment, now));
        }

        if checks_histories {
            self.decisions_checked = Some(now);
            for (name, topic) in catalog.topics() {
                rules.extend(Self::corrections_rules(&db.views, catalog, name, now));
                for pages in topic.key_partitions().filter(|id| !db.log.ends(*id).is_empty()) {
                    let cutoff = now.minus_ms(topic.keys_kept_ms());
                    rules.push(RetentionRule::by_age(pages, Some(cutoff)));
                }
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

    /// Frees the claims that have expired for all unprocessed records of their consumer, if a check
    /// is due. Returns the rules that remove the same claims from the log.
    async fn claims_rules(
        &mut self,
        db: &Database,
        catalog: &Catalog,
        now: Timestamp,
    ) -> Vec<RetentionRule> {
        let mut rules = Vec::new();
        for (name, deployment) in catalog.deployments_in(DeploymentSet::Modules) {
            let id = deployment.id;
            let consumer = catalog.settings(name).and_then(|settings| settings.consumer());
            let Some((consumer, window)) = consumer.zip(db.keys.claims(id)) else { continue };
            if let Some(by_age) =
                self.cutoff(window.pages, Some(consumer.idempotency_window_ms), now)
                && id.claim_partitions().any(|pages| !db.log.ends(pages).is_empty())
            {
                let processed = db.readers.processed_until(&*db.log, id, now).await;
                let cutoff = Some(by_age.min(window.note_processed(processed)));
                rules.extend(id.claim_partitions().map(|id| RetentionRule::by_age(id, cutoff)));
            }
        }
        rules
    }

    /// Returns the rule for a user's topic. It has an age limit only if a check of the age is due.
    fn topic_rule(&mut self, topic: &TopicRecord, now: Timestamp) -> RetentionRule {
        let cutoff =
            self.cutoff(PartitionId::new(topic.id, 0), topic.policy.removed_after_ms(), now);
        RetentionRule { cutoff, ..RetentionRule::new(topic, &topic.policy, now) }
    }

    /// Returns the rules for a topic that holds the corrections which repairs wrote for another
    /// topic; none for any other topic.
    ///
    /// A correction is appended after the record that it corrects. So with the same retention time,
    /// it is kept as long as that record. If the corrected topic waits for its deployments, a
    /// correction also stays while any older record does. If that topic has no retention time, a
    /// correction is removed once a later record of that topic is, but not before readers have had
    /// some time to see it.
    fn corrections_rules(
        views: &Views,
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
                None => views
                    .last_removed_ts(partition)
                    .map(|removed_ts| removed_ts.min(now.minus_ms(CORRECTIONS_KEPT_MS_MIN))),
            };
            let Some(corrections) = catalog.corrections_partition(partition) else { continue };
            let mut rule = RetentionRule::by_age(corrections, cutoff);
            if corrected.policy.waits_for_deployments()
                && corrected.policy.removed_after_ms().is_some()
            {
                let since = rule.cutoff.take();
                rule.sources = Some(HistorySources { partitions: vec![partition], since });
            }
            rules.push(rule);
        }
        rules
    }

    /// Returns the rule for the timers topic of a stream module, if a check is due. A timer is kept
    /// until it has an outcome, and as long as the rest of the deployment's history.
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

    /// Returns the rule for one partition of a deployment's `history`.
    ///
    /// Decisions and repairs are kept as long as the records and timers that they are about,
    /// including those in the sources of earlier versions. Those of a stream module are also kept
    /// since the start of its state history, because its lanes copy tables before their first
    /// record.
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
        let is_stream = catalog.settings(name)?.stream().is_some();
        let since = is_stream.then(|| db.state_history.retained_since(deployment.id));
        let partitions = on.flat_map(|topic| topic.local_partitions()).collect();
        Some(RetentionRule {
            topic: history.topic,
            partitions: history.index..history.index.saturating_add(1),
            cutoff: None,
            bytes: None,
            sources: Some(HistorySources { partitions, since }),
            reader: None,
        })
    }

    /// Returns the rule for a deployment's outgoing HTTP requests, if a check is due. Requests are
    /// kept until they complete. The newest ones are also kept as long as the deployment's state
    /// history, for traces, and so that a repair can show which request it retracts.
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

    /// Returns the time before which records have expired, if they are kept for `keep_ms`, and
    /// notes that their age is checked now. Returns `None` if `keep_ms` is `None`, or if it is too
    /// early for another check. `first` is the first partition of the check, and identifies it.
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

/// Determines which records to retain in some partitions of a topic. A record is removed if any of
/// `cutoff`, `bytes` and `sources` allows that, unless `reader` still needs it.
#[derive(Debug, Clone)]
struct RetentionRule {
    topic: TopicId,
    partitions: Range<u32>,
    /// The age limit: records that were appended before this time may be removed.
    cutoff: Option<Timestamp>,
    /// The size limit: the oldest records may be removed as long as each partition keeps at least
    /// this many bytes.
    bytes: Option<u64>,
    /// For a deployment's history: a record may be removed if it is older than every record in the
    /// deployment's input partitions.
    sources: Option<HistorySources>,
    /// A deployment whose unsettled records are kept, regardless of the limits.
    reader: Option<DeploymentId>,
}

/// The partitions that a deployment's history, or a partition of corrections, is about.
#[derive(Debug, Clone)]
struct HistorySources {
    /// The history is kept from the time of the oldest record in any of these partitions.
    partitions: Vec<PartitionId>,
    /// If set, the history is kept from this time on in any case.
    since: Option<Timestamp>,
}

/// Applies the rules, and returns the partitions to trim with their new starts; at most as many as
/// fit one commit.
async fn starts(
    db: &Database,
    catalog: &Catalog,
    rules: &[RetentionRule],
    failure: &ReadFailure,
) -> Vec<(PartitionId, Offset)> {
    let reader = &db.reader;
    let log = &*reader.log;
    let holds = history_holds(&reader.views);
    let mut starts = Vec::new();
    for rule in rules {
        let Ok(oldest) = rule.oldest_source(log, failure).await else { continue };
        for index in rule.partitions.clone() {
            let mut partition = PartitionId::new(rule.topic, index);
            // Splitting a shard leaves local copies of remote dead letters, for replays.
            if catalog.forwarded_to(partition).is_some() && catalog.is_dead_letter_topic(rule.topic)
            {
                partition = partition.table_copy();
            }
            // A forwarding queue is trimmed only once its records have arrived.
            if catalog.forwarded_to(partition).is_none()
                && let Some(start) = rule.start(reader, partition, oldest, failure).await
                && let Ok(first_held) =
                    first_held(log, &holds, partition).await.inspect_err(report(partition, failure))
            {
                db.waiting_topics.note_limit_start(catalog, partition, start);
                let kept_from = db.waiting_topics.kept_from(catalog, partition).unwrap_or(start);
                let start =
                    start.min(kept_from).min(first_held).min(reader.views.stable_end(partition));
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

/// Drops those of the new starts of waiting topics that a deployment would be left behind, because it
/// was created or reset since the start was planned, or is being positioned now. Returns a guard that
/// prevents such changes until the remaining `records` are committed.
async fn spare_new_readers<'a>(
    db: &'a Database,
    planned_with: &Catalog,
    records: &mut Vec<(PartitionId, StartRecord)>,
) -> Option<impl Send + use<'a>> {
    if !records.iter().any(|(id, _)| WaitingTopics::includes(planned_with, id.topic)) {
        return None;
    }
    let (guard, held) = db.holds.begin_removal().await;
    let catalog = db.views.catalog();
    records.retain(|(id, start)| {
        let is_positioning = WaitingTopics::includes(&catalog, id.topic)
            && catalog.topic_name(id.topic).is_some_and(|name| held.contains(name));
        let kept_from = db.waiting_topics.kept_from(&catalog, *id);
        !is_positioning && kept_from.is_none_or(|kept| start.offset <= kept)
    });
    Some(guard)
}

/// Returns the first offset of a partition that an unfinished repair still needs; the partition's
/// end if none does.
async fn first_held(
    log: &dyn Log,
    holds: &[HeldHistory],
    partition: PartitionId,
) -> Result<Offset, logmill_log::Error> {
    match holds.iter().filter(|hold| hold.includes(partition)).map(|hold| hold.since).min() {
        Some(since) => log.retained_since(partition, since).await,
        None => Ok(log.end_offset(partition)),
    }
}

/// Counts the records that a topic's current policy keeps, but that `policy` would remove now.
pub async fn removed_by(db: &Database, topic: &TopicRecord, policy: &TopicPolicy) -> u64 {
    let mut records = 0;
    for partition in topic.local_partitions() {
        let start = first_kept(db, topic, &topic.policy, partition).await;
        let end = first_kept(db, topic, policy, partition).await;
        records += end.0.saturating_sub(start.0);
    }
    records
}

/// Returns the first offset of one of a topic's local partitions that `policy` would keep now.
pub async fn first_kept(
    db: &Database,
    topic: &TopicRecord,
    policy: &TopicPolicy,
    partition: PartitionId,
) -> Offset {
    let rule = RetentionRule::new(topic, policy, db.clock.now());
    let by_limits = rule.start(&db.reader, partition, None, &ReadFailure::new()).await;
    let needed = db.readers.first_unprocessed(&db.views.catalog(), partition);
    let needed = needed.filter(|_| policy.waits_for_deployments());
    let start = by_limits.map(|start| needed.map_or(start, |needed| needed.min(start)));
    start.unwrap_or_default().max(db.log.start_offset(partition))
}

impl RetentionRule {
    /// Creates the rule for all partitions of a topic under `policy`.
    fn new(topic: &TopicRecord, policy: &TopicPolicy, now: Timestamp) -> Self {
        Self {
            topic: topic.id,
            partitions: 0..topic.partitions,
            cutoff: policy.removed_after_ms().map(|ms| now.minus_ms(ms)),
            bytes: policy.removed_beyond_bytes(),
            sources: None,
            reader: None,
        }
    }

    /// Creates a rule that has only an age limit, for one partition.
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

    /// Returns the new start of one partition under this rule; `None` if the start stays. `oldest`
    /// is the result of [`oldest_source`](Self::oldest_source).
    async fn start(
        &self,
        reader: &Reader,
        partition: PartitionId,
        oldest: Option<Timestamp>,
        failure: &ReadFailure,
    ) -> Option<Offset> {
        let log = &*reader.log;
        let current = log.start_offset(partition);
        let by_age = match self.cutoff {
            Some(cutoff) => log
                .retained_since(partition, cutoff)
                .await
                .inspect_err(report(partition, failure))
                .ok(),
            None => None,
        };
        let by_size = match self.bytes {
            Some(bytes) if log.partition_bytes(partition) > bytes => log
                .retained_from(partition, bytes)
                .await
                .inspect_err(report(partition, failure))
                .ok(),
            _ => None,
        };
        let by_sources = match oldest {
            Some(time) => {
                log.offset_at(partition, time).await.inspect_err(report(partition, failure)).ok()
            }
            None => None,
        };

        let mut start = by_age.max(by_size).max(by_sources)?;
        if let Some(deployment) = self.reader {
            start = start.min(
                reader.views.cursor(LaneId { deployment, source: partition })?.low_watermark(),
            );
        }
        if partition.topic == TopicId::REPAIRS {
            start = first_needed_page(reader, partition, start)?;
        }
        (start > current).then_some(start)
    }

    /// Returns the time from which this rule's sources need the history to be kept: the append time
    /// of their oldest record, or `since` if that is earlier. Returns `None` if the rule has no
    /// sources.
    async fn oldest_source(
        &self,
        log: &dyn Log,
        failure: &ReadFailure,
    ) -> Result<Option<Timestamp>, logmill_log::Error> {
        let Some(sources) = &self.sources else { return Ok(None) };
        let mut oldest = sources.since.unwrap_or(Timestamp(u64::MAX));
        for &source in &sources.partitions {
            let ends = log.ends(source);
            if !ends.is_empty() {
                let batches =
                    log.read(source, ends.start, 1).await.inspect_err(report(source, failure))?;
                oldest = oldest
                    .min(batches.first().map_or(Timestamp::ZERO, |first| first.envelope.append_ts));
            }
        }
        Ok(Some(oldest))
    }
}

/// Adjusts a proposed start `from` of a deployment's partition of `_repairs`, so that each repair
/// keeps all its pages or none. Returns the first page of the repairs that are incomplete or have
/// pages from `from` on, or else the partition's end. Returns `None` while a repair of the
/// deployment is running.
fn first_needed_page(reader: &Reader, pages: PartitionId, from: Offset) -> Option<Offset> {
    let id = DeploymentId(pages.index.into());
    // The end is read before the view, which then has the repair of each earlier page.
    let end = reader.log.end_offset(pages);
    let replays = reader.views.replays();
    let is_repairing = replays.all().any(|(_, replay, _)| {
        replay.deployment == id && replay.mode == ReplayMode::Repair && !replay.state.has_ended()
    });
    if is_repairing {
        return None;
    }

    let mut first_needed = end;
    for (_, repair) in replays.repairs_of(id) {
        if repair.swap.end > from || repair.phase != RepairPhase::Complete {
            first_needed = first_needed.min(repair.first_page);
        }
    }
    Some(first_needed)
}

/// Returns tombstones for the repairs whose deployment was deleted, or whose pages these new
/// `starts` remove.
fn repairs_without_pages(views: &Views, starts: &[(PartitionId, Offset)]) -> Vec<Record> {
    let replays = views.replays();
    let catalog = views.catalog();
    let gone = replays.repairs().filter(|(_, repair)| {
        let pages = PartitionId::repairs_of(repair.deployment);
        catalog.deployment_name(repair.deployment).is_none()
            || starts.iter().any(|(id, start)| Some(*id) == pages && *start > repair.first_page)
    });
    gone.map(|(id, _)| ReplaysRecord::Repair(id, None).encode()).collect()
}

/// The first failed read because of which a partition has kept its start.
type ReadFailure = OnceLock<logmill_log::Error>;

/// Returns a function that logs and keeps the error because of which a partition keeps its start for now.
fn report(partition: PartitionId, failure: &ReadFailure) -> impl Fn(&logmill_log::Error) {
    move |error| {
        tracing::warn!(%partition, %error, "failed to apply retention");
        failure.get_or_init(|| error.clone());
    }
}

#[cfg(test)]
mod tests;
