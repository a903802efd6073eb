//! Measures the superseded bytes of compacted partitions per file.
//!
//! It collects the keys of all records, and compares all records against them. Nothing is carried
//! over from earlier scans: a rewrite may have retained a superseded record, and its key may never
//! be written again.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use logmill_model::{Envelope, Offset, PartitionId, RecordBatch, Timestamp};

use super::Throttle;
use super::compact::{Horizon, LatestKeys, collect_keys};
use super::keys::KeyMap;
use super::part::{Part, byte_ranges};
use super::walk::Walk;
use crate::Error;
use crate::files::LogFile;
use crate::read::{Span, VisibleLog};

#[derive(Debug)]
pub(super) struct DirtyScan {
    pub(super) visible: Arc<VisibleLog>,
    /// Sealed, in the order of their entries.
    pub(super) files: Vec<Arc<LogFile>>,
    /// Compacted partitions with all their sealed batches.
    pub(super) parts: Vec<Part>,
    /// Their batches in files that cannot be read.
    pub(super) avoided: Vec<Part>,
    pub(super) horizon: Horizon,
    pub(super) keys_bytes_max: usize,
}

#[derive(Debug)]
pub(super) struct DirtyScanResult {
    /// How far each partition was scanned.
    pub(super) ends: Vec<(PartitionId, Offset)>,
    /// The size of superseded records, by file and partition.
    pub(super) superseded: HashMap<(u64, PartitionId), u64>,
    pub(super) keys: Arc<KeyMap>,
    /// The time of the oldest tombstone that has not expired, in partitions with a maximum lag.
    pub(super) tombstones: HashMap<PartitionId, Timestamp>,
}

impl DirtyScan {
    pub(super) fn run(self, throttle: &Throttle) -> Result<DirtyScanResult, Error> {
        let mut keys = KeyMap::new(self.keys_bytes_max);
        self.avoided.iter().for_each(|part| keys.skip(part.partition, part.spans[0].base));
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

    /// Visits the batches of each partition, file by file.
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
