//! The mode in which each broker that a test starts reports the tasks that hold up its async thread.

use std::fs::File;
use std::io::Write as _;
use std::time::Duration;

use logmill_task::{LongPoll, report_long_polls};

/// The variable with which the user names the file for the reports.
const FILE_SETTING: &str = "LOGMILL_LONG_POLLS";
/// The variable with which the user sets the limit, in milliseconds of CPU time.
const LIMIT_SETTING: &str = "LOGMILL_LONG_POLL_MS";
/// The default limit. An unoptimized build is about ten times slower, so this stands for 20 ms.
const LIMIT_MS: u64 = 200;
/// The variable that passes the limit, the test's name and the file to a process, separated by tabs.
const VARIABLE: &str = "HARNESS_LONG_POLLS";

/// Returns the variable that makes a process append its polls of over `limit_ms` to `file`.
#[must_use]
pub fn variable(file: &str, limit_ms: u64) -> (String, String) {
    // A test's thread has its name.
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    (VARIABLE.to_owned(), format!("{limit_ms}\t{test}\t{file}"))
}

/// Returns the milliseconds of the longest poll in these reports, or 0 if there are none.
#[must_use]
pub fn longest_ms(reports: &str) -> u128 {
    let polls = reports.lines().map(|line| line.split('\t').next().unwrap().parse().unwrap());
    polls.max().unwrap_or(0)
}

/// Returns the [`variable`] if the user has asked for this mode.
pub(crate) fn requested() -> Option<(String, String)> {
    let limit_ms = std::env::var(LIMIT_SETTING).map_or(LIMIT_MS, |ms| ms.parse().unwrap());
    Some(variable(&std::env::var(FILE_SETTING).ok()?, limit_ms))
}

/// Starts the reports if this process has the [`variable`]. Each line has the milliseconds, the task
/// and the test, separated by tabs.
pub(crate) fn report() {
    let Ok(value) = std::env::var(VARIABLE) else { return };
    let (limit_ms, rest) = value.split_once('\t').unwrap();
    let (test, file) = rest.split_once('\t').unwrap();
    let test = test.to_owned();
    let file = File::options().create(true).append(true).open(file).unwrap();
    let limit = Duration::from_millis(limit_ms.parse().unwrap());
    report_long_polls(limit, move |LongPoll { task, cpu_time }| {
        // One write, so that the lines of several processes do not mix.
        let line = format!("{}\t{task}\t{test}\n", cpu_time.as_millis());
        (&file).write_all(line.as_bytes()).unwrap();
    });
}
