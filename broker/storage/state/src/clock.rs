//! The only part of this crate that reads clocks. Everything else gets the time as a value.
//!
//! The time of a log entry (a commit) determines when retention removes it and when a retry is due,
//! so a briefly wrong wall clock must do no lasting harm. The engine compares the wall clock with
//! the *boot clock*, which counts monotonically from the machine's boot, and **ignores jumps of
//! more than an hour in either direction.** Until the wall clock is back within an hour, or an
//! operator accepts it, time follows the boot clock, and the broker's status reports the jump. Time
//! never moves backward on its own: after a backward step of less than an hour, it *slews*, by
//! running slower until both clocks agree.
//!
//! A restart within the same boot resumes the previous run's time (`clock/boot_time.rs`). After a
//! reboot, the downtime is unknown. If the newest entry is then more than an hour from the wall
//! clock, that clock is *unconfirmed*: **age-based retention is suspended** for ten minutes, or
//! until an operator accepts the clock. If that entry is in the future, time continues from there.
//!
//! The *guarded* or *believed* time is the result of these rules, and is the time that the broker
//! uses.

mod boot_time;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use logmill_model::{Timestamp, as_ms};
use logmill_wire::{ClockJump, UnconfirmedClock};
use parking_lot::Mutex;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard, watch};
use tokio::time::{Instant, sleep};

use boot_time::BootTime;

/// The largest jump of the wall clock that is followed, in milliseconds. Larger ones are ignored.
const JUMP_MS_MAX: u64 = 60 * 60 * 1000;
/// How long an unconfirmed wall clock suspends age-based retention, in milliseconds.
const CONFIRM_MS: u64 = 10 * 60 * 1000;
/// While the wall clock is behind the broker's time, that time runs slower by one part in this
/// many.
const SLEW_DIVISOR: u64 = 16;

/// How often the broker's time is compared with the clock of Tokio's timers.
const GAIN_CHECK: Duration = Duration::from_millis(250);
/// How far the broker's time may run ahead of Tokio's timers before sleeping tasks are told to set
/// theirs again, in milliseconds.
const GAIN_MS_MAX: u64 = 20;

/// Identifies one boot of a machine.
pub type BootId = [u8; 16];

/// Returns the current wall-clock time.
///
/// A clock before 1970 reads as 1970. The sequencer never lets entry time go back, so a wrong clock can delay
/// retries but never change the order.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "the only permitted read of the system clock")]
pub fn now() -> Timestamp {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(as_ms(elapsed))
}

/// Returns the ID of the current boot, if known.
pub fn boot_id() -> Option<BootId> {
    logmill_platform::current().boot_id()
}

/// A source of time: the system clocks, or a mock in tests.
pub trait TimeSource: Send + Sync {
    /// Reads the wall clock, which may jump.
    fn wall(&self) -> Timestamp;

    /// Returns the milliseconds since the machine booted, including time in suspend. This clock
    /// cannot be set.
    fn since_boot_ms(&self) -> u64;

    /// Returns the ID of the current boot. If it is unknown, every start is treated as following a
    /// reboot.
    fn boot_id(&self) -> Option<[u8; 16]> {
        None
    }
}

struct SystemClock;

impl TimeSource for SystemClock {
    fn wall(&self) -> Timestamp {
        now()
    }

    fn since_boot_ms(&self) -> u64 {
        as_ms(logmill_platform::current().since_boot())
    }

    fn boot_id(&self) -> Option<BootId> {
        boot_id()
    }
}

/// The engine's clock: the wall clock, guarded against large jumps. All clones share one state.
#[derive(Clone, derive_more::Debug)]
#[debug("Clock")]
pub struct Clock(Arc<Inner>);

struct Inner {
    source: Box<dyn TimeSource>,
    guarded: Mutex<Guarded>,
    /// The file that saves the time for the next start. It has its own lock, so that reading the
    /// time does not wait for a write.
    boot_time: Mutex<BootTime>,
    /// Notified when this clock has run ahead of Tokio's timers, so that sleeping tasks set their
    /// timers again. See [`Clock::gains`].
    gains: watch::Sender<()>,
    /// Read-locked by [`Clock::hold`], and write-locked while an operator accepts the wall clock.
    acceptance: RwLock<()>,
}

impl Clock {
    /// Creates a clock that reads the system clocks.
    #[must_use]
    pub fn machine() -> Self {
        Self::new(Box::new(SystemClock))
    }

    /// Creates a clock that reads `source`, such as a mock in tests.
    #[must_use]
    pub fn new(source: Box<dyn TimeSource>) -> Self {
        Self(Arc::new(Inner {
            source,
            guarded: Mutex::default(),
            boot_time: Mutex::default(),
            gains: watch::Sender::default(),
            acceptance: RwLock::default(),
        }))
    }

