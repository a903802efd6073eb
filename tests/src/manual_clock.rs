//! A clock for a broker's process that stands still until the test sets it. The time is in a file.
//!
//! The broker is not woken when the time changes, but lanes and senders check it at least once per second.

use std::path::PathBuf;

use logmill_engine::clock::{Clock, TimeSource};
use logmill_model::Timestamp;
use tempfile::TempDir;

const VARIABLE: &str = "HARNESS_CLOCK_FILE";
/// The broker ignores a longer step as a jump of its clock.
const STEP_MS_MAX: u64 = 60 * 60 * 1000;

/// The test's side of the clock. It must outlive the broker.
#[derive(Debug)]
pub struct ManualClock {
    dir: TempDir,
    now: Timestamp,
}

impl ManualClock {
    /// Creates a clock at this time.
    #[must_use]
    pub fn at(now: Timestamp) -> Self {
        let mut clock = Self { dir: tempfile::tempdir().unwrap(), now };
        clock.advance_to(now);
        clock
    }

    /// The environment variable that makes a broker use this clock.
    #[must_use]
    pub fn variable(&self) -> (String, String) {
        (VARIABLE.to_owned(), self.file().to_str().unwrap().to_owned())
    }

    /// The current time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Moves the time forward by at most an hour. Does nothing if it is already later.
    pub fn advance_to(&mut self, time: Timestamp) {
        assert!(self.now.ms_until(time) <= STEP_MS_MAX, "{time:?} is too far after {:?}", self.now);
        self.now = self.now.max(time);
        let next = self.dir.path().join("next");
        std::fs::write(&next, self.now.0.to_string()).unwrap();
        std::fs::rename(next, self.file()).unwrap();
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("now")
    }
}

/// The broker's side of the clock, if its process was started with one.
#[must_use]
pub fn from_environment() -> Option<Clock> {
    let file = std::env::var_os(VARIABLE)?;
    Some(Clock::new(Box::new(FileTime(file.into()))))
}

struct FileTime(PathBuf);

impl TimeSource for FileTime {
    fn wall(&self) -> Timestamp {
        Timestamp(std::fs::read_to_string(&self.0).unwrap().parse().unwrap())
    }

    /// Constant: if the time changed between the readings of two clocks, the broker would slew.
    fn since_boot_ms(&self) -> u64 {
        0
    }
}
