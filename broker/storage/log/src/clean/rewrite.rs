//! Rewrites adjacent log files into one *segment*, which holds the live batches of each partition,
//! in order, with their envelopes.
//!
//! Partitions are copied in *groups* that fit a buffer: one pass over the files gathers their
//! batches, which are then written partition by partition. A partition that exceeds the buffer is
//! copied alone and unbuffered, since its batches come in order. So memory is bounded. A group with
//! compacted partitions reads the files once more beforehand, to collect their keys.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_model::{Envelope, PartitionId, RecordBatch};
use logmill_task::OnPanic;

use super::Throttle;
use super::compact::{Horizon, LatestKeys, collect_keys};
use super::keys::KeyMap;
use super::part::{ContinuityCheck, Part, byte_ranges};
use super::search::without_erased;
use super::segment::{Origin, SegmentWriter, Written};
use super::walk::Walk;
use crate::files::{LogFile, Summary, index_file};
use crate::read::VisibleLog;
use crate::{ErasedRecords, Error, StoredBatch};

/// The largest total size of the batches in a group of several partitions, in bytes.
const GROUP_BYTES: u64 = 16 * 1024 * 1024;

/// A rewrite that is ready to run.
#[derive(Debug)]
pub(super) struct Rewrite {
    pub(super) visible: Arc<VisibleLog>,
    pub(super) origin: Origin,
    /// The sealed files to rewrite, in the order of their entries. There is at least one.
    pub(super) files: Vec<Arc<LogFile>>,
    /// The data of each partition in those files, ordered by partition.
    pub(super) parts: Vec<Part>,
    pub(super) horizon: Horizon,
    pub(super) keys_bytes_max: usize,
    /// The keys of whole compacted partitions, as the cleaner's last scan has collected them;
    /// `None` if it has none. They reveal the records that a later file supersedes.
    pub(super) scanned: Option<Arc<KeyMap>>,
    /// The erased records to remove; `None` outside a full pass.
    pub(super) erased: Option<Arc<dyn ErasedRecords>>,
}

/// The result of a rewrite: a durable segment that is not yet part of the log, and the files that
/// it will replace.
#[derive(Debug)]
pub(super) struct Rewritten {
    pub(super) old: Vec<Arc<LogFile>>,
    pub(super) new: Arc<LogFile>,
    pub(super) summary: Summary,
    /// The partitions that had live data in the old files.
    pub(super) partitions: Vec<PartitionId>,
}

impl Rewrite {
    /// Writes the segment and its index. If that fails, the partial file is removed.
    pub(super) fn run(self, throttle: &Throttle) -> Result<Rewritten, Error> {
        let visible = Arc::clone(&self.visible);
        let storage = visible.files.storage();
        let path = self.origin.name.path();
        // Best effort: startup removes leftovers.
        let remove = || drop(storage.remove(&path));
        let _guard = OnPanic(&remove);
        let bytes = self.parts.iter().map(Part::bytes).sum();
        let writer = SegmentWriter::create(storage, self.origin, bytes, throttle);
        let written = writer.and_then(|mut writer| {
            self.copy(&mut writer, throttle)?;
            let coverage: Vec<_> = self.parts.iter().filter_map(Part::coverage).collect();
            writer.finish(&coverage)
        });
        match written {
            Ok(written) => Ok(self.rewritten(written)),
            Err(error) => {
                remove();
                Err(error)
            }
        }
    }

    /// Writes the index of the finished segment, and registers the segment as pending, so that a
    /// backup includes it.
    fn rewritten(self, written: Written) -> Rewritten {
        let Written { path, header, seal, index } = written;
        let files = &self.visible.files;
        let (summary, bytes) = index.finish(header.salt, header.first, seal);
        index_file::write(files.storage(), &path, &bytes);
        let new = files.add(&path, header);
        new.set_seal(seal);
        self.visible.sealed.add_pending(&new);
        let partitions = self.parts.iter().map(|part| part.partition).collect();
        Rewritten { old: self.files, new, summary, partitions }
    }

    /// Copies all partitions to `writer`, group by group.
    fn copy(&self, writer: &mut SegmentWriter<'_>, throttle: &Throttle) -> Result<(), Error> {
        let mut rest = &self.parts[..];
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |part: &&Part| {
                bytes += part.bytes();
                bytes <= GROUP_BYTES
            };
            let count = rest.iter().take_while(fits).count().max(1);
            let (parts, others) = rest.split_at(count);
            Group { rewrite: self, parts, throttle }.copy(writer)?;
            rest = others;
        }
        Ok(())
    }
}

