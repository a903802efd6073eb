//! `logmill consume`: prints the records that a topic has now, or follows it.
//!
//! A *repair* reprocesses a module's past input, and writes *corrections* for the outputs that were
//! wrong. A module is *stale* while its input has corrections that no repair of its own has
//! applied. A *route-only* topic passes its records on to other topics, and stores none.

use std::convert::Infallible;
use std::pin::pin;
use std::time::{Duration, Instant};

use logmill_client::{
    Client, ConsumedRecord, Error, ErrorCode, SubscribeOptions, Subscriber, UnevaluatedRecords,
};
use logmill_model::{DeploymentName, GroupName, Offset, StartPosition, TopicName, counted};
use tokio::time::{sleep, timeout};

use crate::broker::Stop;
use crate::record_json::PositionedRecord;
use crate::{Output, Result, Session, record_text, terminal, unknown_topic, usage};

/// How long output is buffered, so that many records are written at once.
const BUFFER_TIME: Duration = Duration::from_millis(20);
/// The timeout of a request whose result is only needed for a warning or hint on stderr. It is also
/// how long the command waits without a record before it looks for the cause, such as an open
/// transaction.
const BLOCKED_TIME: Duration = Duration::from_secs(5);
/// The minimum time between two warnings about records that `--where` could not evaluate, with
/// `--follow`.
const WARNING_INTERVAL: Duration = Duration::from_secs(2);

/// Read a topic
///
/// Records are ordered within a partition; partitions are interleaved. A topic with more than about
/// 250 partitions is read in rounds, 64 partitions at a time. With --follow, partitions that are added
/// to the topic are read from their first record.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill consume orders --from latest -f\n  \
    logmill consume orders --partition 0 --from 100 --to 200 -o json\n  \
    logmill consume orders --from -15m\n  \
    logmill consume invoices --corrected\n  \
    logmill consume orders --group mailers -f\n  \
    logmill consume orders --from @2026-07-01T12:00:00Z --to @2026-07-01T14:00:00+02:00")]
pub(crate) struct Args {
    /// Topic to read
    topic: TopicName,
    /// Read only this partition
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
    /// Start position: earliest, latest, an offset, @TIME or -DURATION
    ///
    /// @TIME is the first record appended at or after that time, including a time zone:
    /// @2026-07-01T12:00:00Z or @2026-07-01T14:00:00+02:00. -DURATION is relative to the broker's
    /// clock: -15m (units: ms, s, m, h, d). All records in a batch have the same append time.
    #[arg(long, default_value = "earliest", value_name = "POSITION", allow_hyphen_values = true)]
    from: StartPosition,
    /// Stop before this offset or append time
    #[arg(long, value_name = "OFFSET|@TIME", value_parser = parse_end, allow_hyphen_values = true)]
    to: Option<StartPosition>,
    /// Maximum number of records
    #[arg(long, value_name = "N")]
    max: Option<u64>,
    /// Keep printing new records
    #[arg(short, long)]
    follow: bool,
    /// Read the records as repairs have corrected them
    ///
    /// Replaced records have their new content, retracted ones are left out, and added ones come
    /// where they would have been written. An added record has no offset, so it is shown as
    /// PARTITION@added; in JSON, `offset` has the ID of its correction. --where and --filter
    /// apply to the corrected records. To follow further corrections, read TOPIC.corrections.
    #[arg(long, conflicts_with_all = ["follow", "group"])]
    corrected: bool,
    /// Join this consumer group, and resume from its committed offsets
    ///
    /// A record is committed once it is printed. --from applies only to partitions without a
    /// committed offset.
    #[arg(long, value_name = "G", conflicts_with_all = ["partition", "to"])]
    group: Option<GroupName>,
    /// Print only records that match this deployed filter
    #[arg(long, value_name = "DEPLOYMENT")]
    filter: Option<DeploymentName>,
    /// Print only records for which this expression is true, e.g. 'value.amount > 100 && key != "test"'
    ///
    /// The CEL expression can use key, headers, value (as JSON) and topic. A missing field does not
    /// match. A record for which it cannot be decided, such as one that is not JSON, is omitted and
    /// counted in a warning on stderr.
    #[arg(long = "where", value_name = "CEL", conflicts_with = "filter")]
    expression: Option<String>,
}

