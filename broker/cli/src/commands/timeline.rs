//! `logmill timeline`: prints the events of one key.

use anyhow::bail;
use bytes::Bytes;
use logmill_model::{RecordSource, StartPosition, TopicName, parse_key};
use logmill_wire::{TimelineEvent, TimelineQuery};
use serde_json::json;

use crate::quantity::format_time;
use crate::{Output, Result, Session};

/// Show what happened to one key, across topics and deployments
///
/// Lists, newest first: the records with the key and their writers, every attempt, dead letters,
/// changes of module state, timers, and HTTP requests. It covers all that your token may read.
///
/// A search stops at a limit of events, bytes or time. It then prints the flags that continue it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill timeline customer-7\n  \
    logmill timeline customer-7 --topic orders --from -7d")]
pub(crate) struct Args {
    /// Record key; write a binary key as `b"\xff\x00"`
    #[arg(value_parser = parse_key)]
    key: Bytes,
    /// Search only this topic, and the deployments that read it; can be repeated
    #[arg(long = "topic", value_name = "TOPIC")]
    topics: Vec<TopicName>,
    /// Start of the time range: earliest, @TIME or -DURATION [default: 24 hours before its end]
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    from: Option<StartPosition>,
    /// Exclusive end of the time range: @TIME or -DURATION [default: now]
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    to: Option<StartPosition>,
    /// Stop after this many events, up to 1000; the events of one millisecond stay together
    #[arg(long, value_name = "N", default_value_t = TimelineQuery::EVENTS)]
    max: u32,
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { key, topics, from, to, max } = self;
        let query = TimelineQuery { key, topics, from, to, max: Some(max) };
        let admin = session.admin().await?;
        let page = admin.timeline(query.clone()).await?;
        if let Some(topic) = query.missing_topic(&page) {
            if let Some(error) = crate::unknown_topic::suggestion(&admin, topic).await {
                return Err(error);
            }
            bail!("topic {topic} does not exist; list topics with `logmill topic ls`");
        }

        let output = &mut session.output;
        for event in &page.events {
            show(output, event)?;
        }

        let since = format_time(page.next.unwrap_or(page.from));
        let found = if page.events.is_empty() { "no events" } else { "searched" };
        output.text(format!("{found} from {since} to {}", format_time(page.to)))?;
        for gap in &page.gaps {
            output.text(format!("incomplete: {gap}"))?;
        }
        if let Some(next) = page.next {
            let [from, to] = [page.from, next].map(StartPosition::Time);
            output.text(format!(
                "the search stopped at a limit; for earlier events, repeat it with --from {from} --to {to}"
            ))?;
        }
        output
            .json(&json!({"from": page.from, "to": page.to, "next": page.next, "gaps": page.gaps}))
    }
}

/// Prints one event, followed by indented lines with its values, notes and error text.
fn show(output: &mut Output, event: &TimelineEvent) -> Result<()> {
    let kind = &event.kind;
    let record = kind.record().map(|RecordSource { topic, partition, offset }| {
        format!("  [{topic}/{partition}@{offset}]")
    });
    let ts = format_time(event.ts);
    output.show(event, format!("{ts}  {}{}", kind.summary(), record.unwrap_or_default()))?;
    let value = match kind.values() {
        (Some(before), Some(after)) => Some(format!("{} -> {}", before.text(), after.text())),
        (Some(before), None) => Some(format!("was {}", before.text())),
        (None, after) => after.map(|after| after.text()),
    };
    let detail = kind.detail().unwrap_or_default().lines().map(str::to_owned);
    for line in value.into_iter().chain(kind.notes()).chain(detail) {
        output.text(format!("    {line}"))?;
    }
    Ok(())
}
