//! Kills the real broker process with `kill -9` under load, at random moments and between disk
//! steps.
//!
//! `LOGMILL_SEED` repeats a run as far as timing allows; `LOGMILL_SOAK` runs more rounds, for that
//! many seconds.
#![expect(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod crash {
    mod claims;
    mod cleaning;
    mod consumers;
    mod handling;
    mod idempotent;
    mod lethal;
    mod outbox;
    mod rebuild;
    mod redrive;
    mod reset;
    mod routers;
    mod schedules;
    mod soak;
    mod state;
    mod steps;
    mod sweep;
}

const PROGRAM: logmill_tests::Program =
    logmill_tests::Program::new(env!("CARGO_BIN_EXE_logmill-guarantees-broker"));
