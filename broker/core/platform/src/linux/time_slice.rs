//! Sets the time slice of a thread, which Linux supports from version 6.12. Earlier versions ignore it.
//!
//! A thread that wakes up preempts one with a longer slice. Otherwise it may wait for the next tick of the scheduler, which is
//! up to 4 ms away, however low the other thread's priority is. The slice does not change a thread's share of the CPU. See
//! `sched_setattr(2)` and <https://docs.kernel.org/scheduler/sched-eevdf.html>.

use std::io;
use std::time::Duration;

use rustix::process::nice;

/// The shortest slice that Linux accepts.
pub(super) const SHORTEST: Duration = Duration::from_micros(100);
/// The value that selects the system's default slice.
pub(super) const DEFAULT: Duration = Duration::ZERO;

/// Sets the slice of the calling thread, and keeps its policy and niceness.
#[expect(unsafe_code, reason = "neither rustix nor nix has sched_setattr")]
pub(super) fn set(slice: Duration) -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: 0,
        sched_flags: libc::SCHED_FLAG_KEEP_POLICY as u64,
        sched_nice: nice(0)?,
        sched_priority: 0,
        sched_runtime: slice.as_nanos() as u64,
        sched_deadline: 0,
        sched_period: 0,
    };
    let this_thread: libc::pid_t = 0;
    let no_flags: libc::c_uint = 0;
    // SAFETY: The kernel reads only the `size` bytes of `attributes`, which are initialized and outlive the call. It would write
    // to them only if it did not support that size, which is the first version of the structure.
    let result = unsafe {
        libc::syscall(libc::SYS_sched_setattr, this_thread, &raw const attributes, no_flags)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Platform as _;
    use crate::linux::Linux;

    /// The slice of the calling thread in nanoseconds, if the kernel reports it.
    fn slice_ns() -> Option<u128> {
        let text = std::fs::read_to_string("/proc/thread-self/sched").ok()?;
        let line = text.lines().find(|line| line.starts_with("se.slice"))?;
        line.split_whitespace().last()?.parse().ok()
    }

    #[test]
    fn only_a_background_thread_loses_the_short_slice() {
        let thread = std::thread::spawn(|| {
            let (default, niceness) = (slice_ns(), nice(0).unwrap());
            Linux.prefer_low_latency().unwrap();
            assert_eq!(nice(0).unwrap(), niceness);
            // An older kernel has ignored the request.
            if slice_ns() != default {
                let inherited = std::thread::spawn(slice_ns).join().unwrap();
                assert_eq!(inherited, Some(SHORTEST.as_nanos()));
            }
            Linux.lower_thread_priority(10).unwrap();
            assert_eq!(slice_ns(), default);
        });
        thread.join().unwrap();
    }
}
