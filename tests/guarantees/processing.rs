//! Logmill's main job from end to end, with a real broker, the command line, the Rust client and real modules:
//! upload, consumers, routers, filters, idempotency, retries, dead letters, replay and repair.
#![expect(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod processing {
    mod acceptance;
    mod claims;
    mod consumers;
    mod dedupe;
    mod dlq;
    mod failures;
    mod filters;
    mod order;
    mod reconnect;
    mod repair;
    mod replay;
    mod replay_routers;
    mod routers;
    mod state;
    mod versions;
}

const PROGRAM: logmill_tests::Program =
    logmill_tests::Program::new(env!("CARGO_BIN_EXE_logmill-guarantees-broker"));
