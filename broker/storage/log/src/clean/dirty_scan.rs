//! The cleaner's *scan*, which measures how many bytes of compacted partitions are *superseded* by
//! newer records with the same key, in each file.
//!
//! A first pass collects the keys of all records, and a second compares all records against them.
//! Nothing is carried over from earlier scans: a rewrite may have retained a superseded record, and
//! its key may never be written again.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use logmill_model::{Envelope, Offset, PartitionId, RecordBatch, Timestamp};

use super::Throttle;
use super::compact::{Horizon, LatestKeys, collect_keys};
use super::keys::{KeyMap, KeyRange};
use super::part::{Part, byte_ranges};
use super::walk::Walk;
use crate::Error;
use crate::files::LogFile;
use crate::read::{Span, VisibleLog};

/// A scan that is ready to run.
#[derive(Debug)]
pub(super) struct DirtyScan {
    pub(super) visible: Arc<VisibleLog>,
    /// The sealed files to read, in the order of their entries.
    pub(super) files: Vec<Arc<LogFile>>,
    /// The compacted partitions to scan, with their batches in those files.
    pub(super) parts: Vec<Part>,
    /// The batches of those partitions in files that are skipped because of corruption.
    pub(super) avoided: Vec<Part>,
    pub(super) horizon: Horizon,
    /// The keys to collect, as far as they fit in `keys_bytes_max`.
    pub(super) range: KeyRange,
    pub(super) keys_bytes_max: usize,
}

#[derive(Debug)]
pub(super) struct DirtyScanResult {
    /// The offset up to which each partition was scanned completely.
    pub(super) ends: Vec<(PartitionId, Offset)>,
    /// The size in bytes of the superseded records, by file ID and partition.
    pub(super) superseded: HashMap<(u64, PartitionId), u64>,
    pub(super) keys: Arc<KeyMap>,
    /// For each partition with a maximum compaction lag, the time of its oldest tombstone that has
    /// not expired.
    pub(super) tombstones: HashMap<PartitionId, Timestamp>,
}

impl DirtyScan {
    pub(super) fn run(self, throttle: &Throttle) -> Result<DirtyScanResult, Error> {
        let mut keys = KeyMap::in_range(self.range.clone(), self.keys_bytes_max);
        for part in &self.avoided {
            keys.skip(part.partition, part.spans[0].base);
        }
        let mut tombstones: HashMap<PartitionId, Timestamp> = HashMap::new();
        self.visit(throttle, &mut |part, _, envelope, batch| {
            let partition = part.partition;
            collect_keys(&mut keys, &self.horizon, partition, envelope, batch);
            if let Entry::Vacant(oldest) = tombstones.entry(partition)
                && self.horizon.awaits_expiry(partition, envelope, batch)
            {
                oldest.insert(self.visible.times.time_of(envelope.csn, envelope.append_ts));
            }
        })?;

        let mut superseded: HashMap<(u64, PartitionId), u64> = HashMap::new();
        self.visit(throttle, &mut |part, span, envelope, batch| {
            let known = LatestKeys {
                partition: part.partition,
                scanned: Some(&keys),
                here: None,
                cleaned_from: part.cleaned_from(span),
                horizon: &self.horizon,
            };
            // If only a sample of the keys is known, extrapolate from it.
            let bytes =
                known.superseded_bytes(envelope, batch).saturating_mul(keys.sample_interval());
            *superseded.entry((span.file.id, part.partition)).or_default() += bytes;
        })?;

        let is_scanned = |part: &Part, span: &Span| !self.horizon.defers_span(part.partition, span);
        let end = |part: &Part| {
            let last = part.spans.iter().rfind(|span| is_scanned(part, span));
            last.map_or(Offset::ZERO, |span| span.end)
        };
        let ends = self.parts.iter().map(|part| (part.partition, end(part))).collect();
        Ok(DirtyScanResult { ends, superseded, keys: Arc::new(keys), tombstones })
    }

    /// Calls `visit` with each untrimmed batch of the partitions, file by file.
    fn visit(
        &self,
        throttle: &Throttle,
        visit: &mut dyn FnMut(&Part, &Span, &Envelope, &RecordBatch),
    ) -> Result<(), Error> {
        let files = &self.visible.files;
        for file in &self.files {
            let spans: HashMap<PartitionId, (&Part, &Span)> = (self.parts.iter())
                .filter_map(|part| Some((part.partition, (part, part.span_in(file)?))))
                .collect();
            let ranges = byte_ranges(files, file, self.parts.iter())?;
            let walk = Walk { files, file, throttle };
            walk.visit(&ranges, &|partition| spans.contains_key(&partition), &mut |row, batch| {
                let (part, span) = spans[&row.partition];
                if row.envelope.end_offset() > part.start {
                    visit(part, span, &row.envelope, &batch);
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}
