//! Computes the statistics about the sealed files from which the cleaner plans its next job.
//!
//! *Live* bytes are still needed, and the others are *dead*. A record of a compacted partition is
//! *superseded*, and so dead, if a newer one has the same key; only a *scan* of the partition
//! reveals that. A *span* locates a partition's batches in one file.

use std::collections::{HashMap, HashSet};

use logmill_model::{Csn, Offset, PartitionId};

use super::part::Part;
use super::plan::FileStats;
use super::{Cleaner, CleanerInputs};
use crate::files::{LogFile, SealedFile};
use crate::format::FileKind;
use crate::read::{Span, SpansIn};

/// The state of the sealed files at one moment.
#[derive(Debug)]
pub(super) struct CleanerView {
    pub(super) files: Vec<SealedFile>,
    /// The statistics of each of `files`, in the same order.
    pub(super) stats: Vec<FileStats>,
    /// The compacted partitions that are due for a scan, because at least half of their data is new
    /// since the last one.
    pub(super) due: Vec<PartitionId>,
    /// The compacted partitions that are worth another scan, so that files can be rewritten: more
    /// than a quarter of the partition's size consists of superseded records in files that are more
    /// than half dead.
    pub(super) wasteful: Vec<PartitionId>,
    /// The IDs of the files that have trimmed records, or batches of deleted partitions.
    pub(super) with_trimmed: HashSet<u64>,
}

impl CleanerView {
    /// The newest commit in the sealed files; 0 if there is none.
    pub(super) fn newest(&self) -> Csn {
        let seal = self.files.last().and_then(|last| last.file.seal());
        seal.map_or(Csn::ZERO, |seal| seal.newest.csn)
    }
}

/// The live bytes of a file.
#[derive(Debug, Default, Clone, Copy)]
struct LiveBytes {
    /// The estimated size of the batches that are still needed.
    needed: u64,
    /// An upper bound for the size of the batches that are still needed: the total of all spans
    /// that are not entirely trimmed.
    most: u64,
}

/// The superseded records of one partition in one file, as a scan has found them.
struct Superseded {
    file_id: u64,
    partition: PartitionId,
    bytes: u64,
}

/// Measures how much of a compacted partition in the sealed files is new since its last scan.
#[derive(Debug)]
struct Due {
    /// The offset at which the last scan ended; `None` before the first one. Segments at the
    /// partition's beginning then count as scanned, since their keys were compared when they were
    /// written.
    scanned: Option<Offset>,
    all_bytes: u64,
    new_bytes: u64,
}

impl Cleaner {
    /// Computes the statistics of all sealed files, and which compacted partitions should be
    /// scanned.
    pub(super) fn view(&self, inputs: &CleanerInputs<'_>) -> CleanerView {
        // List files first, so that a file sealed meanwhile is not judged by only some of its
        // spans.
        let files = self.visible.sealed.all();
        let avoided = files.iter().filter(|sealed| self.is_avoided(&sealed.file));
        let avoided: HashSet<u64> = avoided.map(|sealed| sealed.file.id).collect();
        let horizon = self.horizon(inputs);

        // Add up the live bytes of each file, and the new bytes of each compacted partition.
        let mut live: HashMap<u64, LiveBytes> = HashMap::new();
        let mut due = Vec::new();
        let mut sizes = HashMap::new();
        let mut superseded = Vec::new();
        let mut with_trimmed = HashSet::new();
        for (id, partition) in self.visible.all_partitions() {
            let compacted = (inputs.is_compacted)(id);
            let mut growth = Due::after(self.scanned.get(&id).copied());
            partition.visit_spans(|span, start| {
                let bytes = span.bytes_from(start);
                let file = live.entry(span.file.id).or_default();
                file.needed += bytes;
                file.most += span.bytes;
                if span.base < start {
                    with_trimmed.insert(span.file.id);
                }
                if compacted && let Some(found) = self.superseded.get(&(span.file.id, id)) {
                    let bytes = bytes.min(*found);
                    superseded.push(Superseded { file_id: span.file.id, partition: id, bytes });
                }
                if !horizon.defers_span(id, span) && !avoided.contains(&span.file.id) {
                    growth.add(span);
                }
            });
            if compacted {
                sizes.insert(id, growth.all_bytes);
                if growth.is_due() {
                    due.push(id);
                }
            }
        }

        // A span that is trimmed or deleted completely shows only in the size of its file.
        for sealed in &files {
            if live.get(&sealed.file.id).map_or(0, |live| live.most) < sealed.data_bytes {
                with_trimmed.insert(sealed.file.id);
            }
        }

        // Find the partitions that waste much space in files that a rewrite could reclaim.
        let possible = self.stats(&files, live.clone(), superseded.iter(), inputs);
        let half_dead = files.iter().zip(&possible).filter(|(_, stats)| stats.is_half_dead());
        let half_dead: HashSet<u64> = half_dead.map(|(sealed, _)| sealed.file.id).collect();
        let mut waste: HashMap<PartitionId, u64> = HashMap::new();
        for found in superseded.iter().filter(|found| half_dead.contains(&found.file_id)) {
            *waste.entry(found.partition).or_default() += found.bytes;
        }
        waste.retain(|id, bytes| *bytes > sizes[id] / 4);

        // A rewrite omits only the records whose keys the cleaner has, or will scan for.
        let removable = superseded.iter().filter(|found| {
            self.keyed.contains(&found.partition) || waste.contains_key(&found.partition)
        });
        let stats = self.stats(&files, live, removable, inputs);
        CleanerView { files, stats, due, wasteful: waste.into_keys().collect(), with_trimmed }
    }