    /// Initializes the clock for a log that was just opened. The time continues no earlier than
    /// `last_entry`, the time of the log's newest entry, and from the time that an earlier start in
    /// this boot has saved in `data_dir`.
    pub fn resume(&self, data_dir: &Path, last_entry: Timestamp) {
        let reading = self.reading();
        let boot_time = BootTime::open(data_dir, self.0.source.boot_id());
        let confirmed = boot_time.saved().map(|at_boot| at_boot.plus_ms(reading.boot_ms));
        *self.0.guarded.lock() = Guarded::resumed(reading, confirmed, last_entry);
        *self.0.boot_time.lock() = boot_time;
        self.save_boot_time();
    }

    /// Saves the time at which the machine booted, if that has changed, so that the next start in
    /// this boot can trust it. Does nothing while the wall clock is unconfirmed.
    pub(crate) fn save_boot_time(&self) {
        if let Some(Reading { wall, boot_ms }) = self.confirmed() {
            self.0.boot_time.lock().save(wall.minus_ms(boot_ms));
        }
    }

    /// Returns the guarded time, with the boot clock's reading; `None` while the wall clock is
    /// unconfirmed.
    fn confirmed(&self) -> Option<Reading> {
        let reading = self.reading();
        let mut guarded = self.0.guarded.lock();
        let wall = guarded.read(reading);
        guarded.is_confirmed(reading.boot_ms).then_some(Reading { wall, ..reading })
    }

    /// Returns the current time: the wall clock with jumps filtered out.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        let reading = self.reading();
        self.0.guarded.lock().read(reading)
    }

    /// Returns the time to use for computing ages. That is the current time, or the Unix epoch
    /// while the wall clock is unconfirmed, so that nothing expires.
    #[must_use]
    pub fn confirmed_now(&self) -> Timestamp {
        self.confirmed().map_or(Timestamp::ZERO, |believed| believed.wall)
    }

    /// Describes why and until when age-based retention is suspended; `None` if the wall clock is
    /// confirmed.
    #[must_use]
    pub fn unconfirmed(&self) -> Option<UnconfirmedClock> {
        let reading = self.reading();
        let mut guarded = self.0.guarded.lock();
        let now = guarded.read(reading);
        if guarded.is_confirmed(reading.boot_ms) {
            return None;
        }
        let Unconfirmed { since_ms, last_entry } = guarded.unconfirmed?;
        let left_ms = (since_ms + CONFIRM_MS).saturating_sub(reading.boot_ms);
        let until = (!guarded.jumped).then(|| now.plus_ms(left_ms));
        Some(UnconfirmedClock { last_entry, until })
    }

    /// Returns the wall-clock jump that is being ignored, if any.
    #[must_use]
    pub fn jump(&self) -> Option<ClockJump> {
        let reading = self.reading();
        let mut guarded = self.0.guarded.lock();
        let believed = guarded.read(reading);
        guarded.jumped.then_some(ClockJump { wall: reading.wall, believed })
    }

    /// Keeps an operator from accepting the wall clock until the guard is dropped. Take it before reading
    /// a time by which something is deleted after a wait, and while holding no other lock.
    pub async fn hold(&self) -> RwLockReadGuard<'_, ()> {
        self.0.acceptance.read().await
    }

    /// Waits until nobody [holds](Self::hold) the clock, and keeps it so until the guard is dropped.
    pub async fn exclude_holders(&self) -> RwLockWriteGuard<'_, ()> {
        self.0.acceptance.write().await
    }

    /// Accepts the wall clock as correct, on an operator's request. The time follows it from now
    /// on, even if that is a jump backward.
    pub(crate) fn accept(&self) {
        let reading = self.reading();
        *self.0.guarded.lock() = Guarded { believed: Some(reading), ..Guarded::default() };
        self.0.gains.send_replace(());
        self.save_boot_time();
    }

    /// Returns a channel that is notified of each *gain*: when this clock has run ahead of Tokio's
    /// timers, as after an adjustment of the wall clock or a suspend. A task that sleeps until a
    /// certain time must then set its timer again.
    pub fn gains(&self) -> watch::Receiver<()> {
        self.0.gains.subscribe()
    }

    /// Polls the clock, and sends the notifications of [`gains`](Self::gains) whenever it has run
    /// ahead of Tokio's timers, so that no other task has to poll. Never returns.
    pub async fn detect_gains(self) {
        let started = Instant::now();
        // The smallest difference between this clock and the timers' clock since the last gain.
        let mut least = Timestamp::ZERO;
        loop {
            let ahead = self.now().minus_ms(as_ms(started.elapsed()));
            least = least.min(ahead);
            if least.ms_until(ahead) > GAIN_MS_MAX {
                least = ahead;
                self.0.gains.send_replace(());
            }
            sleep(GAIN_CHECK).await;
        }
    }

    fn reading(&self) -> Reading {
        Reading { wall: self.0.source.wall(), boot_ms: self.0.source.since_boot_ms() }
    }
}

