//! Commits changes to cron entries and tokens, which together are called the *registry*.
//!
//! They are stored outside the catalog, in internal topics of their own, and have their own lock,
//! so that no deploy delays the revocation of a token.

use logmill_catalog::planner::crons::expression::Expression;
use logmill_catalog::planner::crons::first_occurrence;
use logmill_model::{
    CommitClass, CronName, MissedRuns, PartitionId, Record, RecordBatch, Timestamp, TokenName,
};
use logmill_state::internal::{CronRecord, SchedulesRecord, TokenRecord, TokensRecord};
use logmill_state::{Append, Commit};
use logmill_wire::{CronEntry, SkippedRuns};

use crate::Error;
use crate::cron_skips::report_skipped;
use crate::executor::{ApplyError, Executor, Request};

/// Returns the runs that a cron entry has missed by `now` besides its next one, if there are any.
fn missed_after_next(cron: &CronRecord, now: Timestamp) -> Option<SkippedRuns> {
    let expression = Expression::new(&cron.entry).ok()?;
    let since = cron.covered_until(cron.next_ts);
    let first_ts = expression.after(since).filter(|first| *first <= now)?;
    Some(SkippedRuns { first_ts, last_ts: expression.last(now)? })
}

impl Executor {
    /// Plans again those commands in `part` that change a cron entry or a token, and commits each
    /// separately. `part` holds indexes of the request's commands.
    pub(super) async fn commit_registry(
        &self,
        request: &mut Request,
        mut part: Vec<usize>,
    ) -> Result<(), ApplyError> {
        part.retain(|index| request.commands[*index].store() != PartitionId::CATALOG);
        if part.is_empty() {
            return Ok(());
        }

        let lock = self.registry.lock().await;
        let mut tokens = Vec::new();
        for step in self.prepare(request, &part).await?.steps {
            if let Some((name, entry)) = step.cron {
                self.commit_cron(name, entry).await?;
            }
            if let Some((name, token)) = step.token {
                self.commit_token(&name, token).await?;
                tokens.push(name);
            }
            request.has_committed = true;
            request.outcomes[step.index] = step.outcome;
        }
        drop(lock);

        for token in tokens {
            let now = self.db.clock.confirmed_now();
            if let Err(error) = self.delete_private_orphans_of(&token, now).await {
                tracing::warn!(%token, %error, "failed to delete the private queues of a token; retrying");
            }
        }
        Ok(())
    }

    /// Stores a cron entry, or deletes it if `entry` is `None`. If the entry that it replaces is
    /// already due, that occurrence is still produced, with the new entry's record. So are the
    /// further ones that it has missed, unless the schedule changes.
    async fn commit_cron(&self, name: CronName, entry: Option<CronEntry>) -> Result<(), Error> {
        let ids = &self.db.schedule_ids;
        let _firing = ids.locks.lock(ids.for_cron(&name)).await;
        let Some(entry) = entry else {
            let tombstone = SchedulesRecord::Cron(name, None).encode();
            return self.append(PartitionId::SCHEDULES, tombstone, CommitClass::Housekeeping).await;
        };

        let now = self.db.clock.now();
        let old = self.db.views.schedules().crons().get(&name).cloned();
        let last_ts = old.as_ref().and_then(|old| old.last_ts);
        let mut skipped = None;
        let has_same_schedule =
            |old: &CronEntry| old.expression == entry.expression && old.timezone == entry.timezone;
        let skips = entry.missed_runs() == MissedRuns::Latest;
        let cron = match old.as_deref() {
            Some(old) if has_same_schedule(&old.entry) || (skips && old.next_ts <= now) => {
                CronRecord { entry, ..old.clone() }
            }
            Some(old) if old.next_ts <= now => {
                skipped = missed_after_next(old, now);
                let skipped = skipped.or(old.skipped);
                CronRecord { entry, rescheduled_ts: Some(now), skipped, ..old.clone() }
            }
            old => CronRecord {
                // The clock may have been set back since the last record.
                next_ts: first_occurrence(&entry, last_ts.map_or(now, |last| last.max(now)))?,
                entry,
                last_ts,
                rescheduled_ts: None,
                skipped: old.and_then(|old| old.skipped),
            },
        };
        let record = SchedulesRecord::Cron(name.clone(), Some(Box::new(cron)));
        self.append(PartitionId::SCHEDULES, record.encode(), CommitClass::Produce).await?;
        if let Some(skipped) = skipped {
            report_skipped(&name, skipped);
        }
        Ok(())
    }

    /// Stores a token, or revokes it if `token` is `None`.
    async fn commit_token(
        &self,
        name: &TokenName,
        token: Option<TokenRecord>,
    ) -> Result<(), Error> {
        let now = self.db.clock.now();
        let was_valid =
            self.db.views.tokens().by_name.get(name).is_some_and(|old| old.is_valid_at(now));
        // A new token must not inherit the private queues of a revoked or expired one of its name.
        if !was_valid && token.as_ref().is_some_and(|new| new.is_valid_at(now)) {
            self.delete_private_orphans_of(name, now).await?;
        }

        let record = TokensRecord(name.clone(), token).encode();
        self.append(PartitionId::TOKENS, record, CommitClass::Housekeeping).await
    }

    /// Commits one record to the partition of an internal topic, and waits until it is durable.
    async fn append(
        &self,
        partition: PartitionId,
        record: Record,
        class: CommitClass,
    ) -> Result<(), Error> {
        let appends = vec![Append::new(partition, RecordBatch::from_records([&record])?)];
        self.db.committer.commit(Commit { appends, class, ..Commit::default() }).await?;
        Ok(())
    }
}
