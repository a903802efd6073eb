//! The operating system calls that differ between Linux and other Unix systems.
//!
//! [`current`] returns the [`Platform`] of this process. Production brokers run on Linux. The
//! portable implementation, the *fallback*, is for local development on macOS, and is also compiled
//! and tested on Linux.
//!
//! Calls that work on both systems need no wrapper here. For example, [`File::sync_data`] is
//! `fdatasync` on Linux and `F_FULLFSYNC` on macOS, which are both durable. The one portable helper
//! is [`AtomicFile`], which the crates of the broker share to replace small files.
#![deny(unsafe_code)]
#![warn(missing_docs)]

mod atomic_file;
mod counters;
#[cfg(target_os = "linux")]
mod linux;
mod memory;
mod portable;
mod resources;

use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

pub use atomic_file::{AtomicFile, TemporaryName};
pub use counters::{CpuTicks, OomKills};
pub use memory::MemoryUse;
pub use resources::ProcessLimits;

use portable::Portable;

#[cfg(target_os = "linux")]
const NATIVE: &dyn Platform = &linux::Linux;
#[cfg(not(target_os = "linux"))]
const NATIVE: &dyn Platform = &Portable;

static USES_FALLBACKS: AtomicBool = AtomicBool::new(false);

/// Returns the platform of this process.
#[must_use]
pub fn current() -> &'static dyn Platform {
    if USES_FALLBACKS.load(Ordering::Relaxed) { &Portable } else { NATIVE }
}

/// Makes this process use the portable fallbacks, even on Linux. Only for tests, which must call it
/// first in `main`. Child processes are not affected.
pub fn use_fallbacks() {
    USES_FALLBACKS.store(true, Ordering::Relaxed);
}

/// Whether a signal with this `si_code` was sent by a process, and not caused by a fault.
/// Async-signal-safe.
#[must_use]
pub const fn is_sent_signal(code: i32) -> bool {
    // Linux numbers these codes downward from 0, and macOS upward from 0x10001.
    !matches!(code, 1..=0x10000)
}

/// The CPU time that the calling thread has used since it started.
#[must_use]
pub fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u32::try_from(time.tv_nsec).unwrap_or(0);
    Duration::new(seconds, nanos)
}

/// The services of an operating system.
pub trait Platform: Sync {
    /// Returns the time since boot, which never decreases. It includes suspended time on Linux and
    /// macOS.
    fn since_boot(&self) -> Duration;

    /// Returns the ID of the current boot, if known. The fallback returns `None`.
    fn boot_id(&self) -> Option<[u8; 16]>;

    /// Returns the memory of the machine or container in bytes, or `u64::MAX` if it is unknown, as
    /// in the fallback.
    fn memory_bytes(&self) -> u64;

    /// Returns the kernel's counts of OOM kills. The fallback has none.
    fn oom_kills(&self) -> OomKills;

    /// Returns the model name of the CPU, if known. The fallback returns `None`.
    fn cpu_model(&self) -> Option<String>;

    /// Returns the time of all CPUs since boot, if known. The fallback returns `None`.
    fn cpu_ticks(&self) -> Option<CpuTicks>;

    /// Returns the type of the file system that holds `path`, such as `ext4`, if known. The fallback
    /// returns `None`.
    fn file_system_type(&self, path: &Path) -> Option<String>;

    /// Allocates the first `end` bytes of a file; `end` must be positive. The file never shrinks, and
    /// new bytes read as zeros. The fallback only sets the size, so a later write may find the disk
    /// full.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`], or any other file system error.
    fn preallocate(&self, file: &File, end: u64) -> io::Result<()>;

    /// Makes writes to a TCP socket wait while this many bytes are not yet sent (`TCP_NOTSENT_LOWAT`).
    /// The fallback does nothing.
    ///
    /// # Errors
    /// If the system rejects the option.
    fn limit_unsent_bytes(&self, socket: BorrowedFd<'_>, bytes: u32) -> io::Result<()>;

    /// Asks that the calling thread, and those that it starts, run as soon as they wake up, even if background threads occupy
    /// all cores. Their share of the CPU stays the same. The fallback does nothing.
    ///
    /// # Errors
    /// If the system denies the change.
    fn prefer_low_latency(&self) -> io::Result<()>;

    /// Lowers the priority of the calling thread, and of no other, by adding `niceness` (0 to 19)
    /// to its own. With a total of 10 or more, it becomes a background thread, to which
    /// [`prefer_low_latency`](Self::prefer_low_latency) no longer applies. The fallback does
    /// nothing.
    ///
    /// # Errors
    /// If the system denies the change.
    fn lower_thread_priority(&self, niceness: i32) -> io::Result<()>;

    /// Irreversibly applies `limits` to the calling process, which must have only one thread, and
    /// disables its core dumps. On Linux, the process is also killed when its parent exits, and is
    /// the first that the kernel kills if memory runs out.
    ///
    /// # Errors
    /// If the system rejects a limit.
    fn limit_this_process(&self, limits: ProcessLimits) -> io::Result<()>;

    /// Raises the soft limit on open files to the hard limit, but at most to 1,048,576 on Linux and
    /// 10,240 in the fallback. A higher soft limit is kept.
    ///
    /// # Errors
    /// If the system rejects the new limit. The message has the old and the new one.
    fn raise_open_file_limit(&self) -> io::Result<()>;

    /// Returns the soft limit on open files, or `u64::MAX` if there is none.
    fn open_file_limit(&self) -> u64 {
        resources::open_file_limit()
    }

    /// Returns a path that executes this program again. On Linux, it does so even if the program's
    /// file has been replaced.
    ///
    /// # Errors
    /// If the fallback cannot locate the program.
    fn executable(&self) -> io::Result<PathBuf>;
}

#[cfg(test)]
mod tests;