/// The wall clock and the boot clock, read at the same moment.
#[derive(Debug, Clone, Copy)]
struct Reading {
    wall: Timestamp,
    boot_ms: u64,
}

/// The state that guards the time against jumps.
#[derive(Debug, Default)]
struct Guarded {
    /// The last reading that was accepted as the current time. While a jump is ignored, its `wall`
    /// is computed from the boot clock.
    believed: Option<Reading>,
    /// Whether the wall clock currently differs from the believed time by more than
    /// [`JUMP_MS_MAX`].
    jumped: bool,
    unconfirmed: Option<Unconfirmed>,
}

/// The state of a wall clock that could not be verified at startup.
#[derive(Debug, Clone, Copy)]
struct Unconfirmed {
    /// The boot clock's reading at startup, in milliseconds.
    since_ms: u64,
    /// The time of the log's newest entry at startup.
    last_entry: Timestamp,
}

impl Guarded {
    /// Creates the state at startup. `confirmed` is the current time according to what an earlier
    /// start in this boot has saved, if there was one.
    fn resumed(reading: Reading, confirmed: Option<Timestamp>, last_entry: Timestamp) -> Self {
        let wall = confirmed.unwrap_or(reading.wall).max(last_entry);
        let is_far = last_entry.0.abs_diff(reading.wall.0) > JUMP_MS_MAX;
        let is_unconfirmed = confirmed.is_none() && last_entry > Timestamp::ZERO && is_far;
        let unconfirmed = Unconfirmed { since_ms: reading.boot_ms, last_entry };
        let mut guarded = Self {
            believed: Some(Reading { wall, ..reading }),
            jumped: false,
            unconfirmed: is_unconfirmed.then_some(unconfirmed),
        };
        guarded.read(reading);
        guarded
    }

    /// Whether the wall clock is confirmed, so that ages are reliable. An unconfirmed one becomes
    /// confirmed after [`CONFIRM_MS`], unless a jump is being ignored.
    fn is_confirmed(&mut self, boot_ms: u64) -> bool {
        let is_over = |unconfirmed: &mut Unconfirmed| boot_ms >= unconfirmed.since_ms + CONFIRM_MS;
        if !self.jumped {
            self.unconfirmed.take_if(is_over);
        }
        self.unconfirmed.is_none()
    }

