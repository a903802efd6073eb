//! Reads several forwarding queues as one sequence, in the order of their commits.
//!
//! A *forwarding queue* is a local partition with records for another shard. Each of its batches
//! has the commit sequence number (CSN) of the commit that wrote it.

use std::collections::{BTreeMap, HashMap, VecDeque};

use logmill_log::StoredBatch;
use logmill_model::{Csn, Offset, PartitionId};
use logmill_state::database::Reader;
use logmill_state::database::peers::SentBatch;
use logmill_state::views::erasures::ShowErased;

use crate::Error;
use crate::limits::{FORWARD_BATCHES_MAX, FORWARD_BYTES_MAX};

/// A k-way merge of forwarding queues by commit. It holds about one request's worth of batches in
/// memory, however many queues have records.
#[derive(Default)]
pub(super) struct Merge {
    /// For each queue, an offset and a lower bound for the CSN of the batches from there on. It is
    /// kept between reads, so that a queue is not read again before its turn.
    fronts: HashMap<PartitionId, (Offset, Csn)>,
}

/// The result of one read of a [`Merge`].
pub(super) struct Merged {
    /// The oldest batches, each with its queue, sorted by commit and then by queue.
    pub(super) batches: Vec<(PartitionId, SentBatch)>,
    /// Whether `batches` includes all commits that were durable before the read.
    pub(super) is_complete: bool,
}

impl Merge {
    /// Reads the oldest batches of the queues in `from`, each from its offset, up to the limits of
    /// one forwarding request.
    pub(super) async fn read(
        &mut self,
        reader: &Reader,
        from: Vec<(PartitionId, Offset)>,
    ) -> Result<Merged, Error> {
        // Stop at the commits that are durable now. A later one may follow a commit to a queue
        // that this read has already found empty.
        let last_csn = reader.log.durable_csn();

        // The queues with unread batches, keyed by a lower bound for the CSN of their next batch.
        // Each has its next offset, and the batches from there that are already in memory.
        let mut unread = BTreeMap::new();
        for (queue, next) in from {
            if next >= reader.log.end_offset(queue) {
                continue;
            }
            let bound = match self.fronts.get(&queue) {
                Some((offset, csn)) if *offset <= next => *csn,
                _ => Csn(0),
            };
            unread.insert((bound, queue), (next, VecDeque::<StoredBatch>::new()));
        }

        let bytes_per_queue = FORWARD_BYTES_MAX / unread.len().max(1);
        let mut batches = Vec::new();
        let mut bytes = 0;
        while let Some(((bound, queue), (mut next, mut buffer))) = unread.pop_first()
            && bound <= last_csn
        {
            if bytes >= FORWARD_BYTES_MAX || batches.len() >= FORWARD_BATCHES_MAX {
                return Ok(Merged { batches, is_complete: false });
            }
            if buffer.is_empty() {
                // The receiver hides erased records itself, and its replays may need them.
                buffer = reader
                    .showing(ShowErased::All)
                    .with_lineages()
                    .read(queue, next, bytes_per_queue)
                    .await?
                    .into();
            }
            let Some(stored) = buffer.pop_front() else { continue };

            let csn = stored.envelope.csn;
            if csn <= bound {
                // No other queue can have an older batch.
                bytes += stored.bytes();
                next = stored.envelope.end_offset();
                batches.push((queue, SentBatch::from(&stored)));
            } else if stored.bytes() <= bytes_per_queue {
                buffer.push_front(stored);
            } else {
                // The batch is too large to keep until its turn, so it is read again then.
                buffer.clear();
            }
            self.fronts.insert(queue, (next, csn));
            if next < reader.log.end_offset(queue) {
                unread.insert((csn, queue), (next, buffer));
            }
        }
        Ok(Merged { batches, is_complete: true })
    }
}
