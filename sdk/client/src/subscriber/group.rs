//! A member of a consumer group, which reads the partitions that the broker assigns to it, and
//! commits the application's progress.
//!
//! The member polls the broker for its assignment. That also keeps its *session* alive; without
//! polls, the broker removes the member.
//!
//! When a partition is *revoked* from the member, reading stops on it. Once the application has
//! finished its current record, the offset is committed, and only then does the new owner start.
//! Other partitions are not interrupted.

mod reading;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use logmill_model::{GroupName, Offset, StartPosition, TopicName, as_ms};
use logmill_wire::{ErrorCode, GroupAssignment, GroupPoll, TopicPartition, ops};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SetOnce, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::SubscribeOptions;
use super::partition_reader::{Event, ReturnedCredit};
use crate::retry::Retry;
use crate::{Client, Error};
use reading::Reading;

/// How long the broker holds a poll if the assignment does not change. Offsets are committed after
/// each poll, so this is also the commit interval.
const POLL_WAIT: Duration = Duration::from_secs(1);
/// How long the broker holds a poll of a subscription that stops at the end of its partitions. It is
/// shorter than [`POLL_WAIT`], because that end is only noticed after a poll.
const LAST_POLL_WAIT: Duration = Duration::from_millis(200);
/// The session timeout that a member assumes until the broker has reported the actual one.
const SESSION_MAX: Duration = Duration::from_secs(30);
/// How long the application may take to finish a record of a revoked partition.
const FINISH_MAX: Duration = Duration::from_secs(3);
/// A member with more partitions than this reads them round-robin, because a connection has a limited
/// number of streams.
const STREAMS_MAX: usize = 128;
/// The delay between two reads of a partition that is read round-robin.
const ROUND_ROBIN_WAIT: Duration = Duration::from_millis(200);

/// The application's progress in a group member's partitions. The subscriber shares it with the
/// member's tasks.
#[derive(Debug, Default)]
pub(super) struct Progress {
    tracks: Mutex<Tracks>,
    /// Notified whenever the application finishes a record or batch.
    changed: Notify,
    /// Set once the subscriber has been closed or dropped.
    closed: SetOnce<()>,
    /// Held while offsets are committed, so that no commit overtakes another.
    committing: Arc<tokio::sync::Mutex<()>>,
}

/// The part of a member's [`Progress`] that is protected by its lock.
#[derive(Debug, Default)]
struct Tracks {
    /// The progress in each partition that the member owns.
    by_partition: BTreeMap<u32, Track>,
    /// The partition and end offset of the record or batch that the application is processing, if any.
    current: Option<(u32, Offset)>,
    /// The number of offsets that retention removed before they were read.
    skipped: u64,
}

/// A member's progress in one partition.
#[derive(Debug)]
struct Track {
    /// Identifies the only reader of the partition whose batches may be processed. This is the
    /// handle through which that reader gets its credit back, and is compared by pointer. `None`
    /// before a reader has started, and once the partition is revoked.
    reader: Option<Arc<ReturnedCredit>>,
    /// The offset of the next record to process.
    next: Offset,
    /// The group's committed offset, or `None` if it has no valid one. A commit is due whenever
    /// this differs from the offset of the next record to process.
    committed: Option<Offset>,
}

impl Progress {
    /// Notes that the application begins to process the record or batch that ends before the offset
    /// `after`, which the reader `from` has delivered. Returns false if the partition has been
    /// revoked since, in which case the record or batch must be skipped.
    pub(super) fn begin(&self, partition: u32, after: Offset, from: &Arc<ReturnedCredit>) -> bool {
        let mut tracks = self.tracks.lock();
        let reader = tracks.by_partition.get(&partition).and_then(|track| track.reader.as_ref());
        let is_valid = reader.is_some_and(|reader| Arc::ptr_eq(reader, from));
        if is_valid {
            tracks.current = Some((partition, after));
        }
        is_valid
    }

