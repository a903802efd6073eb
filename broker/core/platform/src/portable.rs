//! The portable [`Platform`] implementation, for development on macOS. It uses only POSIX calls,
//! and omits what they cannot do.

use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Resource, nice};
use rustix::time::{ClockId, clock_gettime};

use crate::{CpuTicks, OomKills, Platform, ProcessLimits, resources};

/// The highest value to which the limit on open files is raised. This is `OPEN_MAX` of macOS, which
/// may reject a higher soft limit even if the hard limit is unlimited.
const OPEN_FILES_MAX: u64 = 10_240;

pub(crate) struct Portable;

impl Platform for Portable {
    fn since_boot(&self) -> Duration {
        Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
    }

    fn boot_id(&self) -> Option<[u8; 16]> {
        None
    }

    fn memory_bytes(&self) -> u64 {
        u64::MAX
    }

    fn oom_kills(&self) -> OomKills {
        OomKills::default()
    }

    fn cpu_model(&self) -> Option<String> {
        None
    }

    fn cpu_ticks(&self) -> Option<CpuTicks> {
        None
    }

    fn file_system_type(&self, _path: &Path) -> Option<String> {
        None
    }

    fn preallocate(&self, file: &File, end: u64) -> io::Result<()> {
        if file.metadata()?.len() < end { file.set_len(end) } else { Ok(()) }
    }

    fn limit_unsent_bytes(&self, _: BorrowedFd<'_>, _: u32) -> io::Result<()> {
        Ok(())
    }

    fn prefer_low_latency(&self) -> io::Result<()> {
        Ok(())
    }

    fn lower_thread_priority(&self, _niceness: i32) -> io::Result<()> {
        // In POSIX, `nice` applies to the whole process.
        Ok(())
    }

    fn limit_this_process(&self, limits: ProcessLimits) -> io::Result<()> {
        // No memory limit: on macOS, a new process already has many gigabytes of address space.
        resources::lower(Resource::Cpu, limits.cpu_seconds)?;
        resources::lower(Resource::Core, 0)?;
        nice(limits.niceness)?;
        Ok(())
    }

    fn raise_open_file_limit(&self) -> io::Result<()> {
        resources::raise_open_files(OPEN_FILES_MAX)
    }

    fn executable(&self) -> io::Result<PathBuf> {
        std::env::current_exe()
    }
}
