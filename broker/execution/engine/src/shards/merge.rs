//! Reads several forwarding queues in the order of their commits.

use std::collections::{BTreeMap, HashMap, VecDeque};

use logmill_log::StoredBatch;
use logmill_model::{Csn, Offset, PartitionId};
use logmill_state::database::Reader;
use logmill_state::database::peers::SentBatch;

use crate::Error;
use crate::limits::{FORWARD_BATCHES_MAX, FORWARD_BYTES_MAX};

/// A k-way merge that holds about one request in memory, however many queues have records.
#[derive(Default)]
pub(super) struct Merge {
    /// An offset of each queue, and a commit that is not after that of its batch. So a queue is not read again
    /// before its turn.
    fronts: HashMap<PartitionId, (Offset, Csn)>,
}

impl Merge {
    /// Reads the oldest batches of these queues, each from its offset. Also returns whether they include all commits
    /// that were durable before the call.
    pub(super) async fn read(
        &mut self,
        reader: &Reader,
        from: Vec<(PartitionId, Offset)>,
    ) -> Result<(Vec<(PartitionId, SentBatch)>, bool), Error> {
        // A later commit may follow one in a queue that was found empty.
        let cut = reader.log.durable_csn();
        let mut unread = BTreeMap::new();
        for (queue, next) in
            from.into_iter().filter(|(queue, next)| *next < reader.log.end_offset(*queue))
        {
            let front = self.fronts.get(&queue).filter(|(offset, _)| *offset <= next);
            unread.insert(
                (front.map_or(Csn(0), |(_, csn)| *csn), queue),
                (next, VecDeque::<StoredBatch>::new()),
            );
        }
        let share = FORWARD_BYTES_MAX / unread.len().max(1);
        let (mut batches, mut bytes) = (Vec::new(), 0);
        while let Some(((turn, queue), (mut next, mut buffer))) = unread.pop_first()
            && turn <= cut
        {
            if bytes >= FORWARD_BYTES_MAX || batches.len() >= FORWARD_BATCHES_MAX {
                return Ok((batches, false));
            }
            if buffer.is_empty() {
                buffer = reader.read(queue, next, share).await?.into();
            }
            let Some(stored) = buffer.pop_front() else { continue };
            let csn = stored.envelope.csn;
            if csn <= turn {
                bytes += stored.bytes();
                next = stored.envelope.end_offset();
                batches.push((queue, SentBatch::from(&stored)));
            } else if stored.bytes() <= share {
                buffer.push_front(stored);
            } else {
                buffer.clear();
            }
            self.fronts.insert(queue, (next, csn));
            if next < reader.log.end_offset(queue) {
                unread.insert((csn, queue), (next, buffer));
            }
        }
        Ok((batches, true))
    }
}
