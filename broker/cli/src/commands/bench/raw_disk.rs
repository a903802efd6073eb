//! Measures the disk without a broker, as a baseline. It writes chunks of a given size, such as
//! that of a batch, to a file that is preallocated like the broker's log, with an `fdatasync` after
//! each.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use super::latency::Latencies;

/// Approximate duration of a measurement.
const TIME: Duration = Duration::from_millis(700);
/// The number of bytes after which a measurement ends early.
const BYTES_MAX: u64 = 1 << 30;
/// The number of chunks that a measurement writes at least, however long that takes.
const CHUNKS_MIN: u64 = 8;
/// The number of bytes by which the measured file is preallocated at a time.
const STEP_BYTES: u64 = 16 << 20;

/// The throughput and sync latency of the disk without a broker.
#[derive(Debug, Clone)]
pub(super) struct RawDisk {
    bytes: u64,
    elapsed: Duration,
    /// Latencies of `fdatasync`.
    pub(super) syncs: Latencies,
}

impl RawDisk {
    /// Measures the file system of `dir` by writing `chunk` repeatedly, and leaves no file there.
    /// Blocks the thread.
    pub(super) fn measure(dir: &Path, chunk: &[u8]) -> io::Result<Self> {
        let file = tempfile::tempfile_in(dir)?;
        let mut measured = Self { bytes: 0, elapsed: Duration::ZERO, syncs: Latencies::new() };
        let mut allocated = 0;
        let started = Instant::now();
        let mut chunks = 0;
        while chunks < CHUNKS_MIN || (started.elapsed() < TIME && measured.bytes < BYTES_MAX) {
            let end = measured.bytes + chunk.len() as u64;
            if end > allocated {
                allocated = end.max(allocated + STEP_BYTES);
                logmill_platform::current().preallocate(&file, allocated)?;
            }
            file.write_all_at(chunk, measured.bytes)?;
            let written = Instant::now();
            file.sync_data()?;
            measured.syncs.record(written.elapsed(), 1);
            measured.bytes = end;
            chunks += 1;
        }
        measured.elapsed = started.elapsed();
        Ok(measured)
    }

    /// Combines another measurement with this one, as if they had been one run.
    pub(super) fn add(&mut self, other: &Self) {
        self.bytes += other.bytes;
        self.elapsed += other.elapsed;
        self.syncs.add(&other.syncs);
    }

    /// Throughput in MB/s.
    pub(super) fn mb_per_s(&self) -> f64 {
        self.bytes as f64 / 1e6 / self.elapsed.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_no_files_and_measurements_add_up() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = RawDisk::measure(dir.path(), &[7; 4096]).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(disk.bytes >= 4096 * CHUNKS_MIN && disk.mb_per_s() > 0.0);
        assert!(disk.syncs.p50_and_p99().is_some());
        let bytes = disk.bytes;
        let elapsed = disk.elapsed;
        disk.add(&disk.clone());
        assert_eq!((disk.bytes, disk.elapsed), (2 * bytes, 2 * elapsed));
    }
}
