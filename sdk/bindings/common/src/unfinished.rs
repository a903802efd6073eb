//! What a client finishes before it closes, and a program before it exits.

use std::sync::{Arc, Weak};

use futures::future::join_all;
use parking_lot::Mutex;

use crate::cursor::Reading;
use crate::producer::{Deliveries, Producer};
use crate::{Result, Value};

/// A client, among those of a process.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Owner {
    /// A part of the process that exits by itself: a worker thread of Node.js.
    pub(crate) scope: u32,
    pub(crate) client: u64,
}

/// It keeps no stream or connection open, so dropping an object releases those.
#[derive(Clone)]
pub(crate) enum Work {
    Sending(Weak<Producer>, Arc<Deliveries>),
    /// That of a member of a group.
    Reading(Arc<Reading>),
}

#[derive(Default)]
pub(crate) struct Unfinished(Mutex<Vec<(Owner, Work)>>);

impl Unfinished {
    pub(crate) fn add(&self, owner: Owner, work: Work) {
        push_pruning(&mut self.0.lock(), (owner, work), |all| {
            all.retain(|(_, work)| match work {
                Work::Sending(producer, sent) => producer.strong_count() > 0 || !sent.forget(),
                Work::Reading(reading) => Arc::strong_count(reading) > 1,
            });
        });
    }

    /// Flushes the producers and closes the members of the selected clients. Returns the first failure.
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
        let results = join_all(selected.into_iter().map(finish)).await;
        results.into_iter().try_fold(Value::Nothing, |_, result| result)
    }
}

/// Appends an item, and prunes the list in amortized constant time.
pub(crate) fn push_pruning<T>(items: &mut Vec<T>, item: T, prune: impl FnOnce(&mut Vec<T>)) {
    if items.len() == items.capacity() {
        prune(items);
        // At least as many items follow before the next pass.
        items.reserve(items.len());
    }
    items.push(item);
}