    /// Counts the current record or batch as processed, which advances the offset to commit.
    pub(super) fn finish(&self) {
        let mut tracks = self.tracks.lock();
        if let Some((partition, after)) = tracks.current.take()
            && let Some(track) = tracks.by_partition.get_mut(&partition)
        {
            track.next = track.next.max(after);
        }
        drop(tracks);
        self.changed.notify_waiters();
    }

    /// Signals the member's task that the subscription is closed, so that it commits and leaves the
    /// group.
    pub(super) fn close(&self) {
        // This fails if it was closed before.
        let _ = self.closed.set(());
    }

    /// Registers an assigned partition whose reader has not started yet. Its placeholder offsets
    /// are equal, so nothing is committed for it.
    fn expect(&self, partition: u32) {
        let track = Track { reader: None, next: Offset::ZERO, committed: Some(Offset::ZERO) };
        self.tracks.lock().by_partition.insert(partition, track);
    }

    /// Makes `reader`, which begins at the offset `next`, the one whose batches may be processed
    /// for a partition. Progress that the partition already has is kept.
    ///
    /// `is_committed` says whether the group has a committed offset for the partition. If not, the
    /// next commit stores `next`.
    fn track(
        &self,
        partition: u32,
        next: Offset,
        reader: &Arc<ReturnedCredit>,
        is_committed: bool,
    ) {
        let mut tracks = self.tracks.lock();
        let known = tracks
            .by_partition
            .get(&partition)
            .filter(|track| track.committed != Some(Offset::ZERO));
        let (next, committed) = match known {
            Some(track) => (track.next, track.committed),
            None => (next, is_committed.then_some(next)),
        };
        let reader = Some(Arc::clone(reader));
        tracks.by_partition.insert(partition, Track { reader, next, committed });
    }

    /// Moves a partition whose position was out of range to `next`, and counts the `skipped`
    /// offsets. The move is committed like any progress, so that it is reported once.
    fn move_to(&self, partition: u32, next: Offset, skipped: u64) {
        let mut tracks = self.tracks.lock();
        tracks.skipped += skipped;
        if let Some(track) = tracks.by_partition.get_mut(&partition) {
            track.next = next;
            track.committed = None;
        }
    }

    pub(super) fn skipped(&self) -> u64 {
        self.tracks.lock().skipped
    }

    /// Rejects all further batches of these partitions, which have been revoked. Their progress is
    /// kept, so that it can be committed.
    fn stop(&self, partitions: &[u32]) {
        let mut tracks = self.tracks.lock();
        for partition in partitions {
            if let Some(track) = tracks.by_partition.get_mut(partition) {
                track.reader = None;
            }
        }
    }

    fn forget(&self, partitions: &[u32]) {
        self.tracks.lock().by_partition.retain(|partition, _| !partitions.contains(partition));
    }

    fn partitions(&self) -> Vec<u32> {
        self.tracks.lock().by_partition.keys().copied().collect()
    }

    /// Waits until the application is not processing a record or batch of these partitions.
    async fn wait_until_finished(&self, partitions: &[u32]) {
        loop {
            let changed = self.changed.notified();
            let current = self.tracks.lock().current;
            if current.is_none_or(|(partition, _)| !partitions.contains(&partition)) {
                return;
            }
            changed.await;
        }
    }

    /// Commits the offsets of the partitions that have advanced since the last commit.
    pub(super) async fn commit(&self, member: &Member) -> Result<(), Error> {
        let guard = Arc::clone(&self.committing).lock_owned().await;
        let uncommitted = |(partition, track): (&u32, &Track)| {
            (track.committed != Some(track.next)).then_some((*partition, track.next))
        };
        let offsets: Vec<(u32, Offset)> =
            self.tracks.lock().by_partition.iter().filter_map(uncommitted).collect();
        if offsets.is_empty() {
            return Ok(());
        }

        let named =
            offsets.iter().map(|(partition, next)| (member.partition(*partition), *next)).collect();
        let Member { client, group, id, .. } = member.clone();
        // Runs to completion even if the caller is canceled; a later commit could otherwise
        // overtake it.
        let committing = tokio::spawn(async move {
            let _guard = guard;
            client.admin().call(ops::GroupCommit { group, member: Some(id), offsets: named }).await
        });
        committing.await.unwrap_or_else(|error| Err(Error::Options(error.to_string())))?;

        let mut tracks = self.tracks.lock();
        for (partition, next) in offsets {
            tracks.by_partition.entry(partition).and_modify(|track| track.committed = Some(next));
        }
        Ok(())
    }
}