/// Partitions that are copied in one pass over the files.
struct Group<'a> {
    rewrite: &'a Rewrite,
    /// The group's partitions, in order.
    parts: &'a [Part],
    throttle: &'a Throttle,
}

impl Group<'_> {
    /// Writes the retained batches of the group's partitions to the segment.
    fn copy(&self, writer: &mut SegmentWriter<'_>) -> Result<(), Error> {
        let here = self.keys()?;
        let mut gathered: Vec<Vec<StoredBatch>> = vec![Vec::new(); self.parts.len()];
        self.visit(&|_| true, &mut |at, envelope, batch| {
            let Some(kept) = self.kept(&here, at, envelope, batch)? else { return Ok(()) };
            if self.parts.len() == 1 {
                return writer.push(&kept);
            }
            gathered[at].push(StoredBatch { batch: kept.batch.unshared(), ..kept });
            Ok(())
        })?;
        gathered.iter().flatten().try_for_each(|batch| writer.push(batch))
    }

    /// Returns the retained part of a batch of the partition `self.parts[at]`, or `None` if
    /// compaction removes all of it. `here` has the keys in the files that are being rewritten.
    fn kept(
        &self,
        here: &KeyMap,
        at: usize,
        envelope: &Envelope,
        batch: RecordBatch,
    ) -> Result<Option<StoredBatch>, Error> {
        let part = &self.parts[at];
        let partition = part.partition;
        let mut stored = StoredBatch { partition, envelope: *envelope, batch };
        // A batch that cannot be decompressed stays whole, as it does in compaction.
        if let Ok(Some(cut)) = stored.cut_before(part.start) {
            stored = cut;
        }
        if let Some(erased) = &self.rewrite.erased
            && let Some(rest) = without_erased(&**erased, &stored)?
        {
            stored = rest;
        }
        if !part.compacted {
            return Ok(Some(stored));
        }

        let known = LatestKeys {
            partition,
            scanned: self.rewrite.scanned.as_deref(),
            here: Some(here),
            cleaned_from: part.cleaned_from(&part.spans[0]),
            horizon: &self.rewrite.horizon,
        };
        Ok(known.compact(stored.envelope, stored.batch, part.end))
    }

    /// Collects the keys of the group's compacted partitions from the files that are being
    /// rewritten.
    fn keys(&self) -> Result<KeyMap, Error> {
        let mut keys = KeyMap::new(self.rewrite.keys_bytes_max);
        self.visit(&|part| part.compacted, &mut |at, envelope, batch| {
            let horizon = &self.rewrite.horizon;
            collect_keys(&mut keys, horizon, self.parts[at].partition, envelope, &batch);
            Ok(())
        })?;
        Ok(keys)
    }

    /// Calls `visit` with each untrimmed batch of the `wanted` partitions, in the order of the
    /// files, and with its partition's index in the group. Fails if a batch is missing or out of
    /// order.
    fn visit(
        &self,
        wanted: &dyn Fn(&Part) -> bool,
        visit: &mut dyn FnMut(usize, &Envelope, RecordBatch) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let files = &self.rewrite.visible.files;
        let chosen: HashMap<PartitionId, usize> = (0..self.parts.len())
            .filter(|at| wanted(&self.parts[*at]))
            .map(|at| (self.parts[at].partition, at))
            .collect();
        let mut checks: Vec<ContinuityCheck<'_>> =
            self.parts.iter().map(ContinuityCheck::new).collect();
        for file in &self.rewrite.files {
            let parts = self.parts.iter().filter(|part| wanted(part));
            let ranges = byte_ranges(files, file, parts)?;
            let walk = Walk { files, file, throttle: self.throttle };
            walk.visit(
                &ranges,
                &|partition| chosen.contains_key(&partition),
                &mut |row, batch| {
                    let at = chosen[&row.partition];
                    // A trimmed batch can lie between needed batches of other partitions.
                    if row.envelope.end_offset() <= self.parts[at].start {
                        return Ok(());
                    }
                    checks[at].next(file, &row.envelope)?;
                    visit(at, &row.envelope, batch)
                },
            )?;
            chosen.values().try_for_each(|at| checks[*at].end(file))?;
        }
        Ok(())
    }
}