fn parse_end(text: &str) -> Result<StartPosition> {
    match text.parse() {
        Ok(end @ (StartPosition::Offset(_) | StartPosition::Time(_))) => Ok(end),
        _ => Err(usage(format!(
            "invalid end position {text:?}; use an offset, or a time with its zone such as @2026-07-01T12:00:00Z"
        ))),
    }
}

impl Args {
    /// Whether `--from` or `--to` is an offset, which refers to a single partition.
    fn has_offset(&self) -> bool {
        [Some(self.from), self.to]
            .iter()
            .any(|position| matches!(position, Some(StartPosition::Offset(_))))
    }

    fn options(&self) -> SubscribeOptions {
        let mut options = SubscribeOptions::new(self.topic.clone()).from(self.from);
        if let Some(partition) = self.partition {
            options = options.partition(partition);
        }
        options = match self.to {
            Some(StartPosition::Offset(to)) => options.to(to),
            Some(StartPosition::Time(to)) => options.to_time(to),
            _ => options,
        };
        if let Some(group) = &self.group {
            options = options.group(group.clone());
        }
        if let Some(filter) = &self.filter {
            options = options.filter(filter.clone());
        }
        if let Some(expression) = &self.expression {
            options = options.matching(expression);
        }
        if self.corrected {
            options = options.corrected();
        }
        if self.follow { options } else { options.until_end() }
    }

    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        if self.max == Some(0) {
            return Ok(());
        }
        let client = if self.follow { session.follower().await? } else { session.client().await? };
        // Corrections can be read before the first repair has created their topic. The broker
        // creates it only for something that exists, and so never for a misspelled name.
        if self.topic.corrected_topic().is_none() {
            unknown_topic::check(&client.admin(), &self.topic).await?;
        }
        if self.has_offset() && self.partition.is_none() {
            let topic = &self.topic;
            let partitions = client.admin().topic(topic.clone()).await?.partitions.len();
            if partitions > 1 {
                return Err(usage(format!(
                    "{topic} has {partitions} partitions; an offset requires --partition"
                )));
            }
        }
        self.print(&mut session.output, &client).await
    }

    /// Opens the subscription at `from`. The topic may be unknown if it holds corrections, or if
    /// `logmill dev` has restarted. This then first reads its partition 0: a broker that creates
    /// topics on demand does so for such a read, but not when the client requests the partition
    /// count.
    async fn open(&self, client: &Client, from: StartPosition) -> Result<Subscriber> {
        match client.subscribe(self.options().from(from)).await {
            Err(Error::Rejected { code: ErrorCode::UnknownTopic, .. }) => {
                let first = SubscribeOptions::new(self.topic.clone()).partition(0).until_end();
                client.subscribe(first).await?.close().await;
                // All records of the new topic were produced after the command started.
                let from =
                    if from == StartPosition::Latest { StartPosition::Earliest } else { from };
                Ok(client.subscribe(self.options().from(from)).await?)
            }
            opened => Ok(opened?),
        }
    }

    /// Prints records until the end, `--max` or an interruption.
    async fn print(&self, output: &mut Output, client: &Client) -> Result<()> {
        let mut subscriber = self.open(client, self.from).await?;
        if self.corrected {
            self.warn_of_stale_stages(client).await;
        } else {
            self.warn_of_corrections(client).await;
        }

        let mut remaining = self.max.unwrap_or(u64::MAX);
        let mut interrupted = pin!(interrupted(self.group.is_some()));
        let mut warning = UnevaluatedWarning::new(self.follow);

        while remaining > 0 {
            let next = tokio::select! {
                biased;
                stopped = &mut interrupted => {
                    stopped?;
                    break;
                }
                next = next_record(output, &mut subscriber, &mut warning) => next?,
                never = self.watch_transactions(client) => match never {},
            };
            match next {
                // For example after a restart of `logmill dev`, whose data is temporary.
                Some(Err(Error::Rejected { code: ErrorCode::TopicReplaced, .. }))
                    if self.follow =>
                {
                    tracing::warn!(topic = %self.topic, "the topic was recreated; reading from the beginning");
                    warning.print(&subscriber);
                    warning = UnevaluatedWarning::new(self.follow);
                    subscriber = self.open(client, StartPosition::Earliest).await?;
                }
                Some(consumed) => {
                    let consumed = consumed.inspect_err(|_| warning.print(&subscriber))?;
                    show(output, &self.topic, &consumed)?;
                    remaining -= 1;
                }
                None => {
                    output.flush()?;
                    if let Some(note) = self.topic_note(client).await {
                        terminal::note(&note);
                    }
                    break;
                }
            }
        }

        output.flush()?;
        warning.print(&subscriber);
        subscriber.close().await;
        Ok(())
    }

    /// Warns about each stale module that writes the topic, directly or through other topics, as
    /// far as the token may see them.
    async fn warn_of_stale_stages(&self, client: &Client) {
        let admin = client.admin();
        let Ok(Ok(mut stages)) = timeout(BLOCKED_TIME, Box::pin(admin.deployments())).await else {
            return;
        };

        // Walk upstream. Removing each visited deployment ends the walk even in a cycle.
        let mut topics = vec![self.topic.clone()];
        while let Some(topic) = topics.pop() {
            for writer in stages
                .extract_if(.., |stage| stage.settings.outputs().any(|output| *output == topic))
            {
                if let Some(text) = writer.stale_text() {
                    terminal::note(&format!(
                        "warning: {} may still be wrong, since {} is stale: {text}",
                        self.topic, writer.name
                    ));
                }
                topics.extend(writer.sources);
            }
        }
    }

    /// Warns if the topic has corrections, which a read without `--corrected` ignores. A failure to
    /// describe the topic does not fail the command.
    async fn warn_of_corrections(&self, client: &Client) {
        let topic = &self.topic;
        let admin = client.admin();
        if let Ok(Ok(described)) = timeout(BLOCKED_TIME, Box::pin(admin.topic(topic.clone()))).await
            && described.corrections > 0
        {
            terminal::note(&format!(
                "warning: {topic} has {}, and is read as it was written; --corrected applies them",
                counted(described.corrections, "correction")
            ));
        }
    }

    /// Prints the [reason why no record arrives](Self::topic_note) whenever it changes. The caller
    /// drops this future when a record arrives.
    async fn watch_transactions(&self, client: &Client) -> Infallible {
        let mut reported = None;
        loop {
            sleep(BLOCKED_TIME).await;
            if let Some(note) = self.topic_note(client).await
                && reported.as_ref() != Some(&note)
            {
                terminal::note(&note);
                reported = Some(note);
            }
        }
    }

    /// Returns a hint about missing records, if the topic is route-only, or an open transaction
    /// holds them back in a requested partition. Also returns `None` if the topic cannot be
    /// described.
    async fn topic_note(&self, client: &Client) -> Option<String> {
        let topic = &self.topic;
        let admin = client.admin();
        let described = timeout(BLOCKED_TIME, Box::pin(admin.topic(topic.clone()))).await;
        let described = described.ok()?.ok()?;
        if described.policy.route_only {
            return Some(format!(
                "topic {topic} is route-only and stores no records; consume a topic that its bindings or routers write to"
            ));
        }

        let partitions = described.partitions;
        let is_requested = |partition: u32, first: Offset| {
            self.partition.is_none_or(|only| only == partition)
                && !matches!(self.to, Some(StartPosition::Offset(to)) if to <= first)
        };
        let mut blocked = partitions
            .iter()
            .filter_map(|found| Some((found.partition, found.stable_end?)))
            .filter(|(partition, first)| is_requested(*partition, *first));
        let (partition, first) = blocked.next()?;
        let others = match blocked.count() {
            0 => String::new(),
            more => format!(" ({} partitions in total)", more + 1),
        };
        Some(format!(
            "an open transaction blocks readers of {topic}/{partition} at offset {first}{others}; see `logmill status`"
        ))
    }
}