/// The identity of a group member, with the client that it uses.
#[derive(Debug, Clone)]
pub(super) struct Member {
    client: Client,
    group: GroupName,
    /// The member's random ID, as 32 hexadecimal digits.
    id: String,
    topic: TopicName,
}

impl Member {
    pub(super) fn new(client: &Client, group: &GroupName, topic: &TopicName) -> Self {
        let id = format!("{:032x}", u128::from_le_bytes(crate::transport::random_id()));
        Self { client: client.clone(), group: group.clone(), id, topic: topic.clone() }
    }

    fn partition(&self, partition: u32) -> TopicPartition {
        TopicPartition { topic: self.topic.clone(), partition }
    }
}

/// The task of a group member: polls for its assignment, starts and stops the readers of its
/// partitions, and commits offsets.
pub(super) struct GroupReader {
    pub(super) member: Member,
    pub(super) options: SubscribeOptions,
    /// The channel to the subscriber. `None` once all partitions have been read to the requested
    /// end, which lets the channel close while the application finishes.
    pub(super) events: Option<mpsc::Sender<Event>>,
    pub(super) progress: Arc<Progress>,
}

/// The task that reads each assigned partition, by partition. Dropping a set aborts its task.
type Readers = BTreeMap<u32, JoinSet<()>>;

impl GroupReader {
    /// Runs until the subscriber is closed or fails, then commits its offsets and leaves the group.
    pub(super) async fn run(mut self) {
        let progress = Arc::clone(&self.progress);
        // This sender is weak, because the channel has to close at the requested end.
        let errors = self.events.as_ref().map(mpsc::Sender::downgrade);
        let result = tokio::select! {
            result = self.read() => result,
            _ = progress.closed.wait() => Ok(()),
        };

        if self.options.commits
            && let Err(error) = progress.commit(&self.member).await
        {
            tracing::warn!(%error, "the last offset commit failed; its records will be redelivered");
        }
        let Member { client, group, id: member, .. } = self.member;
        // On failure, the broker removes the member after the session timeout.
        let _ = client.admin().call(ops::GroupLeave { group, member }).await;
        if let (Err(error), Some(errors)) = (result, errors.and_then(|sender| sender.upgrade())) {
            // Sending fails if the subscriber was dropped.
            let _ = errors.send(Err(error)).await;
        }
    }

    /// Polls for the assignment, applies it and commits offsets, in a loop that only ends with a
    /// permanent error.
    async fn read(&mut self) -> Result<(), Error> {
        let mut readers = Readers::new();
        let slots = Arc::new(Semaphore::new(STREAMS_MAX / 2));
        let mut retry = Retry::new(self.member.client.clone(), self.options.retry_limit());
        let mut session = SESSION_MAX;
        let mut expiry = Instant::now() + session;
        loop {
            let assignment = match timeout_at(expiry, self.poll(!readers.is_empty())).await {
                Ok(Ok(assignment)) => assignment,
                Ok(Err(error)) if is_transient(&error) => {
                    retry.wait(error).await?;
                    continue;
                }
                Ok(Err(error)) => return Err(error),
                Err(_) => {
                    // The session may have expired, so other members may get the partitions.
                    self.stop_reading(&self.progress.partitions(), &mut readers).await;
                    expiry = Instant::now() + session;
                    continue;
                }
            };

            retry.succeeded();
            session = Duration::from_millis(assignment.session_ms);
            let is_settling = assignment.is_settling;
            let is_unchanged = self.apply(assignment, &mut readers, &slots).await?;
            expiry = Instant::now() + session;
            if self.options.commits
                && let Ok(committed) = timeout_at(expiry, self.progress.commit(&self.member)).await
            {
                committed.or_else(ignore_lost)?;
            }

            let is_done =
                |tasks: &mut JoinSet<()>| tasks.try_join_next().is_some() || tasks.is_empty();
            if self.options.until_end
                && is_unchanged
                && !is_settling
                && readers.values_mut().all(is_done)
            {
                self.events = None;
            }
        }
    }

