//! Decides which files the cleaner drops or rewrites, based on their statistics.
//!
//! *Dead* bytes are no longer needed, and the others are *live*. A file without live data is
//! dropped. A *run* of adjacent files that are more than half dead is rewritten into one *segment*.
//! Small segments are merged where that is cheap: a neighbor no larger than the rest at most
//! doubles the bytes written, so write amplification is logarithmic in the segment's size.

use std::ops::Range;

/// The statistics of a sealed file. Lists of them are in the order of the files' entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileStats {
    pub(crate) bytes: u64,
    /// The estimated bytes that are no longer needed.
    pub(crate) dead_bytes: u64,
    /// An upper bound for the bytes that a rewrite keeps.
    pub(crate) live_bytes_max: u64,
    /// Whether the file certainly has no live data.
    pub(crate) is_dead: bool,
    pub(crate) is_segment: bool,
    /// Whether the file may be cleaned now.
    pub(crate) cleanable: bool,
    /// Whether the file's first entry sets the log's time back, so that it cannot share a segment
    /// with earlier entries.
    pub(crate) corrects_time: bool,
}

/// The limits on one cleaner job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    /// The largest estimated size of a new segment, in bytes.
    pub(crate) segment_bytes: u64,
    /// The fewest bytes that a rewrite must reclaim. A segment with no more live bytes than this
    /// counts as small.
    pub(crate) gain_bytes_min: u64,
    /// Maximum files per job.
    pub(crate) files_max: usize,
}

/// The limit on a segment's size in the worst case, if the estimates are wrong. File positions have
/// 32 bits.
const SEGMENT_BYTES_HARD_MAX: u64 = 3 << 30;

/// The cleaner's next job, with its files as indexes into the list of [`FileStats`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Planned {
    Drop(Vec<usize>),
    Rewrite(Range<usize>),
}

impl Bounds {
    /// Whether one segment can hold these files.
    fn hold(&self, files: &[FileStats]) -> bool {
        let worst_case_bytes: u64 = files.iter().map(|file| file.live_bytes_max).sum();
        !files.iter().skip(1).any(|file| file.corrects_time)
            && live_bytes(files) <= self.segment_bytes
            && worst_case_bytes <= SEGMENT_BYTES_HARD_MAX
            && files.len() <= self.files_max
    }
}

impl FileStats {
    fn live_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.dead_bytes)
    }

    /// Whether the file may be cleaned now, and more than half of it is dead.
    pub(super) fn is_half_dead(&self) -> bool {
        self.cleanable && self.dead_bytes > self.live_bytes()
    }
}

/// Chooses the next job for these files, if one is worthwhile: dropping dead files, or else
/// rewriting the run with the best gain, or else merging small segments.
pub(crate) fn plan(files: &[FileStats], bounds: Bounds) -> Option<Planned> {
    let is_droppable = |at: &usize| files[*at].is_dead && files[*at].cleanable;
    let dead: Vec<usize> = (0..files.len()).filter(is_droppable).take(bounds.files_max).collect();
    if !dead.is_empty() {
        return Some(Planned::Drop(dead));
    }

    let best_run = half_dead_runs(files, bounds).max_by_key(|run| gain(&files[run.clone()]));
    best_run.or_else(|| mergeable(files, bounds)).map(Planned::Rewrite)
}

/// The bytes that cleaning these files would reclaim.
pub(crate) fn backlog_bytes(files: &[FileStats]) -> u64 {
    let is_reclaimable =
        |file: &&FileStats| file.is_half_dead() || (file.is_dead && file.cleanable);
    files.iter().filter(is_reclaimable).map(|file| file.dead_bytes).sum()
}

fn dead_bytes(files: &[FileStats]) -> u64 {
    files.iter().map(|file| file.dead_bytes).sum()
}

fn live_bytes(files: &[FileStats]) -> u64 {
    files.iter().map(FileStats::live_bytes).sum()
}

/// The dead bytes that rewriting these files reclaims for each KiB that it writes.
fn gain(files: &[FileStats]) -> u64 {
    dead_bytes(files) / (live_bytes(files) / 1024 + 1)
}

/// Lists the runs of half-dead files that fit in one segment and reclaim enough, each extended by
/// small neighboring segments.
fn half_dead_runs(files: &[FileStats], bounds: Bounds) -> impl Iterator<Item = Range<usize>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        while at < files.len() {
            let begin = at;
            while at < files.len()
                && files[at].is_half_dead()
                && (at == begin || bounds.hold(&files[begin..=at]))
            {
                at += 1;
            }
            if at == begin {
                at += 1;
            } else if dead_bytes(&files[begin..at]) >= bounds.gain_bytes_min {
                let run = joined(files, begin..at, bounds);
                at = at.max(run.end);
                return Some(run);
            }
        }
        None
    })
}

/// Extends a `run` of files by the neighboring segments that are no larger than the run so far, as
/// long as all fit in one segment.
pub(crate) fn joined(files: &[FileStats], mut run: Range<usize>, bounds: Bounds) -> Range<usize> {
    let joins = |at: usize, run: &Range<usize>| {
        let file = &files[at];
        let live = live_bytes(&files[run.clone()]);
        file.cleanable
            && file.is_segment
            && file.live_bytes() <= live.max(bounds.gain_bytes_min)
            && bounds.hold(&files[run.start.min(at)..run.end.max(at + 1)])
    };
    loop {
        if run.start > 0 && joins(run.start - 1, &run) {
            run.start -= 1;
        } else if run.end < files.len() && joins(run.end, &run) {
            run.end += 1;
        } else {
            return run;
        }
    }
}