/// For a group member, waits for Ctrl-C or SIGTERM so that it can commit and leave. Otherwise never
/// completes, and the signal terminates the process.
async fn interrupted(is_member: bool) -> Result<()> {
    if !is_member {
        return std::future::pending().await;
    }
    Stop::on_signals()?.requested().await;
    Ok(())
}

/// Returns the subscriber's next record or error, or `None` at its end. Flushes the output before
/// a longer wait. The outer error is a failure to write the output.
async fn next_record(
    output: &mut Output,
    subscriber: &mut Subscriber,
    warning: &mut UnevaluatedWarning,
) -> Result<Option<Result<ConsumedRecord, Error>>> {
    warning.print_if_due(subscriber);
    if let Ok(next) = timeout(BUFFER_TIME, subscriber.next()).await {
        return Ok(next);
    }
    output.flush()?;
    loop {
        warning.print_if_due(subscriber);
        if let Ok(next) = timeout(WARNING_INTERVAL, subscriber.next()).await {
            return Ok(next);
        }
    }
}

/// Warns on stderr about the number of records that `--where` could not evaluate, and so omitted.
struct UnevaluatedWarning {
    /// The number of records that the last warning reported.
    reported: u64,
    /// The earliest time of the next warning. `None` without `--follow`, which warns only once, at
    /// the end.
    due: Option<Instant>,
}

