//! The resource limits of this process.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limits of a child process that works on untrusted input.
#[derive(Debug, Clone, Copy)]
pub struct ProcessLimits {
    /// The maximum address space, in bytes. Only Linux enforces it.
    pub memory_bytes: u64,
    /// Maximum CPU time over all cores, in seconds.
    pub cpu_seconds: u64,
    /// The amount by which the niceness of the process is raised, from 0 to 19.
    pub niceness: i32,
}

/// Sets the soft and the hard limit of a `resource` to `max`, or to the current hard limit if that
/// is lower.
pub(crate) fn lower(resource: Resource, max: u64) -> io::Result<()> {
    let max = getrlimit(resource).maximum.map_or(max, |hard| hard.min(max));
    Ok(setrlimit(resource, Rlimit { current: Some(max), maximum: Some(max) })?)
}

/// Raises the soft limit on open files to `max`, or to the hard limit if that is lower. Never
/// lowers it.
pub(crate) fn raise_open_files(max: u64) -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    let new = limit.maximum.map_or(max, |hard| hard.min(max));
    let Some(old) = limit.current.filter(|old| *old < new) else { return Ok(()) };
    setrlimit(Resource::Nofile, Rlimit { current: Some(new), ..limit }).map_err(|error| {
        let message = format!("cannot raise the open-file limit from {old} to {new}: {error}");
        io::Error::new(error.kind(), message)
    })
}

/// The soft limit on open files, or `u64::MAX` if there is none.
pub(crate) fn open_file_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
