//! The program that the tests start and kill: Logmill's command line, always built together with
//! the tests.

use std::process::ExitCode;
use std::time::Instant;

use logmill_engine::clock::{Clock, TimeSource};
use logmill_model::{Timestamp, as_ms};

fn main() -> ExitCode {
    if std::env::current_exe()
        .is_ok_and(|path| path.ends_with(logmill_tests::PORTABLE_PROGRAM_NAME))
    {
        logmill_platform::use_fallbacks();
    }
    if logmill_tests::lifeline::hold() {
        // Linux shares the cores among sessions (autogroups in sched(7)), so that other tests cannot
        // starve this broker's low-priority threads.
        rustix::process::setsid().expect("a test's broker leads no process group");
    }
    let mut hooks = logmill_cli::Hooks::default()
        .wrap_storage(logmill_tests::kill_at::wrap)
        .call_before(logmill_tests::lethal::strike);
    if let Some(dir) = std::env::var_os(logmill_tests::caches::CODE_VARIABLE) {
        hooks = hooks.with_shared_code_cache(dir.into());
    }
    if let Ok(bytes) = std::env::var(logmill_tests::caches::LOG_BYTES_VARIABLE) {
        hooks = hooks.with_log_caches(bytes.parse().expect("the size is a number"));
    }
    if let Ok(millis) = std::env::var(logmill_tests::START_TIME_VARIABLE) {
        let origin = Timestamp(millis.parse().expect("the start time is a number"));
        hooks = hooks
            .with_clock(Clock::new(Box::new(ShiftedClock { origin, started: Instant::now() })));
    }
    if let Some(clock) = logmill_tests::manual_clock::from_environment() {
        hooks = hooks.with_clock(clock);
    }
    if let Ok(every) = std::env::var(logmill_tests::lethal::PANIC_EVERY) {
        let every = every.parse().expect("the interval is a number");
        hooks = hooks.call_before_lane_poll(move || logmill_tests::lethal::poll_lane(every));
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
