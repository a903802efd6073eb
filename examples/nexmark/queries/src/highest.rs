//! Finds the rows with the highest score of each window, over all keys.
//!
//! A first stage emits candidates with the window as their key, and a second stage picks the winners.
//! Few rows beat the best one that their lane has seen, so few need to change their key.

use std::cmp::Ordering;

use crate::prelude::*;

/// The number of windows for which a lane remembers its highest score.
const SLOTS: u64 = 16;

/// The highest score, and the rows that have it.
pub(crate) type Highest = (u64, Vec<String>);

/// Emits a row unless this lane has emitted a higher score for its window. Windows are numbered.
pub(crate) fn candidate(
    window: u64,
    score: u64,
    row: impl FnOnce() -> Result<String>,
) -> Result<Verdict> {
    let slot = (window % SLOTS).to_string();
    let best = state::get(&slot).map(|best| <(u64, u64)>::decode(&best)).transpose()?;
    if best.is_some_and(|best| best.0 == window && best.1 > score) {
        return Ok(Verdict::done([]));
    }
    state::set(&slot, (window, score).to_bytes()?);
    emit_keyed(window, &(score, vec![row()?]))
}

pub(crate) fn merge(first: Highest, second: Highest) -> Highest {
    match first.0.cmp(&second.0) {
        Ordering::Greater => first,
        Ordering::Less => second,
        Ordering::Equal => (first.0, [first.1, second.1].concat()),
    }
}

/// Done with the winners of a window.
pub(crate) fn winners(window: Window<Highest>) -> Verdict {
    Verdict::done(window.value.1.into_iter().map(|row| Output::new().value(row)))
}
