//! The operations of the log cleaner on a partition.
//!
//! A *span* locates the partition's batches in one sealed file. The cleaner rewrites several such
//! files into one *segment*, and then replaces their spans. The *tail* is the partition's newest
//! batches, cached in memory.

use std::collections::HashSet;

use logmill_model::Offset;

use super::Partition;
use crate::read::span::Span;

/// The spans of a partition in a set of files.
#[derive(Debug)]
pub(crate) struct SpansIn {
    pub(crate) spans: Vec<Span>,
    /// The offset that the partition was trimmed to.
    pub(crate) start: Offset,
}

impl Partition {
    /// Calls `visit` with each span, and the offset that the partition was trimmed to. Holds the
    /// partition's read lock meanwhile.
    pub(crate) fn visit_spans(&self, mut visit: impl FnMut(&Span, Offset)) {
        let state = self.state.read();
        for span in &state.spans {
            visit(span, state.start);
        }
    }

    /// Whether the partition has batches in the journal file that is being written.
    pub(crate) fn has_active_batches(&self) -> bool {
        self.state.read().active.is_some()
    }

    /// Stops serving the batches of sealed files from the tail cache, which may still have records
    /// that compaction has removed.
    pub(crate) fn bypass_tail(&self) {
        let mut state = self.state.write();
        let sealed_end = state.spans.back().map_or(Offset::ZERO, |span| span.end);
        state.tail_start = state.tail_start.max(sealed_end);
    }

    /// Stops serving the offsets before `end` from the tail cache, so that they are read from
    /// files.
    pub(crate) fn bypass_tail_before(&self, end: Offset) {
        let mut state = self.state.write();
        state.tail_start = state.tail_start.max(end);
    }

    /// Returns the partition's spans in the files with these IDs.
    pub(crate) fn spans_in(&self, files: &HashSet<u64>) -> SpansIn {
        let state = self.state.read();
        let is_in = |span: &&Span| files.contains(&span.file.id);
        SpansIn { spans: state.spans.iter().filter(is_in).cloned().collect(), start: state.start }
    }

    /// Replaces the spans in the files whose IDs are in `old` with `new`, the span in the segment
    /// that was made from them. `new` is `None` if the segment has nothing of this partition.
    /// Offsets that were trimmed in the meantime stay trimmed.
    pub(crate) fn replace(&self, old: &HashSet<u64>, new: Option<Span>) {
        let mut state = self.state.write();
        let is_old = |span: &Span| old.contains(&span.file.id);
        let mut replaced = Vec::new();
        if let Some(begin) = state.spans.iter().position(is_old) {
            let count = state.spans.range(begin..).take_while(|span| is_old(span)).count();
            replaced.extend(state.spans.drain(begin..begin + count));
            if let Some(new) = new.filter(|new| new.end > state.start) {
                state.spans.insert(begin, new);
            }
        }
        drop(state);
        // This may remove files, so it happens outside the lock.
        drop(replaced);
    }
}
