//! A snapshot of statistics about the sealed files and their contents.

use std::collections::{HashMap, HashSet};

use logmill_model::{Offset, PartitionId};

use super::part::Part;
use super::plan::FileStats;
use super::{Cleaner, CleanerInputs};
use crate::files::{LogFile, SealedFile};
use crate::format::FileKind;
use crate::read::{Span, SpansIn};

#[derive(Debug)]
pub(super) struct CleanerView {
    pub(super) files: Vec<SealedFile>,
    pub(super) stats: Vec<FileStats>,
    /// Compacted partitions that are half new since their last scan.
    pub(super) due: Vec<PartitionId>,
    /// Compacted partitions that have a quarter of their size as superseded records in half-dead
    /// files. Those are worth another scan.
    pub(super) wasteful: Vec<PartitionId>,
}

/// The live bytes of a file.
#[derive(Debug, Default, Clone, Copy)]
struct LiveFile {
    /// Estimated live bytes.
    needed: u64,
    /// Upper bound of the live bytes.
    most: u64,
}

/// The total and dirty bytes of a compacted partition in sealed files.
#[derive(Debug)]
struct Due {
    /// Where the last scan ended. Before the first one, segments at the beginning count as scanned:
    /// their keys were compared when they were written.
    scanned: Option<Offset>,
    all_bytes: u64,
    new_bytes: u64,
}

impl Cleaner {
    pub(super) fn view(&self, inputs: &CleanerInputs<'_>) -> CleanerView {
        // List files first, so that a file sealed meanwhile is not judged by only some of its
        // spans.
        let files = self.visible.sealed.all();
        let avoided = files.iter().filter(|sealed| self.is_avoided(&sealed.file));
        let avoided: HashSet<u64> = avoided.map(|sealed| sealed.file.id).collect();
        let horizon = self.horizon(inputs);
        let mut live: HashMap<u64, LiveFile> = HashMap::new();
        let mut due = Vec::new();
        let mut sizes = HashMap::new();
        let mut superseded = Vec::new();
        for (id, partition) in self.visible.all_partitions() {
            let compacted = (inputs.is_compacted)(id);
            let mut keys = Due::after(self.scanned.get(&id).copied());
            partition.visit_spans(|span, start| {
                let bytes = span.bytes_from(start);
                let file = live.entry(span.file.id).or_default();
                file.needed += bytes;
                file.most += span.bytes;
                let found = self.superseded.get(&(span.file.id, id)).filter(|_| compacted);
                superseded.extend(found.map(|found| (span.file.id, id, bytes.min(*found))));
                let stays = horizon.defers_span(id, span);
                if !stays && !avoided.contains(&span.file.id) {
                    keys.add(span);
                }
            });
            if compacted {
                sizes.insert(id, keys.all_bytes);
                due.extend(keys.is_due().then_some(id));
            }
        }
        let possible = self.stats(&files, live.clone(), superseded.iter(), inputs);
        let half_dead = files.iter().zip(&possible).filter(|(_, stats)| stats.is_half_dead());
        let half_dead: HashSet<u64> = half_dead.map(|(sealed, _)| sealed.file.id).collect();
        let mut waste: HashMap<PartitionId, u64> = HashMap::new();
        for (_, id, bytes) in superseded.iter().filter(|(file, ..)| half_dead.contains(file)) {
            *waste.entry(*id).or_default() += bytes;
        }
        waste.retain(|id, bytes| *bytes > sizes[id] / 4);
        // A rewrite omits only the records whose keys it has.
        let removable = superseded
            .iter()
            .filter(|(_, id, _)| self.keyed.contains(id) || waste.contains_key(id));
        let stats = self.stats(&files, live, removable, inputs);
        CleanerView { files, stats, due, wasteful: waste.into_keys().collect() }
    }

    /// The statistics of files if these bytes of a file and partition count as dead.
    fn stats<'a>(
        &self,
        files: &[SealedFile],
        mut live: HashMap<u64, LiveFile>,
        superseded: impl Iterator<Item = &'a (u64, PartitionId, u64)>,
        inputs: &CleanerInputs<'_>,
    ) -> Vec<FileStats> {
        for (file, _, bytes) in superseded {
            live.entry(*file).and_modify(|file| file.needed -= bytes);
        }
        let last = files.len().saturating_sub(1);
        let stats_for = |(at, sealed): (usize, &SealedFile)| {
            let live = live.get(&sealed.file.id);
            // The newest file holds the last entry's identity until the next file does.
            let cleanable = at < last && self.is_cleanable(&sealed.file, inputs);
            let corrects_time = self.visible.times.is_made_by(sealed.file.header.first);
            FileStats { corrects_time, ..file_stats(sealed, live.copied(), cleanable) }
        };
        files.iter().enumerate().map(stats_for).collect()
    }

    fn is_cleanable(&self, file: &LogFile, inputs: &CleanerInputs<'_>) -> bool {
        let seen = file.seal().is_some_and(|seal| seal.newest.csn <= inputs.views_csn);
        seen && !self.is_avoided(file)
    }

    /// Whether the cleaner skips a file because it contains corruption, accepted or not. Its
    /// compacted partitions are retained and not scanned.
    pub(super) fn is_avoided(&self, file: &LogFile) -> bool {
        self.avoided.contains(&file.id) || self.visible.corruptions.is_in(&file.path)
    }

    /// The data of each partition in these files, ordered by partition.
    pub(super) fn parts(
        &self,
        files: &HashSet<u64>,
        is_compacted: &dyn Fn(PartitionId) -> bool,
    ) -> Vec<Part> {
        let mut parts: Vec<Part> = Vec::new();
        for (partition, state) in self.visible.all_partitions() {
            let SpansIn { spans, start } = state.spans_in(files);
            if !spans.is_empty() {
                let compacted = is_compacted(partition);
                let end = state.end();
                parts.push(Part {
                    partition,
                    spans,
                    start,
                    end,
                    is_cleaned_in_order: false,
                    compacted,
                });
            }
        }
        parts.sort_unstable_by_key(|part| part.partition);
        parts
    }
}

fn file_stats(sealed: &SealedFile, live: Option<LiveFile>, cleanable: bool) -> FileStats {
    let bytes = sealed.file.seal().map_or(0, |seal| seal.end);
    let is_dead = live.is_none();
    let LiveFile { needed, most } = live.unwrap_or_default();
    let data = sealed.data_bytes.max(most);
    // Headers and tables are as dead as their batches.
    let share = |part: u64| {
        let share = u128::from(bytes) * u128::from(part) / u128::from(data.max(1));
        u64::try_from(share).unwrap_or(u64::MAX)
    };
    let dead_bytes = if is_dead { bytes } else { share(data.saturating_sub(needed)) };
    FileStats {
        bytes,
        dead_bytes,
        live_bytes_max: share(most),
        is_dead,
        is_segment: sealed.file.header.kind == FileKind::Segment,
        cleanable,
        corrects_time: false,
    }
}

impl Due {
    fn after(scanned: Option<Offset>) -> Self {
        Self { scanned, all_bytes: 0, new_bytes: 0 }
    }

    fn add(&mut self, span: &Span) {
        let is_old = match self.scanned {
            Some(end) => span.end <= end,
            None => self.new_bytes == 0 && span.file.header.kind == FileKind::Segment,
        };
        self.all_bytes += span.bytes;
        if !is_old {
            self.new_bytes += span.bytes;
        }
    }

    /// A scan reads everything, so it waits until half is new.
    fn is_due(&self) -> bool {
        self.new_bytes > 0 && 2 * self.new_bytes >= self.all_bytes
    }
}
