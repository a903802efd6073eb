//! The [`Platform`] implementation for Linux, based on its own system calls, `/proc` and cgroups.

mod time_slice;

use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::process::{Resource, Signal, nice, set_parent_process_death_signal};
use rustix::time::{ClockId, clock_gettime};

use crate::portable::Portable;
use crate::{CpuTicks, OomKills, Platform, ProcessLimits, resources};

/// The highest value to which the limit on open files is raised, which is the kernel's default for
/// `fs.nr_open`.
const OPEN_FILES_MAX: u64 = 1 << 20;
/// The niceness from which a thread counts as a background thread. Such a thread returns to the
/// default time slice, from the short one that lets it run as soon as it wakes up.
const BACKGROUND_NICENESS: i32 = 10;

pub(crate) struct Linux;

impl Platform for Linux {
    fn since_boot(&self) -> Duration {
        Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
    }

    fn boot_id(&self) -> Option<[u8; 16]> {
        let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        u128::from_str_radix(&text.trim().replace('-', ""), 16).ok().map(u128::to_le_bytes)
    }

    fn memory_bytes(&self) -> u64 {
        let machine = fs::read_to_string("/proc/meminfo").ok().and_then(|text| total_memory(&text));
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let limit = memory_limit(&groups, |file| fs::read_to_string(file).ok());
        machine.unwrap_or(u64::MAX).min(limit.unwrap_or(u64::MAX))
    }

    fn oom_kills(&self) -> OomKills {
        OomKills { machine: read_oom_kills(Path::new("/proc/vmstat")), cgroup: cgroup_oom_kills() }
    }

    fn cpu_model(&self) -> Option<String> {
        cpu_model(&fs::read_to_string("/proc/cpuinfo").ok()?)
    }

    fn cpu_ticks(&self) -> Option<CpuTicks> {
        cpu_ticks(&fs::read_to_string("/proc/stat").ok()?)
    }

    fn file_system_type(&self, path: &Path) -> Option<String> {
        let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
        mount_type(&mounts, &path.canonicalize().ok()?)
    }

    fn preallocate(&self, file: &File, end: u64) -> io::Result<()> {
        match fallocate(file, FallocateFlags::empty(), 0, end) {
            // A file system without `fallocate` still sets the size.
            Err(Errno::OPNOTSUPP) => Portable.preallocate(file, end),
            other => Ok(other?),
        }
    }

    fn limit_unsent_bytes(&self, socket: BorrowedFd<'_>, bytes: u32) -> io::Result<()> {
        socket2::SockRef::from(&socket).set_tcp_notsent_lowat(bytes)
    }

    fn prefer_low_latency(&self) -> io::Result<()> {
        time_slice::set(time_slice::SHORTEST)
    }

    fn lower_thread_priority(&self, niceness: i32) -> io::Result<()> {
        // On Linux, each thread has its own niceness.
        if nice(niceness)? >= BACKGROUND_NICENESS {
            // If the system denies this, it has also denied a shorter slice.
            let _ = time_slice::set(time_slice::DEFAULT);
        }
        Ok(())
    }

    fn limit_this_process(&self, limits: ProcessLimits) -> io::Result<()> {
        resources::lower(Resource::As, limits.memory_bytes)?;
        Portable.limit_this_process(limits)?;
        // Gives up the short slice that it has inherited, if its niceness makes it a background process.
        self.lower_thread_priority(0)?;
        set_parent_process_death_signal(Some(Signal::KILL))?;
        fs::write("/proc/self/oom_score_adj", "1000")
    }

    fn raise_open_file_limit(&self) -> io::Result<()> {
        resources::raise_open_files(OPEN_FILES_MAX)
    }

    fn executable(&self) -> io::Result<PathBuf> {
        Ok(PathBuf::from("/proc/self/exe"))
    }
}

/// Returns the machine's memory in bytes, from a line such as `MemTotal: 24689308 kB` in the text
/// of `/proc/meminfo`.
fn total_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

/// Returns the lowest memory limit in bytes of this process's cgroups and their ancestors, or
/// `None` if there is none. `groups` is the text of `/proc/self/cgroup`, and `read` reads a file.
fn memory_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    // For cgroups v2 and v1: the text before the group's path, the root, and the limit's file.
    let versions = [
        ("0::/", "/sys/fs/cgroup", "memory.max"),
        (":memory:/", "/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
    ];

    let mut limits = Vec::new();
    for (prefix, root, file) in versions {
        let (_, group) =
            groups.lines().find_map(|line| line.split_once(prefix)).unwrap_or_default();
        for ancestor in Path::new(group).ancestors() {
            if let Some(text) = read(&Path::new(root).join(ancestor).join(file))
                && let Ok(limit) = text.trim().parse::<u64>()
            {
                limits.push(limit);
            }
        }
    }
    limits.into_iter().min()
}