/// Finds two small adjacent segments to merge, as are left behind when the files between them are
/// dropped. Returns them together with any small neighbors.
fn mergeable(files: &[FileStats], bounds: Bounds) -> Option<Range<usize>> {
    let is_small = |file: &FileStats| {
        file.cleanable && file.is_segment && file.live_bytes() <= bounds.gain_bytes_min
    };
    let merges = |pair: &[FileStats; 2]| pair.iter().all(is_small) && bounds.hold(pair);
    let at = files.array_windows().position(merges)?;
    Some(joined(files, at..at + 2, bounds))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BOUNDS: Bounds = Bounds { segment_bytes: 1000, gain_bytes_min: 10, files_max: 100 };

    fn journal(bytes: u64, dead_bytes: u64) -> FileStats {
        let live_bytes_max = bytes - dead_bytes;
        FileStats {
            bytes,
            dead_bytes,
            live_bytes_max,
            is_dead: false,
            is_segment: false,
            cleanable: true,
            corrects_time: false,
        }
    }

    fn segment(bytes: u64, dead_bytes: u64) -> FileStats {
        FileStats { is_segment: true, ..journal(bytes, dead_bytes) }
    }

    fn dead() -> FileStats {
        FileStats { is_dead: true, ..journal(100, 100) }
    }

    fn kept(file: FileStats) -> FileStats {
        FileStats { cleanable: false, ..file }
    }

    #[test]
    fn each_case_gets_the_expected_plan() {
        use Planned::{Drop, Rewrite};
        let corrects = |file| FileStats { corrects_time: true, ..file };
        let table: [(&str, Vec<FileStats>, Option<Planned>); 16] = [
            ("nothing", vec![], None),
            ("all live", vec![journal(100, 0), segment(100, 0)], None),
            ("half dead is not enough", vec![journal(100, 50)], None),
            ("more than half dead", vec![journal(100, 51)], Some(Rewrite(0..1))),
            ("too little to reclaim", vec![journal(18, 9), journal(11, 9)], None),
            ("dead files first", vec![journal(100, 90), dead(), dead()], Some(Drop(vec![1, 2]))),
            ("dead, but kept", vec![kept(dead())], None),
            ("neighbors", vec![journal(100, 60), journal(100, 70)], Some(Rewrite(0..2))),
            (
                "the time is corrected between",
                vec![journal(100, 60), corrects(journal(100, 70))],
                Some(Rewrite(1..2)),
            ),
            (
                "the time is corrected before",
                vec![corrects(journal(100, 60)), journal(100, 70)],
                Some(Rewrite(0..2)),
            ),
            (
                "a live one between",
                vec![journal(100, 60), journal(100, 0), journal(100, 70)],
                Some(Rewrite(2..3)),
            ),
            (
                "one kept between",
                vec![journal(100, 60), kept(journal(100, 99)), journal(100, 70)],
                Some(Rewrite(2..3)),
            ),
            (
                "as much as a segment holds",
                vec![journal(1500, 800), journal(1500, 900)],
                Some(Rewrite(1..2)),
            ),
            ("a small segment joins", vec![segment(40, 0), journal(100, 60)], Some(Rewrite(0..2))),
            ("a large one does not", vec![segment(41, 0), journal(100, 60)], Some(Rewrite(1..2))),
            (
                "small ones merge",
                vec![segment(900, 0), segment(9, 0), segment(10, 0)],
                Some(Rewrite(1..3)),
            ),
        ];
        for (case, files, expected) in table {
            assert_eq!(plan(&files, BOUNDS), expected, "{case}");
        }
    }

    #[test]
    fn the_backlog_is_what_a_rewrite_reclaims() {
        let files = [journal(100, 60), journal(100, 40), dead(), kept(journal(100, 90))];
        assert_eq!(backlog_bytes(&files), 160);
    }

    fn any_file() -> impl Strategy<Value = FileStats> {
        (1..400_u64, 0..=100_u64, any::<bool>(), 0..5_u8, 0..8_u8).prop_map(
            |(bytes, percent, is_segment, dead, kept)| FileStats {
                bytes,
                dead_bytes: if dead == 0 { bytes } else { bytes * percent / 100 },
                live_bytes_max: bytes,
                is_dead: dead == 0,
                is_segment,
                cleanable: kept != 0,
                corrects_time: false,
            },
        )
    }

    proptest! {
        /// Repeatedly applying the plan terminates, touches only cleanable files, and leaves little
        /// to reclaim.
        #[test]
        fn planning_terminates(mut files in prop::collection::vec(any_file(), 0..40)) {
            let kept: Vec<FileStats> = files.iter().copied().filter(|file| !file.cleanable).collect();
            let mut steps = 2 * files.len() + 2;
            while let Some(planned) = plan(&files, BOUNDS) {
                prop_assert!(steps > 0, "planning does not terminate");
                steps -= 1;
                match planned {
                    Planned::Drop(at) => {
                        prop_assert!(at.iter().all(|at| files[*at].is_dead && files[*at].cleanable));
                        at.into_iter().rev().for_each(|at| _ = files.remove(at));
                    }
                    Planned::Rewrite(run) => {
                        let old = &files[run.clone()];
                        prop_assert!(old.iter().all(|file| file.cleanable));
                        let live = live_bytes(old);
                        prop_assert!(live <= BOUNDS.segment_bytes);
                        files.splice(run, [segment(live.max(1), 0)]);
                    }
                }
            }
            let still: Vec<FileStats> = files.iter().copied().filter(|file| !file.cleanable).collect();
            prop_assert_eq!(still, kept);
            for file in files.iter().filter(|file| file.cleanable) {
                prop_assert!(!file.is_half_dead() || file.dead_bytes < BOUNDS.gain_bytes_min);
            }
        }
    }
}
