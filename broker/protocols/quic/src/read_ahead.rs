//! Limits the data that one client's subscriptions have read but not yet sent.
//!
//! The more data is held, the less each subscription reads, so a stalled subscription holds little
//! and the others continue. Records that do not fit are read again later.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::limits::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN};

/// The read-ahead budget of one client, in bytes.
#[derive(Debug)]
pub(crate) struct Unsent {
    max: usize,
    held: Mutex<usize>,
    freed: Notify,
}

/// One subscription's reservation in its client's read-ahead budget. Dropping it releases the
/// bytes.
#[derive(Debug)]
pub(crate) struct ReadAhead<'a> {
    unsent: &'a Unsent,
    bytes: usize,
}

impl Unsent {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, held: Mutex::default(), freed: Notify::new() }
    }

    /// The number of bytes that a subscription may read at once now: a quarter of the free budget,
    /// within fixed bounds.
    pub(crate) fn chunk_bytes(&self) -> usize {
        let held = *self.held.lock();
        (self.max.saturating_sub(held) / 4).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX)
    }

    /// Reserves `bytes`, or returns `None` if they do not fit now.
    pub(crate) fn hold(&self, bytes: usize) -> Option<ReadAhead<'_>> {
        let mut held = self.held.lock();
        // The smallest chunks always fit, since there is a limited number of streams.
        if *held > 0 && *held + bytes > self.max && bytes > CHUNK_BYTES_MIN {
            return None;
        }
        *held += bytes;
        Some(ReadAhead { unsent: self, bytes })
    }

    /// Like [`hold`](Self::hold), but waits until the bytes fit.
    pub(crate) async fn reserve(&self, bytes: usize) -> ReadAhead<'_> {
        loop {
            let freed = self.freed.notified();
            if let Some(held) = self.hold(bytes) {
                return held;
            }
            freed.await;
        }
    }
}

impl ReadAhead<'_> {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for ReadAhead<'_> {
    fn drop(&mut self) {
        *self.unsent.held.lock() -= self.bytes;
        self.unsent.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_subscriptions_leave_room_for_the_others() {
        let unsent = Unsent::new(4 << 20);
        let mut blocked = Vec::new();
        for _ in 0..255 {
            let bytes = unsent.chunk_bytes();
            blocked.push(unsent.hold(bytes).unwrap());
        }
        let held: usize = blocked.iter().map(|read_ahead| read_ahead.bytes).sum();
        assert!(held <= 8 << 20, "{held}");
        assert!(unsent.hold(unsent.chunk_bytes()).is_some());
        assert!(unsent.hold(1 << 20).is_none());
        drop(blocked);
        assert!(unsent.hold(5 << 20).is_some(), "a single larger batch");
        assert_eq!(unsent.chunk_bytes(), CHUNK_BYTES_MAX);
    }
}
