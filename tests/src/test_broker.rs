//! The program that the tests start and kill: Logmill's command line, with hooks that inject faults.

use std::process::ExitCode;
use std::time::Instant;

use logmill_engine::clock::{Clock, TimeSource};
use logmill_model::{Timestamp, as_ms};

/// Runs the program. Cargo builds a binary only for the tests of its own package, so each package of tests
/// has a binary that calls this.
pub fn main() -> ExitCode {
    if std::env::current_exe().is_ok_and(|path| path.ends_with(crate::PORTABLE_PROGRAM_NAME)) {
        logmill_platform::use_fallbacks();
    }
    if crate::lifeline::hold() {
        // Linux shares the cores among sessions (autogroups in sched(7)), so that other tests cannot
        // starve this broker's low-priority threads.
        rustix::process::setsid().expect("a test's broker leads no process group");
    }
    crate::long_polls::report();
    let mut hooks = logmill_cli::Hooks::default()
        .wrap_storage(crate::kill_at::wrap)
        .call_before(crate::lethal::strike);
    if let Some(dir) = std::env::var_os(crate::caches::CODE_VARIABLE) {
        hooks = hooks.with_shared_code_cache(dir.into());
    }
    if let Ok(bytes) = std::env::var(crate::caches::LOG_BYTES_VARIABLE) {
        hooks = hooks.with_log_caches(bytes.parse().expect("the size is a number"));
    }
    if let Ok(millis) = std::env::var(crate::START_TIME_VARIABLE) {
        let origin = Timestamp(millis.parse().expect("the start time is a number"));
        hooks = hooks
            .with_clock(Clock::new(Box::new(ShiftedClock { origin, started: Instant::now() })));
    }
    if let Some(clock) = crate::manual_clock::from_environment() {
        hooks = hooks.with_clock(clock);
    }
    if let Ok(every) = std::env::var(crate::lethal::PANIC_EVERY) {
        let every = every.parse().expect("the interval is a number");
        hooks = hooks.call_before_lane_poll(move || crate::lethal::poll_lane(every));
    }
    logmill_cli::run(std::env::args_os(), hooks)
}

/// Runs at normal speed from a chosen time.
struct ShiftedClock {
    origin: Timestamp,
    started: Instant,
}

impl TimeSource for ShiftedClock {
    fn wall(&self) -> Timestamp {
        self.origin.plus_ms(self.since_boot_ms())
    }

    fn since_boot_ms(&self) -> u64 {
        as_ms(self.started.elapsed())
    }
}
