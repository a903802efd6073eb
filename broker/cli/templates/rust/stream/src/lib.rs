//! A stream module: a consumer with state per key, timers, windows and joins.
//!
//! The broker reads each record's event time as `logmill.toml` specifies. A window closes once a
//! record is more than `grace` past its end; a record that arrives after that is dead-lettered.

use logmill_module::{prelude::*, stream::*};

const CLICKS: Tumbling<u64> = Tumbling::new("clicks", Duration::from_secs(60), |a, b| a + b);

/// Counts the records of each key per minute.
pub struct Counter;

impl StreamModule for Counter {
    fn init(_config: &Config) -> Result<Self> {
        Ok(Self)
    }

    fn handle(&mut self, _message: Message) -> Result<Verdict> {
        CLICKS.add(1) // done, or the dead letter "late"
    }

    fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
        let count = CLICKS.close(&timer)?.value;
        Ok(Verdict::done([Output::new().key(timer.key).value(count.to_string())]))
    }
}

logmill_module::stream!(Counter);

#[cfg(test)]
mod tests {
    use logmill_module::testing::{EventTime, TestDriver};

    use super::*;

    /// Sends clicks of one user at these times, in seconds.
    fn clicks(times: &[u64]) -> TestDriver<Counter> {
        let mut driver = TestDriver::new(Counter, ["clicks"])
            .with_event_time(EventTime::CreateTime)
            .with_grace(Duration::from_secs(5));
        for time in times {
            driver
                .send("clicks", Message::new("").with_key("ada").with_create_time_ms(time * 1000));
        }
        driver
    }

    #[test]
    fn a_minute_is_counted_once_its_grace_has_passed() {
        let mut driver = clicks(&[10, 62, 59]);
        assert_eq!(driver.take_outputs(), []);
        driver.advance_watermark(60_000);
        assert_eq!(driver.take_outputs(), [Output::new().key("ada").value("2")]);
    }

    #[test]
    fn a_late_click_is_a_dead_letter() {
        let last = clicks(&[10, 70, 59]).take_calls().pop().unwrap();
        assert_eq!(last.result, Ok(Verdict::dead_letter("late")));
    }
}
