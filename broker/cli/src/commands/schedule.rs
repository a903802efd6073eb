//! `logmill schedule`: lists, shows and cancels delayed records. `logmill produce --delay` creates them.

use clap::Subcommand;
use logmill_model::{DeliverAt, ScheduleId, Timestamp, TopicName};
use serde_json::json;

use crate::output::row;
use crate::quantity::{InvalidQuantity, format_time, parse_ms};
use crate::record_json::DelayedJson;
use crate::{Failure, Result, Session, usage};

/// List, show and cancel delayed records
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  logmill produce reminders 'pay' --delay 5m\n  logmill schedule ls"
)]
pub(crate) enum Commands {
    /// List the next delayed records
    #[command(after_help = "Example:\n  logmill schedule ls --topic reminders")]
    Ls {
        /// Only those for this topic
        #[arg(long)]
        topic: Option<TopicName>,
        /// Maximum number, up to 1000
        #[arg(long, value_name = "N", default_value_t = 100)]
        max: u32,
    },
    /// Show a delayed record
    #[command(after_help = "Example:\n  logmill schedule describe 7-41")]
    Describe {
        /// Schedule ID, as printed by `produce` or `schedule ls`
        id: ScheduleId,
    },
    /// Cancel a delayed record
    ///
    /// Exits with 3 if the record was already delivered or canceled, or never existed.
    #[command(after_help = "Example:\n  logmill schedule cancel 7-41")]
    Cancel {
        /// Schedule ID, as printed by `produce` or `schedule ls`
        id: ScheduleId,
    },
}

/// When to deliver a record.
#[derive(Debug, clap::Args)]
pub(crate) struct DelayFlags {
    /// Deliver the record after this time, e.g. 5m; at most 365d
    #[arg(
        long,
        value_name = "D",
        value_parser = parse_delay,
        allow_hyphen_values = true,
        conflicts_with_all = ["file", "compression"]
    )]
    delay: Option<u64>,
    /// Deliver the record at this time, e.g. 2026-07-01T12:00:00Z; immediately if it is in the past
    #[arg(
        long,
        value_name = "RFC3339",
        value_parser = parse_time,
        conflicts_with_all = ["file", "compression", "delay"]
    )]
    deliver_at: Option<Timestamp>,
}

impl DelayFlags {
    /// Returns when to deliver the record, or `None` if it is not delayed.
    pub(crate) fn deliver(&self) -> Option<DeliverAt> {
        self.delay.map(DeliverAt::Delay).or_else(|| self.deliver_at.map(DeliverAt::Time))
    }
}

/// Parses a delay such as `5m` to milliseconds. A negative one becomes zero.
fn parse_delay(text: &str) -> Result<u64, InvalidQuantity> {
    match text.strip_prefix('-') {
        Some(past) => parse_ms(past).map(|_| 0),
        None => parse_ms(text),
    }
}

fn parse_time(text: &str) -> Result<Timestamp> {
    let time = Timestamp::from_rfc3339(text);
    time.ok_or_else(|| {
        usage(format!("invalid time {text:?}; include a time zone, as in 2026-07-01T12:00:00Z"))
    })
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Ls { topic, max } => {
                let admin = session.admin().await?;
                let page = admin.schedules(topic.clone(), max).await?;
                if let (Some(topic), 0) = (&topic, page.total) {
                    crate::unknown_topic::check(&admin, topic).await?;
                }
                session.output.list(&page.schedules, &["id", "topic", "delivery"], |schedule| {
                    row![schedule.id, schedule.topic, format_time(schedule.deliver_ts)]
                })?;
                match page.total.saturating_sub(page.schedules.len() as u64) {
                    0 => Ok(()),
                    more => session.output.text(format_args!("{more} more")),
                }
            }
            Self::Describe { id } => {
                let delayed = session.admin().await?.delayed_record(id).await?;
                let topic = &delayed.schedule.topic;
                let time = format_time(delayed.schedule.deliver_ts);
                let value = delayed.record.value.as_deref().map(String::from_utf8_lossy);
                let text = format!("{id} for {topic} at {time}: {}", value.unwrap_or_default());
                session.output.show(&DelayedJson::from(&delayed), text)
            }
            Self::Cancel { id } => {
                let in_time = session.admin().await?.cancel_schedule(id).await?;
                session.output.json(&json!({"id": id, "canceled": in_time}))?;
                if !in_time {
                    let text = format!("{id} was not canceled: it is no longer pending");
                    return Err(Failure::Negative(text).into());
                }
                session.output.text(format!("canceled {id}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negative_delay_is_zero() {
        for (text, ms) in [("5m", 300_000), ("0s", 0), ("-5m", 0)] {
            assert_eq!(parse_delay(text), Ok(ms), "{text}");
        }
        for bad in ["", "5", "-", "--5m", "soon"] {
            assert!(parse_delay(bad).is_err(), "{bad}");
        }
        assert!(
            parse_time("2026-07-01T12:00:00")
                .unwrap_err()
                .to_string()
                .contains("include a time zone")
        );
    }
}
