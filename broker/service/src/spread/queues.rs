//! Serves the workers of a queue that is spread over several shards.
//!
//! A *shard* is a log with one owning broker. A worker's *poll* settles the *leases* that it holds
//! on records, and leases new records. A *long poll* waits for records.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use logmill_engine::{Polled, Queues};
use logmill_model::{DeploymentName, Right, ShardId};
use logmill_wire::{
    DeadLettersMarked, ErrorCode, Fault, Mode, QueuePoll, QueueReply, SettleOutcome,
    TopicPartition, ops,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::Parts;
use crate::Result;
use crate::forwarding::requests::ForwardedRequest;
use crate::handlers::queues::{
    QueueStats, skip_leasing_over_quota, to_reply, wait_for_response_memory,
};
use crate::permission::Permission;

/// How long a poll waits for a shard's owner while other shards may have records, and before it tries a
/// failed shard again.
const BRIEF_WAIT: Duration = Duration::from_millis(250);
/// How long a poll waits for a shard's owner when it settles leases there, or the other shards had
/// no records.
const OWNER_WAIT: Duration = Duration::from_secs(2);

/// Whether a poll must give up after this error, instead of trying further shards. Either all
/// shards would fail alike, or a reply with leases may have been dropped for lack of memory, and
/// each further reply would cost its records an attempt too.
fn is_final(fault: &Fault) -> bool {
    matches!(
        fault.code,
        ErrorCode::Forbidden
            | ErrorCode::Unauthenticated
            | ErrorCode::UnknownDeployment
            | ErrorCode::Overloaded
    )
}

impl Parts {
    pub(super) async fn poll_reply(&self, poll: QueuePoll) -> Result<QueueReply> {
        Ok(to_reply(Box::pin(self.poll(poll)).await?)?)
    }

    /// Settles each lease of a poll in its own shard, and concurrently leases new records from one
    /// shard. Returns the outcomes in the order of the poll's leases.
    pub(crate) async fn poll(&self, mut poll: QueuePoll) -> Result<Polled> {
        Queues::check_poll(&poll).map_err(|error| {
            self.reject("queue.poll", &Permission::Queue(Right::Consume, &poll.queue), error.into())
        })?;
        if poll.max == 0 && poll.answers.is_empty() {
            return self.poll_shard(self.shards[0], poll, Duration::MAX).await;
        }
        skip_leasing_over_quota(&self.caller, &mut poll);

        let answers = std::mem::take(&mut poll.answers);
        let mut by_shard = BTreeMap::<ShardId, Vec<usize>>::new();
        for (at, (lease, _)) in answers.iter().enumerate() {
            by_shard.entry(self.shard_of(lease.lane.source.index)).or_default().push(at);
        }

        let mut settling = Vec::new();
        for (shard, indices) in &by_shard {
            let answers = indices.iter().map(|at| answers[*at].clone()).collect();
            let part = QueuePoll {
                answers,
                max: 0,
                key_runs: poll.key_runs,
                resumes_expired: poll.resumes_expired,
                retries_last: poll.retries_last,
                ..QueuePoll::new(poll.queue.clone())
            };
            settling.push(self.poll_shard(*shard, part, OWNER_WAIT));
        }

        let (settled, received) = tokio::join!(join_all(settling), self.receive(&poll));
        let mut polled = match received {
            // The worker needs the outcomes, and its next poll tries again.
            Err(fault) if fault.retryable && settled.iter().any(Result::is_ok) => Polled::default(),
            received => received?,
        };
        if polled.records.is_empty()
            && settled.iter().all(Result::is_err)
            && let Some(Err(fault)) = settled.first()
        {
            return Err(fault.clone());
        }

        polled.outcomes = vec![SettleOutcome::LeaseLost; answers.len()];
        for (indices, result) in by_shard.into_values().zip(settled) {
            let outcomes = match result {
                Ok(part) => part.outcomes,
                Err(fault) => vec![SettleOutcome::Failed(fault.text); indices.len()],
            };
            for (at, outcome) in indices.into_iter().zip(outcomes) {
                polled.outcomes[at] = outcome;
            }
        }
        Ok(polled)
    }

    /// Leases records from the first shard that has any. Polls one shard at a time, so that no
    /// records are leased that the worker does not get. Begins at a random shard, so that all are
    /// served.
    async fn receive(&self, poll: &QueuePoll) -> Result<Polled> {
        if poll.max == 0 {
            return Ok(Polled::default());
        }

        let until = Instant::now() + Duration::from_millis(poll.wait_ms);
        let mut shards = self.shards.clone();
        let mut random = [0];
        // Any order is correct.
        let _ = getrandom::fill(&mut random);
        shards.rotate_left(usize::from(random[0]) % self.shards.len());

        let mut failure = None;
        // After each round, `shards` has only the shards that have failed.
        for wait in [BRIEF_WAIT, OWNER_WAIT] {
            for shard in std::mem::take(&mut shards) {
                match self.poll_shard(shard, poll.clone(), wait).await {
                    Ok(polled) if polled.records.is_empty() => {}
                    Err(fault) if !is_final(&fault) => {
                        shards.push(shard);
                        failure = Some(fault);
                    }
                    done => return done,
                }
            }
            // A long poll tries the failed shards again while it waits.
            if shards.len() < self.shards.len() && Instant::now() < until {
                return self.wait_and_receive(poll, until).await;
            }
        }
        match failure {
            Some(fault) if shards.len() == self.shards.len() => Err(fault),
            _ => Ok(Polled::default()),
        }
    }

    /// Watches all shards until `until`, and leases records from the first one that gets any.
    async fn wait_and_receive(&self, poll: &QueuePoll, until: Instant) -> Result<Polled> {
        let mut watches = FuturesUnordered::new();
        for shard in &self.shards {
            watches.push(self.watch(*shard, &poll.queue, Duration::ZERO));
        }
        let home = self.caller.identity().home();
        loop {
            let next = home.unless_stopping(timeout_at(until, watches.next())).await;
            let Ok(Ok(Some((shard, woken)))) = next else { return Ok(Polled::default()) };
            let polled = match woken {
                Ok(()) => self.poll_shard(shard, poll.clone(), OWNER_WAIT).await,
                Err(fault) => Err(fault),
            };
            let delay = match polled {
                Ok(polled) if polled.records.is_empty() => Duration::ZERO,
                Err(fault) if !is_final(&fault) => BRIEF_WAIT,
                done => return done,
            };
            watches.push(self.watch(shard, &poll.queue, delay));
        }
    }

    /// Waits for `delay`, and then until a shard may have a record of the queue. Returns that shard
    /// with the result.
    async fn watch(
        &self,
        shard: ShardId,
        queue: &DeploymentName,
        delay: Duration,
    ) -> (ShardId, Result<()>) {
        sleep(delay).await;
        (shard, self.forwarder().call_shard(shard, &ForwardedRequest::watch(queue.clone())).await)
    }

    /// Polls one shard without waiting for records. Fails unless the shard's owner accepts the call
    /// within `wait`.
    async fn poll_shard(&self, shard: ShardId, poll: QueuePoll, wait: Duration) -> Result<Polled> {
        if poll.max > 0 {
            wait_for_response_memory(&self.caller).await;
        }
        let call = ForwardedRequest::poll(QueuePoll { wait_ms: 0, ..poll });
        self.forwarder().call_shard_within(shard, &call, wait).await
    }

    /// Lists a page of the current leases of all shards, ordered by topic, partition and offset.
    pub(super) async fn pending(&self, request: ops::QueuePending) -> Result<ops::PendingPage> {
        if let Some(shard) = self.shard_of_leases("queue.pending", &request.queue, &request.only)? {
            return self.one(shard, request).await;
        }

        let max = request.max as usize;
        let pages = self.all(request).await?;
        let is_cut = pages.iter().any(|page| page.next.is_some());
        let mut leases: Vec<_> = pages.into_iter().flat_map(|page| page.leases).collect();
        leases.sort_by(|a, b| {
            let left = (a.topic.as_str(), a.partition, a.offset);
            left.cmp(&(b.topic.as_str(), b.partition, b.offset))
        });

        let has_more = is_cut || leases.len() > max;
        leases.truncate(max);
        let mut next = None;
        if has_more && let Some(last) = leases.last() {
            let partition = TopicPartition { topic: last.topic.clone(), partition: last.partition };
            next = Some((partition, last.offset));
        }
        Ok(ops::PendingPage { leases, next })
    }

    pub(super) async fn release(&self, request: ops::QueueRelease) -> Result<ops::ReleasedLeases> {
        if let Some(shard) = self.shard_of_leases("queue.release", &request.queue, &request.only)? {
            return self.one(shard, request).await;
        }
        if request.mode == Mode::default() && request.only.worker.is_none() {
            self.check_all(&ForwardedRequest::operation(request.clone().into())).await?;
        }
        let released = self.all(request).await?.iter().map(|part| part.released).sum();
        Ok(ops::ReleasedLeases { released })
    }

    /// Returns the only shard whose leases can match a filter, or `None` if the filter names no
    /// partition. Rejects a filter with an offset but no partition.
    fn shard_of_leases(
        &self,
        operation: &'static str,
        queue: &DeploymentName,
        only: &ops::LeaseFilter,
    ) -> Result<Option<ShardId>> {
        if let (None, Some(offset)) = (only.partition, only.offset) {
            let fault = Fault::bad_request(format!(
                "offset {offset} could be in several partitions; specify the topic and the partition"
            ));
            return Err(self.reject(operation, &Permission::Queue(Right::Deploy, queue), fault));
        }
        Ok(only.partition.map(|partition| self.shard_of(partition)))
    }

    pub(crate) async fn queue_stats(&self, queue: &DeploymentName) -> Result<QueueStats> {
        let mut all = QueueStats::default();
        for part in self.call_all(&ForwardedRequest::stats(queue.clone())).await? {
            all.available += part.available;
            all.leased += part.leased;
            all.delayed += part.delayed;
            all.modified_ts = all.modified_ts.max(part.modified_ts);
        }
        Ok(all)
    }

    /// Purges a queue in one shard after the other. The shard of partition 0 goes first: it has the
    /// delayed records, and may reject the purge because of them.
    pub(crate) async fn purge(&self, queue: DeploymentName) -> Result<()> {
        for shard in &self.shards {
            let purged =
                self.forwarder().call_shard(*shard, &ForwardedRequest::purge(queue.clone())).await;
            if let Err(mut fault) = purged {
                if *shard != self.shards[0] {
                    fault.text = format!("done only in the shards before {shard}: {}", fault.text);
                    fault.no_side_effects = false;
                }
                return Err(fault);
            }
        }
        Ok(())
    }

    /// Sends dead letters back to their deployment, for a consumer of its dead-letter topic. `self`
    /// must be the parts of that topic.
    pub(crate) async fn redrive_for_queue(
        &self,
        redrive: ops::DlqRedrive,
    ) -> Result<DeadLettersMarked> {
        let shard = self.shard_of(redrive.partition);
        self.forwarder().call_shard(shard, &ForwardedRequest::redrive(redrive)).await
    }
}
