//! Detects the memory available to the broker.

use std::fs;

/// The memory of the machine, or of the container, in bytes. Unlimited if it is unknown.
pub(crate) fn total_bytes() -> u64 {
    let machine = fs::read_to_string("/proc/meminfo").ok().and_then(|text| total(&text));
    let limit = fs::read_to_string("/sys/fs/cgroup/memory.max").ok();
    let limit = limit.and_then(|text| text.trim().parse().ok());
    machine.unwrap_or(u64::MAX).min(limit.unwrap_or(u64::MAX))
}

/// Parses the line `MemTotal: 24689308 kB` into bytes.
fn total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_memory_is_found() {
        let text = "MemTotal:       24689308 kB\nMemFree:        100 kB\n";
        assert_eq!(total(text), Some(24_689_308 << 10));
        assert_eq!(total("MemFree: 1 kB"), None);
        assert!(total_bytes() > 64 << 20);
    }
}
