//! Records that crash or block the broker process. A module cannot do that, so the test broker does
//! it just before the call.

use std::hint::black_box;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_model::Message;

/// The environment variable with a marker: records whose value contains it crash the process. Only
/// the test broker reads the variables in this file.
pub const VARIABLE: &str = "HARNESS_LETHAL";
/// The same for records whose call blocks forever.
pub const STUCK: &str = "HARNESS_STUCK";
/// Printed to stderr when a call is blocked.
pub const STUCK_WORDS: &str = "a call does not begin";
/// The environment variable with a number N: a lane panics at every Nth poll of any lane's task.
pub const PANIC_EVERY: &str = "HARNESS_PANIC_EVERY";
/// The number of these panics.
pub const LANE_PANICS: u64 = 5;
/// Lethal records that also contain this text overflow the stack; others abort the process.
const OVERFLOW: &str = "overflow";

/// Crashes the process if the record is lethal, or blocks its call forever.
pub fn strike(message: &Message) {
    let value = message.record.value.as_deref().unwrap_or_default();
    let has = |text: &str| value.windows(text.len()).any(|window| window == text.as_bytes());
    let is = |variable| std::env::var(variable).is_ok_and(|text| has(&text));
    if is(VARIABLE) {
        if has(OVERFLOW) {
            black_box(deeper(1));
        }
        std::process::abort();
    }
    if is(STUCK) {
        eprintln!("{STUCK_WORDS}");
        loop {
            std::thread::park();
        }
    }
}

/// Counts a poll of a lane's task, and panics as [`PANIC_EVERY`] describes.
pub fn poll_lane(panic_every: u64) {
    static POLLS: AtomicU64 = AtomicU64::new(1);
    let poll = POLLS.fetch_add(1, Ordering::Relaxed);
    assert!(!poll.is_multiple_of(panic_every) || poll > panic_every * LANE_PANICS, "scripted");
}

fn deeper(depth: u64) -> u64 {
    if black_box(depth) == 0 { 0 } else { deeper(black_box(depth + 1)) + black_box(1) }
}