impl UnevaluatedWarning {
    fn new(is_following: bool) -> Self {
        Self { reported: 0, due: is_following.then(Instant::now) }
    }

    fn print_if_due(&mut self, subscriber: &Subscriber) {
        if self.due.is_some_and(|due| due <= Instant::now()) {
            self.print(subscriber);
        }
    }

    /// Prints the total number of omitted records, if it has grown since the last warning.
    fn print(&mut self, subscriber: &Subscriber) {
        let Some(records) = subscriber.unevaluated() else { return };
        if records.count <= self.reported {
            return;
        }

        let UnevaluatedRecords { count, first_partition, first_offset, first_error, .. } = records;
        terminal::note(&format!(
            "warning: omitted {} that --where could not evaluate; the first is {first_partition}@{first_offset}: {}",
            counted(*count, "record"),
            terminal::escaped(first_error)
        ));
        self.reported = *count;
        if let Some(due) = &mut self.due {
            *due = Instant::now() + WARNING_INTERVAL;
        }
    }
}

fn show(output: &mut Output, topic: &TopicName, consumed: &ConsumedRecord) -> Result<()> {
    if output.is_json() {
        return output.json(&PositionedRecord::new(topic.as_str(), consumed));
    }
    let ConsumedRecord { partition, offset, record, .. } = consumed;
    let record = record_text::format_record(record);
    if logmill_model::Correction::is_added_id(*offset) {
        return output.text(format_args!("{partition}@added  {record}"));
    }
    output.text(format_args!("{partition}@{offset}  {record}"))
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, Timestamp};

    use super::*;
    use crate::test_args::parse;

    fn options() -> SubscribeOptions {
        SubscribeOptions::new("t".parse().unwrap()).from(StartPosition::Earliest)
    }

    #[test]
    fn stops_at_durable_end_unless_following() {
        for (line, expected) in [
            ("t", options().until_end()),
            ("t -f", options()),
            ("t --follow", options()),
            ("t --from latest -f", options().from(StartPosition::Latest)),
            ("t --from -15m", options().from(StartPosition::Ago(900_000)).until_end()),
            (
                "t --from @1970-01-01T00:00:01Z --to @1970-01-01T00:00:02Z",
                options()
                    .from(StartPosition::Time(Timestamp(1000)))
                    .to_time(Timestamp(2000))
                    .until_end(),
            ),
            (
                "t --partition 2 --from 7 --to 9 --filter f",
                options()
                    .partition(2)
                    .from(StartPosition::Offset(Offset(7)))
                    .to(Offset(9))
                    .filter("f".parse().unwrap())
                    .until_end(),
            ),
            ("t --where key==null", options().matching("key==null").until_end()),
        ] {
            assert_eq!(parse::<Args>(line).unwrap().options(), expected, "{line}");
        }
    }

    #[test]
    fn offsets_are_distinguished_from_other_positions() {
        for (line, names) in [
            ("t", false),
            ("t --from latest", false),
            ("t --from -15m", false),
            ("t --to @2026-07-01T12:00:00Z", false),
            ("t --from 0", true),
            ("t --to 1", true),
        ] {
            assert_eq!(parse::<Args>(line).unwrap().has_offset(), names, "{line}");
        }
        for bad in [
            "t --from -1",
            "t --to latest",
            "t --to -15m",
            "t --to @2026-07-01",
            "t --from @x",
            "t --max x",
            "t --group g --partition 1",
        ] {
            assert!(parse::<Args>(bad).is_err(), "{bad}");
        }
    }
}