/// Returns the ID of this process's cgroup, which is the inode of its directory, and the number of
/// OOM kills in it.
fn cgroup_oom_kills() -> Option<(u64, u64)> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let dir = Path::new("/sys/fs/cgroup").join(group);
    Some((dir.metadata().ok()?.ino(), read_oom_kills(&dir.join("memory.events"))?))
}

/// Reads the `oom_kill` counter from a kernel file such as `/proc/vmstat`.
fn read_oom_kills(file: &Path) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix("oom_kill "))?.trim().parse().ok()
}

/// Parses the CPU times from the first line of `/proc/stat`. Its fields are `cpu`, user, nice,
/// system, idle, iowait, and other busy time.
fn cpu_ticks(stat: &str) -> Option<CpuTicks> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    // Guest time (after the eighth field) is already included in user time.
    let ticks: Vec<u64> =
        line.split_whitespace().take(8).map(|field| field.parse().ok()).collect::<Option<_>>()?;
    let idle = ticks.get(3)? + ticks.get(4)?;
    let all = ticks.iter().sum::<u64>();
    Some(CpuTicks { busy: all - idle, all })
}

fn cpu_model(cpuinfo: &str) -> Option<String> {
    let line = cpuinfo.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

/// Returns the file system type of the mount containing `path`. The fields of a `mountinfo` line
/// are ID, parent, device, root, mount point, options, optional fields, `-`, type and source.
fn mount_type(mounts: &str, path: &Path) -> Option<String> {
    let mount = |line: &str| {
        let (before, after) = line.split_once(" - ")?;
        let point = unescaped(before.split(' ').nth(4)?);
        let kind = after.split(' ').next()?.to_owned();
        path.starts_with(&point).then_some((point.len(), kind))
    };
    // The longest mount point contains the path. Of several mounts on it, the last hides the
    // others.
    mounts.lines().filter_map(mount).max_by_key(|(length, _)| *length).map(|(_, kind)| kind)
}

/// Decodes the octal escapes of a mount point.
fn unescaped(text: &str) -> String {
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    escapes.iter().fold(text.to_owned(), |text, (escape, plain)| text.replace(escape, plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_and_latest_mount_determines_file_system() {
        let mounts = "22 1 8:1 / / rw - ext4 /dev/vda rw\n\
            30 22 0:5 / /tmp rw shared:1 - tmpfs tmpfs rw\n\
            31 22 8:2 / /data\\040disk rw - ext4 /dev/vdb rw\n\
            32 31 8:3 / /data\\040disk rw master:1 shared:2 - xfs /dev/vdc rw\n";
        for (path, kind) in [
            ("/srv/x", "ext4"),
            ("/tmp/x", "tmpfs"),
            ("/tmpx", "ext4"),
            ("/data disk/broker", "xfs"),
        ] {
            assert_eq!(mount_type(mounts, Path::new(path)).as_deref(), Some(kind), "{path}");
        }
        assert_eq!(mount_type("nonsense", Path::new("/")), None);
    }

    #[test]
    fn idle_and_iowait_are_not_busy() {
        let at = |text| cpu_ticks(text).unwrap();
        let before = at("cpu  10 0 10 100 0 0 0 0 5 0\ncpu0 1 1 1 1");
        let after = at("cpu  40 10 20 150 20 0 0 0 35 0");
        assert_eq!(before, CpuTicks { busy: 20, all: 120 });
        assert_eq!(after.busy_since(before), Some(50.0 / 120.0));
        assert_eq!(before.busy_since(before), None);
        assert_eq!(cpu_ticks("intr 5"), None);
    }

    #[test]
    fn parses_cpu_model() {
        let text = "processor\t: 0\nmodel name\t: A CPU @ 2 GHz\nflags\t: x\n";
        assert_eq!(cpu_model(text).as_deref(), Some("A CPU @ 2 GHz"));
        assert_eq!(cpu_model("processor: 0"), None);
    }

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_applies() {
        let read = |file: &Path| {
            Some(
                match file.to_str()?.strip_prefix("/sys/fs/cgroup/")? {
                    "a/b/memory.max" => "max\n",
                    "a/memory.max" => "5\n",
                    "memory.max" => "7\n",
                    "memory/c/memory.limit_in_bytes" => "3\n",
                    _ => return None,
                }
                .to_owned(),
            )
        };
        for (groups, limit) in [("0::/a/b", 5), ("0::/", 7), ("", 7), ("4:memory:/c\n0::/", 3)] {
            assert_eq!(memory_limit(groups, read), Some(limit), "{groups}");
        }
    }

    #[test]
    fn the_total_memory_is_found() {
        let text = "MemTotal:       24689308 kB\nMemFree:        100 kB\n";
        assert_eq!(total_memory(text), Some(24_689_308 << 10));
        assert_eq!(total_memory("MemFree: 1 kB"), None);
    }
}
