//! The flow control of `StreamingPull`.
//!
//! Clients settle messages through separate calls, on any connection. So one table has the outstanding messages of all
//! streams. A message stops counting when it is settled, when its deadline passes, or when its stream ends.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use logmill_model::{DeploymentId, Offset, Timestamp};
use logmill_wire::LeaseId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::limits::OUTSTANDING_MAX;

/// A delivery: its queue, its offset and its lease.
type Key = (DeploymentId, Offset, u64);

fn key(lease: &LeaseId) -> Key {
    (lease.lane.deployment, lease.offset, lease.lease)
}

#[derive(Default)]
pub(crate) struct Credits(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// The stream and the deadline of each outstanding message.
    holders: HashMap<Key, (u64, Timestamp)>,
    streams: HashMap<u64, Outstanding>,
    last_stream: u64,
}

#[derive(Default)]
struct Outstanding {
    /// The size of each message, by deadline.
    sizes: BTreeMap<(Timestamp, Key), usize>,
    bytes: usize,
    freed: Arc<Notify>,
}

impl Table {
    fn insert(&mut self, stream: u64, key: Key, until: Timestamp, bytes: usize) {
        let outstanding = self.streams.entry(stream).or_default();
        outstanding.sizes.insert((until, key), bytes);
        outstanding.bytes += bytes;
        self.holders.insert(key, (stream, until));
    }

    /// Returns the stream and the size of the message.
    fn remove(&mut self, key: Key) -> Option<(u64, usize)> {
        let (stream, until) = self.holders.remove(&key)?;
        let outstanding = self.streams.get_mut(&stream)?;
        let bytes = outstanding.sizes.remove(&(until, key))?;
        outstanding.bytes -= bytes;
        outstanding.freed.notify_one();
        Some((stream, bytes))
    }
}

impl Credits {
    /// Gives a message a new deadline, or frees its credit for None.
    pub(crate) fn update(&self, lease: &LeaseId, until: Option<Timestamp>) {
        let mut table = self.0.lock();
        if let Some(((stream, bytes), until)) = table.remove(key(lease)).zip(until) {
            table.insert(stream, key(lease), until, bytes);
        }
    }

    /// Adds a stream with its limits. One that is not positive means none.
    pub(crate) fn open(self: &Arc<Self>, messages_max: i64, bytes_max: i64) -> Credit {
        let limit =
            |max: i64| usize::try_from(max).ok().filter(|max| *max > 0).unwrap_or(usize::MAX);
        let mut table = self.0.lock();
        table.last_stream += 1;
        let stream = table.last_stream;
        let freed = Arc::clone(&table.streams.entry(stream).or_default().freed);
        let (messages_max, bytes_max) = (limit(messages_max), limit(bytes_max));
        Credit { credits: Arc::clone(self), stream, messages_max, bytes_max, freed }
    }
}

/// The credit of one stream.
pub(crate) struct Credit {
    credits: Arc<Credits>,
    stream: u64,
    messages_max: usize,
    bytes_max: usize,
    /// Notified when [`available`](Self::available) may have another result.
    pub(crate) freed: Arc<Notify>,
}

impl Credit {
    /// How many messages the stream may get; if none, the next deadline of those that it has.
    pub(crate) fn available(&self, now: Timestamp) -> Result<usize, Timestamp> {
        let mut table = self.credits.0.lock();
        loop {
            let Outstanding { sizes, bytes, .. } = &table.streams[&self.stream];
            let Some(&(until, first)) = sizes.keys().next() else { return Ok(self.messages_max) };
            if until > now {
                let has_room = *bytes < self.bytes_max && table.holders.len() < OUTSTANDING_MAX;
                let messages = self.messages_max.saturating_sub(sizes.len());
                return if has_room && messages > 0 { Ok(messages) } else { Err(until) };
            }
            table.remove(first);
        }
    }

    /// Counts a message. Call it before the client can settle that.
    pub(crate) fn take(&self, lease: &LeaseId, until: Timestamp, bytes: usize) {
        if (self.messages_max, self.bytes_max) != (usize::MAX, usize::MAX) {
            let mut table = self.credits.0.lock();
            table.remove(key(lease));
            table.insert(self.stream, key(lease), until, bytes);
        }
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        let mut table = self.credits.0.lock();
        for (_, key) in table.streams.remove(&self.stream).unwrap_or_default().sizes.into_keys() {
            table.holders.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{LaneId, PartitionId, TopicId};

    use super::*;

    fn lease(offset: u64) -> LeaseId {
        let lane =
            LaneId { deployment: DeploymentId(1), source: PartitionId::new(TopicId(100), 0) };
        LeaseId { lane, offset: Offset(offset), lease: 1, attempt: 1, tag: Default::default() }
    }

    #[test]
    fn credit_returns_with_a_settlement_a_deadline_or_the_end_of_its_stream() {
        let credits = Arc::new(Credits::default());
        let credit = credits.open(2, 100);
        credit.take(&lease(0), Timestamp(10), 1);
        credit.take(&lease(1), Timestamp(20), 1);
        assert_eq!(credit.available(Timestamp(0)), Err(Timestamp(10)));
        credits.update(&lease(0), Some(Timestamp(30)));
        assert_eq!(credit.available(Timestamp(10)), Err(Timestamp(20)));
        assert_eq!(credit.available(Timestamp(20)), Ok(1));
        credits.update(&lease(0), None);
        assert_eq!(credit.available(Timestamp(20)), Ok(2));
        credit.take(&lease(2), Timestamp(40), 100);
        assert_eq!(credit.available(Timestamp(20)), Err(Timestamp(40)));
        drop(credit);
        assert!(credits.0.lock().holders.is_empty());
    }
}
