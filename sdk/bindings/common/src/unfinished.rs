//! The work that must finish before a client closes or a program exits: flushing producers, and
//! closing the members of consumer groups.

use std::sync::{Arc, Weak};

use futures::future::join_all;
use parking_lot::Mutex;

use crate::cursor::Reading;
use crate::producer::{Deliveries, Producer};
use crate::{Result, Value};

/// Identifies a client among those of a process.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Owner {
    /// A part of the process that can exit by itself: a worker thread of Node.js. Always 0 in
    /// Python.
    pub(crate) scope: u32,
    /// The client's number, which is unique in the process.
    pub(crate) client: u64,
}

/// A producer or group member that must be finished. It keeps no stream or connection open once the
/// language has dropped the object.
#[derive(Clone)]
pub(crate) enum Work {
    /// A producer to flush, and the list of its sent records, whose outcomes can be awaited even
    /// after the producer was dropped.
    Sending(Weak<Producer>, Arc<Deliveries>),
    /// The subscription of a group member, which must be closed to commit its offsets.
    Reading(Arc<Reading>),
}

/// The unfinished work of all clients of a process.
#[derive(Default)]
pub(crate) struct Unfinished(Mutex<Vec<(Owner, Work)>>);

impl Unfinished {
    /// Registers work, and occasionally forgets the work of dropped objects that has nothing left
    /// to do.
    pub(crate) fn add(&self, owner: Owner, work: Work) {
        push_pruning(&mut self.0.lock(), (owner, work), |all| {
            all.retain(|(_, work)| match work {
                Work::Sending(producer, sent) => producer.strong_count() > 0 || !sent.forget(),
                Work::Reading(reading) => Arc::strong_count(reading) > 1,
            });
        });
    }

    /// Flushes the producers and closes the group members of the clients that `selects` accepts.
    /// Returns the first failure.
    pub(crate) async fn finish(&self, selects: impl Fn(Owner) -> bool) -> Result {
        let selected = {
            let all = self.0.lock();
            Vec::from_iter(all.iter().filter(|(owner, _)| selects(*owner)).cloned())
        };
        let finish = async |(_, work)| match work {
            Work::Sending(producer, sent) => match producer.upgrade() {
                Some(producer) => producer.flush().await,
                None => sent.flush().await,
            },
            Work::Reading(reading) => {
                reading.close().await;
                Ok(().into())
            }
        };
        for result in join_all(selected.into_iter().map(finish)).await {
            result?;
        }
        Ok(Value::Nothing)
    }
}

/// Appends an item to a list, and first calls `prune` if the list is at its capacity. Pruning thus
/// takes amortized constant time per item.
pub(crate) fn push_pruning<T>(items: &mut Vec<T>, item: T, prune: impl FnOnce(&mut Vec<T>)) {
    if items.len() == items.capacity() {
        prune(items);
        // At least as many items follow before the next pass.
        items.reserve(items.len());
    }
    items.push(item);
}
