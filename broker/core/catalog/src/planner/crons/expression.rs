//! Evaluates cron expressions in their time zones.
//!
//! A daily time that a daylight saving transition skips fires right after the gap. A time that the
//! transition repeats fires once.

use croner::Cron;
use croner::parser::CronParser;
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;
use logmill_model::Timestamp;
use logmill_wire::CronEntry;

use crate::Error;

/// The maximum length of a cron expression, in bytes.
const EXPRESSION_BYTES_MAX: usize = 200;

/// The schedule of a cron entry: its parsed expression and its time zone.
#[derive(Debug, Clone)]
pub struct Expression {
    cron: Cron,
    zone: TimeZone,
}

impl Expression {
    /// Parses the expression and the time zone of a cron entry.
    ///
    /// # Errors
    /// [`Error::InvalidChange`] if the expression is too long or malformed, or the time zone is
    /// unknown.
    pub fn new(entry: &CronEntry) -> Result<Self, Error> {
        let CronEntry { expression, timezone, .. } = entry;
        let invalid = |what: String| Error::InvalidChange(what);
        if expression.len() > EXPRESSION_BYTES_MAX {
            return Err(invalid(format!(
                "cron expression must be at most {EXPRESSION_BYTES_MAX} bytes, got {}",
                expression.len()
            )));
        }
        let cron = CronParser::new().parse(expression).map_err(|error| {
            invalid(format!(
                "invalid cron expression {expression:?}: {error}; use minute, hour, day, month and weekday, as in '*/5 * * * *'"
            ))
        })?;
        let zone = TimeZone::get(timezone).map_err(|_| {
            invalid(format!("unknown time zone {timezone:?}; use a name such as Europe/Vienna"))
        })?;
        Ok(Self { cron, zone })
    }

    /// Converts a timestamp to the schedule's time zone. Returns `None` if it is out of range.
    fn zoned(&self, time: Timestamp) -> Option<ZonedDateTime> {
        let time = jiff::Timestamp::from_millisecond(i64::try_from(time.0).ok()?).ok()?;
        Some(time.to_zoned_datetime(self.zone.clone()))
    }

    /// Returns the first occurrence after `time`, or `None` if there is none.
    pub fn after(&self, time: Timestamp) -> Option<Timestamp> {
        let next = self.cron.find_next_occurrence(&self.zoned(time)?, false).ok()?;
        timestamp(&next)
    }

    /// Returns the last occurrence at or before `time`, or `None` if there is none.
    pub fn last(&self, time: Timestamp) -> Option<Timestamp> {
        let last = self.cron.find_previous_occurrence(&self.zoned(time)?, true).ok()?;
        timestamp(&last)
    }
}

/// Converts a time to a timestamp. Returns `None` if it is before 1970.
fn timestamp(time: &ZonedDateTime) -> Option<Timestamp> {
    u64::try_from(time.timestamp().as_millisecond()).ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use logmill_model::Record;

    use super::*;

    fn expression(expression: &str, timezone: &str) -> Result<Expression, Error> {
        Expression::new(&CronEntry {
            name: "c".parse().unwrap(),
            topic: "t".parse().unwrap(),
            expression: expression.to_owned(),
            timezone: timezone.to_owned(),
            record: Record::default(),
            missed: None,
            owner: None,
        })
    }

    fn at(text: &str) -> Timestamp {
        Timestamp::from_rfc3339(text).unwrap()
    }

    #[test]
    fn occurrences_follow_the_time_zone() {
        for (text, zone, now, next) in [
            ("*/5 * * * *", "UTC", "2026-07-01T12:00:00Z", "2026-07-01T12:05:00Z"),
            ("*/5 * * * *", "UTC", "2026-07-01T12:04:59.999Z", "2026-07-01T12:05:00Z"),
            ("*/10 * * * * *", "UTC", "2026-07-01T12:00:01Z", "2026-07-01T12:00:10Z"),
            ("0 9 * * MON", "Europe/Vienna", "2026-07-01T12:00:00Z", "2026-07-06T07:00:00Z"),
            ("0 9 * * MON", "America/New_York", "2026-07-01T12:00:00Z", "2026-07-06T13:00:00Z"),
            ("@daily", "UTC", "2026-07-01T12:00:00Z", "2026-07-02T00:00:00Z"),
            // There is no 02:30 on this day, and two of them on that one.
            ("30 2 * * *", "Europe/Vienna", "2026-03-29T00:00:00Z", "2026-03-29T01:00:00Z"),
            ("30 2 * * *", "Europe/Vienna", "2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"),
        ] {
            let found = expression(text, zone).unwrap().after(at(now));
            assert_eq!(found, Some(at(next)), "{text} in {zone} after {now}");
        }
    }

    #[test]
    fn the_last_time_may_be_now() {
        let hourly = expression("0 * * * *", "UTC").unwrap();
        let noon = at("2026-07-01T12:00:00Z");
        assert_eq!(hourly.last(noon), Some(noon));
        assert_eq!(hourly.last(noon.minus_ms(1)), Some(noon.minus_ms(3_600_000)));
        assert_eq!(hourly.last(noon.plus_ms(3_599_999)), Some(noon));
    }

    #[test]
    fn an_expression_that_never_fires_has_no_next_occurrence() {
        for never in ["0 0 30 2 *", "0 0 31 4,6 *"] {
            assert_eq!(expression(never, "UTC").unwrap().after(at("2026-07-01T12:00:00Z")), None);
        }
        let leap = expression("0 0 29 2 *", "UTC").unwrap().after(at("2026-07-01T12:00:00Z"));
        assert_eq!(leap, Some(at("2028-02-29T00:00:00Z")));
    }

    #[test]
    fn invalid_expressions_and_zones_are_rejected_with_an_example() {
        let long = "1,".repeat(200);
        for (text, zone, expected) in [
            ("", "UTC", "'*/5 * * * *'"),
            ("* * *", "UTC", "'*/5 * * * *'"),
            ("61 * * * *", "UTC", "'*/5 * * * *'"),
            ("@reboot", "UTC", "'*/5 * * * *'"),
            (long.as_str(), "UTC", "at most 200"),
            ("* * * * *", "Vienna", "Europe/Vienna"),
            ("* * * * *", "", "Europe/Vienna"),
            ("* * * * *", "../../etc/passwd", "Europe/Vienna"),
        ] {
            let error = expression(text, zone).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?} {zone:?}: {error}");
        }
    }
}