    /// Stops the readers of these partitions, and lets the application finish its record.
    async fn stop_reading(&self, partitions: &[u32], readers: &mut Readers) {
        readers.retain(|partition, _| !partitions.contains(partition));
        self.progress.stop(partitions);
        // If it takes longer, another member processes the record as well.
        let _ = timeout(FINISH_MAX, self.progress.wait_until_finished(partitions)).await;
    }

    /// Reports the partitions that the member owns, and waits for its assignment. If it has no
    /// readers, first commits and forgets any progress that is left from an expired session.
    async fn poll(&self, is_reading: bool) -> Result<GroupAssignment, Error> {
        if !is_reading {
            // A broker that was down for longer than a session has kept the member, and accepts its progress.
            if self.options.commits
                && let Err(error) = self.progress.commit(&self.member).await
                && error.code() != Some(ErrorCode::NotMember)
            {
                return Err(error);
            }
            self.progress.forget(&self.progress.partitions());
        }

        let owned = self.progress.partitions();
        let wait = if self.options.until_end { LAST_POLL_WAIT } else { POLL_WAIT };
        let Member { client, group, id, topic } = &self.member;
        let poll = GroupPoll {
            group: group.clone(),
            member: id.clone(),
            client: client.name().to_owned(),
            topics: vec![topic.clone()],
            owned: owned.iter().map(|partition| self.member.partition(*partition)).collect(),
            wait_ms: as_ms(wait),
        };
        client.admin().call(ops::GroupPoll(poll)).await
    }

    /// Applies an assignment: stops and commits the revoked partitions, and starts readers for the new
    /// ones. Returns true if there was nothing to change, or reading has already reached its end.
    async fn apply(
        &self,
        assignment: GroupAssignment,
        readers: &mut Readers,
        slots: &Arc<Semaphore>,
    ) -> Result<bool, Error> {
        let assigned = assignment.partitions.into_iter();
        let assigned: BTreeMap<_, _> =
            assigned.map(|(name, committed)| (name.partition, committed)).collect();
        let owned = self.progress.partitions();

        let revoked: Vec<u32> =
            owned.iter().copied().filter(|partition| !assigned.contains_key(partition)).collect();
        if !revoked.is_empty() {
            self.stop_reading(&revoked, readers).await;
            if self.options.commits {
                self.progress.commit(&self.member).await.or_else(ignore_lost)?;
            }
            self.progress.forget(&revoked);
        }

        let Some(events) = &self.events else { return Ok(true) };
        let mut is_unchanged = revoked.is_empty();
        let is_round_robin = assigned.len() > STREAMS_MAX;
        for (partition, committed) in
            assigned.iter().filter(|(partition, _)| !owned.contains(partition))
        {
            is_unchanged = false;
            let from = committed.map_or(self.options.from, StartPosition::Offset);
            let reading = Reading {
                client: self.member.client.clone(),
                options: self.options.clone().from(from),
                partition: *partition,
                credit: self.options.credit_per_partition(assigned.len()),
                events: events.clone(),
                progress: Arc::clone(&self.progress),
                is_committed: committed.is_some(),
            };
            let slots = is_round_robin.then(|| Arc::clone(slots));
            readers.insert(*partition, reading.start(slots).await?);
        }
        Ok(is_unchanged)
    }
}

/// Returns whether a member continues after this error. That includes having been removed from the
/// group, which the next poll joins again.
fn is_transient(error: &Error) -> bool {
    error.is_transient() || error.code() == Some(ErrorCode::NotMember)
}

/// Ignores the failure of a commit that is due to a reassignment or an unreachable broker. The
/// offsets are then committed later, or another member reprocesses the records.
fn ignore_lost(error: Error) -> Result<(), Error> {
    if is_transient(&error) { Ok(()) } else { Err(error) }
}
