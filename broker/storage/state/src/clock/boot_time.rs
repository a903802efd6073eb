//! Saves the time at which the machine booted, so that the next start within the same boot can
//! compute the current time without trusting the wall clock.
//!
//! The file `clock` in the data directory has one line: the boot's ID in hexadecimal, and the time
//! of the boot in milliseconds since 1970, both padded with zeros. It is overwritten in place and
//! never synced: after a power failure it belongs to an earlier boot anyway.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use logmill_model::Timestamp;

use super::BootId;

const FILE: &str = "clock";
/// The smallest change of the boot time that is written to the file, in milliseconds.
const CHANGE_MS_MIN: u64 = 60_000;

/// The file with the boot time, and the value that it has for the current boot.
#[derive(Debug, Default)]
pub(super) struct BootTime {
    path: PathBuf,
    /// The ID of the current boot. If it is unknown, nothing is saved.
    boot: Option<BootId>,
    saved: Option<Timestamp>,
}

impl BootTime {
    /// Reads the file in `data_dir`. An unreadable file is treated as empty.
    pub(super) fn open(data_dir: &Path, boot: Option<BootId>) -> Self {
        let path = data_dir.join(FILE);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let saved = boot.and_then(|boot| read(&text, boot));
        Self { path, boot, saved }
    }

    /// Returns the time of the current boot as it was last saved, if it was.
    pub(super) fn saved(&self) -> Option<Timestamp> {
        self.saved
    }

    /// Saves the time of the current boot, unless it is close to the saved one. A failure is only
    /// logged.
    pub(super) fn save(&mut self, time: Timestamp) {
        let Some(boot) = self.boot else { return };
        if self.saved.is_some_and(|saved| saved.0.abs_diff(time.0) < CHANGE_MS_MIN) {
            return;
        }
        // Try once per change: on failure, the next start is treated as following a reboot.
        self.saved = Some(time);
        if let Err(error) = self.write(&line(boot, time)) {
            tracing::warn!(path = %self.path.display(), %error, "failed to save the boot time");
        }
    }

    fn write(&self, line: &str) -> io::Result<()> {
        let mut options = OpenOptions::new();
        // The length never changes, so this needs no space on a full disk.
        options.write(true).create(true).truncate(false).mode(0o600);
        let file: File = options.open(&self.path)?;
        file.write_all_at(line.as_bytes(), 0)
    }
}

fn line(boot: BootId, time: Timestamp) -> String {
    format!("{:032x} {:020}\n", u128::from_le_bytes(boot), time.0)
}

/// Parses the file's contents. Returns `None` if they are malformed, or belong to another boot.
fn read(text: &str, boot: BootId) -> Option<Timestamp> {
    let (id, time) = text.trim_end().split_once(' ')?;
    if u128::from_str_radix(id, 16).ok()? != u128::from_le_bytes(boot) {
        return None;
    }
    time.parse().ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_time_is_valid_for_its_own_boot_only() {
        let directory = tempfile::tempdir().unwrap();
        let boot = Some([1; 16]);
        let other = Some([2; 16]);
        let mut first = BootTime::open(directory.path(), boot);
        assert_eq!(first.saved(), None);
        first.save(Timestamp(1_000_000));
        first.save(Timestamp(1_000_001));
        assert_eq!(BootTime::open(directory.path(), boot).saved(), Some(Timestamp(1_000_000)));
        assert_eq!(BootTime::open(directory.path(), other).saved(), None);
        assert_eq!(BootTime::open(directory.path(), None).saved(), None);
        first.save(Timestamp(5));
        assert_eq!(BootTime::open(directory.path(), boot).saved(), Some(Timestamp(5)));
        std::fs::write(directory.path().join(FILE), "x").unwrap();
        assert_eq!(BootTime::open(directory.path(), boot).saved(), None);
    }
}
