//! The flow control of `StreamingPull`.
//!
//! A client limits the number and the size of its stream's *outstanding* messages: those that it
//! has received and not yet acknowledged or rejected. The room that is left under these limits is
//! the stream's *credit*.
//!
//! Clients settle messages through separate calls, on any connection. So one table has the
//! outstanding messages of all streams. A message stops counting when it is settled, when its
//! acknowledgment deadline passes, or when its stream ends.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use logmill_model::{DeploymentId, Offset, Timestamp};
use logmill_wire::LeaseId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::limits::OUTSTANDING_MAX;

/// Identifies a `StreamingPull` call among those of this listener.
type StreamId = u64;

/// Identifies one delivery of a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Delivery {
    /// The queue of the message's subscription.
    queue: DeploymentId,
    offset: Offset,
    /// The number of the lease, which distinguishes the deliveries of one message.
    lease: u64,
}

impl From<&LeaseId> for Delivery {
    fn from(id: &LeaseId) -> Self {
        Self { queue: id.lane.deployment, offset: id.offset, lease: id.lease }
    }
}

/// The outstanding messages of all streams of a listener.
#[derive(Default)]
pub(crate) struct Credits(Mutex<Table>);

/// The outstanding messages, indexed both by delivery and by stream.
#[derive(Default)]
struct Table {
    /// The stream and the acknowledgment deadline of each outstanding message.
    holders: HashMap<Delivery, (StreamId, Timestamp)>,
    streams: HashMap<StreamId, Outstanding>,
    /// The ID of the most recently opened stream.
    last_stream: StreamId,
}

/// The outstanding messages of one stream.
#[derive(Default)]
struct Outstanding {
    /// The size of each message in bytes, ordered by acknowledgment deadline.
    sizes: BTreeMap<(Timestamp, Delivery), usize>,
    /// The total size of the messages, in bytes.
    bytes: usize,
    /// Notified whenever a message is removed.
    freed: Arc<Notify>,
}

impl Table {
    /// Counts a message of `bytes` against `stream`, until the deadline `until`.
    fn insert(&mut self, stream: StreamId, delivery: Delivery, until: Timestamp, bytes: usize) {
        let outstanding = self.streams.entry(stream).or_default();
        outstanding.sizes.insert((until, delivery), bytes);
        outstanding.bytes += bytes;
        self.holders.insert(delivery, (stream, until));
    }

    /// Stops counting a message, and wakes its stream. Returns that stream and the message's size
    /// in bytes, or `None` if the message was not outstanding.
    fn remove(&mut self, delivery: Delivery) -> Option<(StreamId, usize)> {
        let (stream, until) = self.holders.remove(&delivery)?;
        let outstanding = self.streams.get_mut(&stream)?;
        let bytes = outstanding.sizes.remove(&(until, delivery))?;
        outstanding.bytes -= bytes;
        outstanding.freed.notify_one();
        Some((stream, bytes))
    }
}

impl Credits {
    /// Gives the outstanding message with this lease the new deadline `until`, or stops counting it
    /// for `None`. Does nothing if the message is not outstanding.
    pub(crate) fn update(&self, lease: &LeaseId, until: Option<Timestamp>) {
        let mut table = self.0.lock();
        let Some((stream, bytes)) = table.remove(lease.into()) else { return };
        if let Some(until) = until {
            table.insert(stream, lease.into(), until, bytes);
        }
    }

    /// Registers a stream with its limits on outstanding messages and bytes. A limit of 0 or less
    /// means no limit.
    pub(crate) fn open(self: &Arc<Self>, messages_max: i64, bytes_max: i64) -> Credit {
        let limit = |max: i64| match usize::try_from(max) {
            Ok(max) if max > 0 => max,
            _ => usize::MAX,
        };
        let messages_max = limit(messages_max);
        let bytes_max = limit(bytes_max);

        let mut table = self.0.lock();
        table.last_stream += 1;
        let stream = table.last_stream;
        let freed = Arc::clone(&table.streams.entry(stream).or_default().freed);
        Credit { credits: Arc::clone(self), stream, messages_max, bytes_max, freed }
    }
}

/// The flow control of one stream. Dropping it forgets the stream's outstanding messages.
pub(crate) struct Credit {
    credits: Arc<Credits>,
    stream: StreamId,
    /// The client's limit on outstanding messages; `usize::MAX` if it has set none.
    messages_max: usize,
    /// The client's limit on the total size of outstanding messages, in bytes; `usize::MAX` if it
    /// has set none.
    bytes_max: usize,
    /// Notified when the stream may have gained credit, so that [`available`](Self::available) is
    /// worth calling again.
    pub(crate) freed: Arc<Notify>,
}

impl Credit {
    /// Returns how many more messages the stream may get, after forgetting those whose deadline has
    /// passed by `now`.
    ///
    /// If it may get none, returns `Err` with the earliest deadline of its outstanding messages, at
    /// which it regains credit unless a message is settled sooner.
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

    /// Counts a leased message of `bytes` as outstanding until the deadline `until`. Call this
    /// before sending the message, since the client may settle it at once. A stream without limits
    /// counts nothing.
    pub(crate) fn take(&self, lease: &LeaseId, until: Timestamp, bytes: usize) {
        if self.messages_max == usize::MAX && self.bytes_max == usize::MAX {
            return;
        }
        let mut table = self.credits.0.lock();
        table.remove(lease.into());
        table.insert(self.stream, lease.into(), until, bytes);
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        let mut table = self.credits.0.lock();
        let outstanding = table.streams.remove(&self.stream).unwrap_or_default();
        for (_, delivery) in outstanding.sizes.into_keys() {
            table.holders.remove(&delivery);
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
