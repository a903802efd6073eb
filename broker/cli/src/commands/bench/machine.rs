//! Describes the benchmark machine: its CPU and file system.

use std::num::NonZero;
use std::path::Path;

use serde::Serialize;

/// The machine that was measured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Machine {
    pub(super) cores: usize,
    pub(super) cpu: Option<String>,
    /// The file system of the broker's data directory, if it is local.
    pub(super) fs: Option<String>,
}

impl Machine {
    /// Describes this machine.
    pub(super) fn here(data: Option<&Path>) -> Self {
        Self {
            cores: std::thread::available_parallelism().map_or(1, NonZero::get),
            cpu: std::fs::read_to_string("/proc/cpuinfo").ok().and_then(|text| cpu_model(&text)),
            fs: data.and_then(file_system_of),
        }
    }
}

/// The type of the file system that holds a directory.
pub(super) fn file_system_of(dir: &Path) -> Option<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    mount_type(&mounts, &dir.canonicalize().ok()?)
}

/// Whether a file system is memory-backed, which makes syncs free.
pub(super) fn is_memory(file_system: &str) -> bool {
    matches!(file_system, "tmpfs" | "ramfs")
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
    // The last mount on a path hides the others.
    mounts.lines().filter_map(mount).max_by_key(|(length, _)| *length).map(|(_, kind)| kind)
}

/// Decodes the octal escapes of a mount point.
fn unescaped(text: &str) -> String {
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    escapes.iter().fold(text.to_owned(), |text, (escape, plain)| text.replace(escape, plain))
}

/// CPU time since boot, in ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CpuTicks {
    busy: u64,
    all: u64,
}

impl CpuTicks {
    /// Reads the current values.
    pub(super) fn now() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/stat").ok()?)
    }

    /// Parses the first line of `/proc/stat`: `cpu`, user, nice, system, idle, iowait, other busy
    /// time.
    fn parse(stat: &str) -> Option<Self> {
        let line = stat.lines().next()?.strip_prefix("cpu ")?;
        // Guest time (after the eighth field) is already included in user time.
        let ticks: Vec<u64> = line
            .split_whitespace()
            .take(8)
            .map(|field| field.parse().ok())
            .collect::<Option<_>>()?;
        let idle = ticks.get(3)? + ticks.get(4)?;
        let all = ticks.iter().sum::<u64>();
        Some(Self { busy: all - idle, all })
    }

    /// Returns the utilization of all CPUs since `earlier`, from 0 to 1.
    pub(super) fn busy_since(self, earlier: Self) -> Option<f64> {
        let all = self.all.checked_sub(earlier.all).filter(|all| *all > 0)?;
        Some(self.busy.saturating_sub(earlier.busy) as f64 / all as f64)
    }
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
        assert!(is_memory("tmpfs") && !is_memory("ext4"));
    }

    #[test]
    fn idle_and_iowait_are_not_busy() {
        let at = |text| CpuTicks::parse(text).unwrap();
        let before = at("cpu  10 0 10 100 0 0 0 0 5 0\ncpu0 1 1 1 1");
        let after = at("cpu  40 10 20 150 20 0 0 0 35 0");
        assert_eq!(before, CpuTicks { busy: 20, all: 120 });
        assert_eq!(after.busy_since(before), Some(50.0 / 120.0));
        assert_eq!(before.busy_since(before), None);
        assert_eq!(CpuTicks::parse("intr 5"), None);
    }

    #[test]
    fn parses_cpu_model() {
        let text = "processor\t: 0\nmodel name\t: A CPU @ 2 GHz\nflags\t: x\n";
        assert_eq!(cpu_model(text).as_deref(), Some("A CPU @ 2 GHz"));
        assert_eq!(cpu_model("processor: 0"), None);
    }
}