    /// Returns the guarded time for a new reading of the clocks, and updates the state.
    fn read(&mut self, reading: Reading) -> Timestamp {
        let Some(last) = self.believed else {
            self.believed = Some(reading);
            return reading.wall;
        };

        // Readings from two threads may arrive out of order; treat that as no elapsed time.
        let passed_ms = reading.boot_ms.saturating_sub(last.boot_ms);
        let expected = last.wall.plus_ms(passed_ms);
        let jumped = expected.0.abs_diff(reading.wall.0) > JUMP_MS_MAX;
        if jumped && !self.jumped {
            tracing::error!(
                wall = reading.wall.0,
                expected = expected.0,
                "ignoring a wall clock jump of more than an hour; correct the clock, \
                 or accept it with `logmill clock accept`"
            );
        } else if self.jumped && !jumped {
            tracing::info!(wall = reading.wall.0, "wall clock is correct again");
        }
        self.jumped = jumped;

        let wall = if jumped { expected } else { reading.wall };
        // The time never goes back. If the wall clock has, the time slews until that catches up.
        let least = last.wall.plus_ms(passed_ms - passed_ms / SLEW_DIVISOR);
        if wall < least {
            return least;
        }
        self.believed = Some(Reading { wall, boot_ms: last.boot_ms.max(reading.boot_ms) });
        wall
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = JUMP_MS_MAX;

    /// The time at each reading of (wall, since boot), and whether the wall clock was accepted.
    fn times(readings: &[(u64, u64)]) -> Vec<(u64, bool)> {
        let mut guarded = Guarded::default();
        let read = |(wall, boot_ms): &(u64, u64)| {
            let time = guarded.read(Reading { wall: Timestamp(*wall), boot_ms: *boot_ms });
            (time.0, !guarded.jumped)
        };
        readings.iter().map(read).collect()
    }

    #[test]
    fn time_follows_the_boot_clock_after_a_jump_of_more_than_an_hour() {
        let start = 100 * HOUR;
        let jumped = start + 1000 * HOUR;
        assert_eq!(
            times(&[
                (start, 5),
                (start + 10, 15),
                (jumped, 20),
                (jumped + 1000, 1020),
                // Correct again.
                (start + 2020, 2030),
                // Backwards.
                (10, 2040),
                (start + 2035, 2045),
            ]),
            [
                (start, true),
                (start + 10, true),
                (start + 15, false),
                (start + 1015, false),
                (start + 2020, true),
                (start + 2030, false),
                (start + 2035, true),
            ]
        );
    }

    #[test]
    fn a_jump_of_an_hour_and_any_suspended_time_are_accepted() {
        let start = 100 * HOUR;
        assert_eq!(
            times(&[(start, 0), (start + HOUR, 0), (start + 900 * HOUR, 900 * HOUR)]),
            [(start, true), (start + HOUR, true), (start + 900 * HOUR, true)]
        );
    }

    #[test]
    fn time_runs_slightly_slower_while_the_wall_clock_is_up_to_an_hour_behind() {
        let start = 100 * HOUR;
        let behind = |passed| (start + passed, passed);
        assert_eq!(
            times(&[(start + HOUR, 0), behind(0), behind(16), behind(8 * HOUR), behind(16 * HOUR)]),
            [
                (start + HOUR, true),
                (start + HOUR, true),
                (start + HOUR + 15, true),
                (start + HOUR + 8 * HOUR - HOUR / 2, true),
                (start + 16 * HOUR, true),
            ]
        );
    }

    /// The time at a start, whether the wall clock was accepted, and whether ages are known.
    fn resumed(wall: u64, confirmed: Option<u64>, last_entry: u64) -> (u64, bool, bool) {
        let reading = Reading { wall: Timestamp(wall), boot_ms: 7 };
        let mut guarded =
            Guarded::resumed(reading, confirmed.map(Timestamp), Timestamp(last_entry));
        (guarded.read(reading).0, !guarded.jumped, guarded.is_confirmed(7))
    }

    #[test]
    fn a_restart_in_the_same_boot_continues_with_the_saved_time() {
        let entry = 100 * HOUR;
        let now = 150 * HOUR;
        assert_eq!(resumed(now, Some(now), entry), (now, true, true));
        assert_eq!(resumed(now + 72 * HOUR, Some(now), entry), (now, false, true));
        assert_eq!(resumed(now - 72 * HOUR, Some(now), entry), (now, false, true));
    }

    #[test]
    fn after_a_reboot_ages_are_unknown_if_the_newest_entry_is_far_from_the_wall_clock() {
        let entry = 100 * HOUR;
        assert_eq!(resumed(entry, None, 0), (entry, true, true), "an empty log");
        assert_eq!(resumed(entry + HOUR, None, entry), (entry + HOUR, true, true));
        assert_eq!(resumed(entry + 2 * HOUR, None, entry), (entry + 2 * HOUR, true, false));
        assert_eq!(resumed(entry - HOUR, None, entry), (entry, true, true));
        assert_eq!(resumed(entry - 2 * HOUR, None, entry), (entry, false, false));
    }

    #[test]
    fn wall_clock_is_confirmed_after_ten_minutes_without_a_jump() {
        let entry = Timestamp(100 * HOUR);
        let start = 200 * HOUR;
        let at = |wall: u64, boot_ms: u64| Reading { wall: Timestamp(wall + boot_ms), boot_ms };
        let confirmed = |wall: u64, boot_ms: u64| {
            let mut guarded = Guarded::resumed(at(start, 0), None, entry);
            guarded.read(at(wall, boot_ms));
            guarded.is_confirmed(boot_ms)
        };
        assert!(!confirmed(start, CONFIRM_MS - 1));
        assert!(confirmed(start, CONFIRM_MS));
        assert!(!confirmed(start - 72 * HOUR, CONFIRM_MS));
        assert!(!confirmed(start - 72 * HOUR, 900 * HOUR));
    }

    struct Far;

    impl TimeSource for Far {
        fn wall(&self) -> Timestamp {
            Timestamp(500 * HOUR)
        }

        fn since_boot_ms(&self) -> u64 {
            7
        }
    }

    #[test]
    fn time_follows_the_wall_clock_after_its_jump_was_accepted() {
        let clock = Clock::new(Box::new(Far));
        let believed = Timestamp(HOUR);
        clock.0.guarded.lock().unconfirmed =
            Some(Unconfirmed { since_ms: 7, last_entry: believed });
        clock.0.guarded.lock().believed = Some(Reading { wall: believed, boot_ms: 7 });
        let jump = ClockJump { wall: Timestamp(500 * HOUR), believed };
        assert_eq!((clock.now(), clock.jump()), (believed, Some(jump)));
        let unconfirmed = UnconfirmedClock { last_entry: believed, until: None };
        assert_eq!(clock.unconfirmed(), Some(unconfirmed));
        assert_eq!(clock.confirmed_now(), Timestamp::ZERO);
        clock.accept();
        assert_eq!((clock.unconfirmed(), clock.confirmed_now()), (None, Timestamp(500 * HOUR)));
        assert_eq!((clock.now(), clock.jump()), (Timestamp(500 * HOUR), None));
    }
}
