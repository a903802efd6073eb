//! The coverage of a scenario: seeds are added until each of its events has occurred.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use logmill_tests::{rounds, soaks};

use super::{Driver, SHARDS, drive};
use crate::driver::{module, panics};
use crate::search::only_seed;
use crate::violation::Checked;

const SEEDS_MAX: u64 = 20;

/// How often each event has occurred.
pub(super) struct Events(BTreeMap<&'static str, u64>);

impl Events {
    pub(super) fn count(&mut self, event: &str) {
        *self.0.get_mut(event).unwrap() += 1;
    }

    /// Like [`count`](Self::count), for an event that only some of the scenarios which share this code require.
    pub(super) fn count_if_required(&mut self, event: &str) {
        if let Some(count) = self.0.get_mut(event) {
            *count += 1;
        }
    }

    fn is_covered(&self) -> bool {
        self.0.values().all(|count| *count > 0)
    }
}

/// Runs at least `least` seeds from 0, that of `LOGMILL_SEED`, or fresh ones for `LOGMILL_SOAK`. Reports the first
/// failure, or the events that have not occurred.
pub(super) fn cover(
    scenario: &str,
    least: u64,
    events: &[&'static str],
    mut run_seed: impl FnMut(u64, &mut Events) -> Result<(), String>,
) -> Result<(), String> {
    module::prepare();
    panics::watch();
    let mut events = Events(events.iter().map(|event| (*event, 0)).collect());
    if let Some(seed) = only_seed() {
        return run_seed(seed, &mut events);
    }
    let first = if soaks() { RandomState::new().hash_one(()) / 2 } else { 0 };
    let mut seeds = 0;
    let mut required = rounds(least);
    while required.next().is_some() || (seeds < SEEDS_MAX && !events.is_covered()) {
        run_seed(first + seeds, &mut events)?;
        seeds += 1;
    }
    let counts = &events.0;
    eprintln!("{scenario}, {seeds} seeds from {first}: {counts:?}");
    if events.is_covered() { Ok(()) } else { Err(format!("not all events occurred: {counts:?}")) }
}

/// Like [`cover`], for a scenario that begins with three running shards whose requests fail at random. It gets its seed.
pub(super) fn cover_on_shards(
    name: &str,
    least: u64,
    events: &[&'static str],
    scenario: impl AsyncFn(&mut Driver, u64, &mut Events) -> Checked,
) -> Result<(), String> {
    cover(name, least, events, |seed, events| {
        drive(seed, SHARDS, async |driver: &mut Driver| {
            driver.start_all().await?;
            driver.begin_faults();
            Box::pin(scenario(driver, seed, events)).await
        })
    })
}
