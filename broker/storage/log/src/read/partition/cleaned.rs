//! The cleaner's view of a partition: its spans in sealed files.

use std::collections::HashSet;

use logmill_model::Offset;

use super::Partition;
use crate::read::span::Span;

/// The spans of a partition in a set of files.
#[derive(Debug)]
pub(crate) struct SpansIn {
    pub(crate) spans: Vec<Span>,
    pub(crate) start: Offset,
}

impl Partition {
    /// Visits each span with the partition's start.
    pub(crate) fn visit_spans(&self, mut visit: impl FnMut(&Span, Offset)) {
        let state = self.state.read();
        let start = state.start;
        state.spans.iter().for_each(|span| visit(span, start));
    }

    pub(crate) fn has_active_batches(&self) -> bool {
        self.state.read().active.is_some()
    }

    /// Serves the batches of sealed files from there, since memory still has their removed records.
    pub(crate) fn bypass_tail(&self) {
        let mut state = self.state.write();
        let sealed_end = state.spans.back().map_or(Offset::ZERO, |span| span.end);
        state.tail_start = state.tail_start.max(sealed_end);
    }

    /// Serves the offsets before `end` from files.
    pub(crate) fn bypass_tail_before(&self, end: Offset) {
        let mut state = self.state.write();
        state.tail_start = state.tail_start.max(end);
    }

    pub(crate) fn spans_in(&self, files: &HashSet<u64>) -> SpansIn {
        let state = self.state.read();
        let is_in = |span: &&Span| files.contains(&span.file.id);
        SpansIn { spans: state.spans.iter().filter(is_in).cloned().collect(), start: state.start }
    }

    /// Replaces the spans of these files with that of their segment. Offsets trimmed meanwhile stay
    /// trimmed.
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