    /// Computes the statistics of `files` from their `live` bytes, with the `superseded` records
    /// counted as dead.
    fn stats<'a>(
        &self,
        files: &[SealedFile],
        mut live: HashMap<u64, LiveBytes>,
        superseded: impl Iterator<Item = &'a Superseded>,
        inputs: &CleanerInputs<'_>,
    ) -> Vec<FileStats> {
        for found in superseded {
            live.entry(found.file_id).and_modify(|file| file.needed -= found.bytes);
        }
        let last = files.len().saturating_sub(1);
        let stats_for = |(at, sealed): (usize, &SealedFile)| {
            let live = live.get(&sealed.file.id);
            // The newest sealed file is kept: it identifies the last commit until the next file
            // does.
            let cleanable = at < last && self.is_cleanable(&sealed.file, inputs);
            let corrects_time = self.visible.times.is_made_by(sealed.file.header.first);
            FileStats { corrects_time, ..file_stats(sealed, live.copied(), cleanable) }
        };
        files.iter().enumerate().map(stats_for).collect()
    }

    /// Whether a file may be cleaned: it has no corruption, and recovery no longer needs its
    /// commits to rebuild the state of producers.
    fn is_cleanable(&self, file: &LogFile, inputs: &CleanerInputs<'_>) -> bool {
        let seen = file.seal().is_some_and(|seal| seal.newest.csn <= inputs.views_csn);
        seen && !self.is_avoided(file)
    }

    /// Whether the cleaner skips a file because it contains corruption, accepted or not. Its
    /// batches are then retained, and are not scanned.
    pub(super) fn is_avoided(&self, file: &LogFile) -> bool {
        self.avoided.contains(&file.id) || self.visible.corruptions.is_in(&file.path)
    }

    /// Returns the data of each partition in the files with these IDs, ordered by partition.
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

/// Computes the statistics of one file. `live` is `None` if no partition has a span in it any more.
fn file_stats(sealed: &SealedFile, live: Option<LiveBytes>, cleanable: bool) -> FileStats {
    let bytes = sealed.file.seal().map_or(0, |seal| seal.end);
    let is_dead = live.is_none();
    let LiveBytes { needed, most } = live.unwrap_or_default();
    let data = sealed.data_bytes.max(most);
    // The file's headers and tables count as dead in the same proportion as its batches.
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

    /// Whether the partition should be scanned. A scan reads all of it, so it waits until half is
    /// new.
    fn is_due(&self) -> bool {
        self.new_bytes > 0 && 2 * self.new_bytes >= self.all_bytes
    }
}
