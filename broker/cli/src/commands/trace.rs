//! `logmill trace`: prints a record's lineage and each consumer's attempts.
//!
//! An *attempt* is one try of a deployment at a record, and its *verdict* is the outcome. A
//! *binding* copies records to other topics. A *late ack* arrived after its lease had expired.

use std::collections::{BTreeSet, HashSet, VecDeque};

use logmill_client::SubscribeOptions;
use logmill_model::{
    DeathHistory, DeploymentKind, DeploymentName, FailureReason, Offset, StartPosition, TopicName,
    counted,
};
use logmill_wire::{
    DeadLetterStatus, DecisionQuery, DeploymentDescription, Trace, TracedAttempt, TracedCopy,
    TracedDecision, TracedForwarding, TracedOutput, TracedSource, TracedVerdict, Waiting,
};
use serde_json::json;

use crate::commands::deployment::logs;
use crate::quantity::format_time;
use crate::{Output, Result, Session, terminal, usage};

/// Trace a record: each deployment's attempts and their outputs
///
/// Shows the records it was derived from, and follows its outputs and copies through other consumers
/// and bindings. Also shows consumers that have not processed it yet. Consumer groups, routers
/// and filters are not traced.
///
/// With --of, lists all records that a deployment has handled.
#[derive(Debug, clap::Args)]
#[command(
    override_usage = "logmill trace [OPTIONS] <TOPIC> <PARTITION> <OFFSET>\n       \
        logmill trace [OPTIONS] <TOPIC/PARTITION@OFFSET>\n       \
        logmill trace [OPTIONS] --of <NAME>",
    after_help = "Example:\n  logmill trace github.events 0 1200\n  \
        logmill trace github.events/0@1200\n  logmill trace --of triage --reason trap --from -1d"
)]
pub(crate) struct Args {
    /// Topic, or the record as other commands print it: TOPIC/PARTITION@OFFSET
    #[arg(required_unless_present = "of")]
    topic: Option<String>,
    /// Partition
    #[arg(requires = "offset")]
    partition: Option<u32>,
    /// Offset
    offset: Option<u64>,
    /// Also show what the deployments logged for the record, such as stack traces
    #[arg(long, conflicts_with = "of")]
    logs: bool,
    /// List the records that this deployment has handled
    #[arg(long, value_name = "NAME", conflicts_with = "topic")]
    of: Option<DeploymentName>,
    /// With --of, only those that this version has handled
    #[arg(long, requires = "of")]
    version: Option<u32>,
    /// With --of, only those that failed for this reason, such as trap
    #[arg(long, requires = "of")]
    reason: Option<FailureReason>,
    /// With --of, the start position: earliest, @TIME or -DURATION
    #[arg(long, requires = "of", value_name = "POSITION", allow_hyphen_values = true)]
    from: Option<StartPosition>,
}

/// The maximum number of downstream outputs and copies whose traces are printed.
const FOLLOWED_MAX: usize = 100;

impl Args {
    /// Returns the topic, partition and offset of the record to trace, which may be given as three
    /// arguments or as `TOPIC/PARTITION@OFFSET`.
    fn position(&self) -> Result<(TopicName, u32, Offset)> {
        let word = self.topic.as_deref().unwrap_or_default();
        let from_one_word = || {
            let (topic, position) = word.rsplit_once('/')?;
            let (partition, offset) = position.split_once('@')?;
            Some((topic, partition.parse().ok()?, offset.parse().ok()?))
        };
        let position = match (self.partition, self.offset) {
            (Some(partition), Some(offset)) => Some((word, partition, offset)),
            _ => from_one_word(),
        };

        let Some((topic, partition, offset)) = position else {
            return Err(usage(format!(
                "invalid record position {word:?}; use TOPIC PARTITION OFFSET or TOPIC/PARTITION@OFFSET"
            )));
        };
        Ok((topic.parse().map_err(usage)?, partition, Offset(offset)))
    }

    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        if let Some(name) = self.of {
            let from = self.from.unwrap_or(StartPosition::Earliest);
            let Self { version, reason, .. } = self;
            let query = DecisionQuery { name, version, reason, from, next: None, shard: None };
            return list(session, query).await;
        }

        let (topic, partition, offset) = self.position()?;
        let admin = session.admin().await?;
        crate::unknown_topic::check(&admin, &topic).await?;
        let trace = admin.trace(topic.clone(), partition, offset).await?;
        if let Err(error) =
            Box::pin(show_earlier_failures(session, &topic, partition, offset)).await
        {
            terminal::note(&format!("cannot read the history of the record: {error}"));
        }
        show(&mut session.output, &trace)?;
        if trace.attempts.is_empty() && trace.waiting.is_empty() {
            show_untraced(session, &topic, &trace).await?;
        }
        if self.logs {
            let names = trace.attempts.iter().map(|attempt| attempt.deployment.clone());
            for name in names.collect::<BTreeSet<_>>() {
                logs::show_for_record(session, name, &topic, partition, offset).await?;
            }
        }
        follow(session, &trace).await
    }
}

/// If a queue has routed the record to this topic after it failed, prints the failures that the
/// record's own headers list. Its lineage often cannot show them, since the earlier records have
/// been removed.
async fn show_earlier_failures(
    session: &mut Session,
    topic: &TopicName,
    partition: u32,
    offset: Offset,
) -> Result<()> {
    let client = session.client().await?;
    let deployments = client.admin().deployments().await?;
    if deployments.iter().all(|queue| queue.settings.dead_letter_route().is_none()) {
        return Ok(());
    }

    let options = SubscribeOptions::new(topic.clone()).partition(partition);
    let options = options.from(StartPosition::Offset(offset)).until_end();
    let mut records = client.subscribe(options).await?;
    let read = records.next().await.transpose()?.filter(|read| read.offset == offset);
    match read.and_then(|read| DeathHistory::from_record(&read.record)) {
        Some(history) => {
            session.output.text(format!("failed before, most recently first: {history}"))
        }
        None => Ok(()),
    }
}

/// Prints the outcome of each attempt that `query` selects, page by page.
async fn list(session: &mut Session, mut query: DecisionQuery) -> Result<()> {
    let admin = session.admin().await?;
    loop {
        let page = admin.decisions(query.clone()).await?;
        for decision in &page.decisions {
            let TracedDecision {
                topic,
                partition,
                offset,
                version,
                attempt,
                redriven,
                verdict,
                reason,
                ts,
            } = decision;
            let outcome = format_attempt(*attempt, *redriven, *verdict, *reason);
            let ts = format_time(*ts);
            let text = format!("{ts}  {topic}/{partition}@{offset}  v{version}{outcome}");
            session.output.show(decision, text)?;
        }
        session.output.flush()?;
        if page.next.is_none() {
            return Ok(());
        }
        query.next = page.next;
    }
}

/// Prints the attempts and copies of the record's outputs and copies, and of theirs in turn,
/// breadth first and for at most [`FOLLOWED_MAX`] records.
async fn follow(session: &mut Session, trace: &Trace) -> Result<()> {
    let admin = session.admin().await?;
    // Several bindings may lead to the same copy.
    let mut known = HashSet::new();
    let mut successors = |trace: &Trace| {
        let outputs = trace.attempts.iter().flat_map(|attempt| attempt.outputs.clone());
        let copies =
            trace.copies.iter().map(|copy| (copy.topic.clone(), copy.partition, copy.offset));
        outputs
            .filter_map(|output| Some((output.topic?, output.partition, output.offset?)))
            .chain(copies)
            .filter(|position| known.insert(position.clone()))
            .collect::<Vec<_>>()
    };

    // A copy that was dropped as a duplicate appears in the trace of each record on the way to it,
    // but is printed once.
    let is_dropped_copy = |attempt: &TracedAttempt| {
        attempt.verdict == TracedVerdict::Duplicate && !attempt.outputs.is_empty()
    };
    let mut dropped = trace.attempts.clone();
    dropped.retain(is_dropped_copy);

    let mut next: VecDeque<_> = successors(trace).into();
    for _ in 0..FOLLOWED_MAX {
        let Some((topic, partition, offset)) = next.pop_front() else { return Ok(()) };
        let trace = match admin.trace(topic.clone(), partition, offset).await {
            Ok(trace) => trace,
            Err(error) => {
                terminal::note(&format!("cannot follow {topic}/{partition}@{offset}: {error}"));
                continue;
            }
        };
        let record = json!({"topic": topic, "partition": partition, "offset": offset});
        let prefix = format!("{topic}/{partition}@{offset}: ");
        for attempt in &trace.attempts {
            if is_dropped_copy(attempt) {
                if dropped.contains(attempt) {
                    continue;
                }
                dropped.push(attempt.clone());
            }
            let mut object = serde_json::to_value(attempt)?;
            object["record"] = record.clone();
            session.output.json(&object)?;
            show_attempt(&mut session.output, attempt, &prefix)?;
        }
        for copy in &trace.copies {
            let text = format!("{prefix}{}", format_copy(copy));
            session.output.show(&json!({"copy": copy, "record": record}), text)?;
        }
        next.extend(successors(&trace));
    }
    if !next.is_empty() {
        session.output.text("there are more outputs; trace them by their positions")?;
    }
    Ok(())
}

fn format_copy(copy: &TracedCopy) -> String {
    let TracedCopy { deployment, topic, partition, offset } = copy;
    format!("copied to {topic}/{partition}@{offset} by binding {deployment}")
}

/// Formats a verdict, with its reason unless that only repeats it.
fn format_outcome(verdict: TracedVerdict, reason: Option<FailureReason>) -> String {
    match (verdict, reason) {
        (_, None) | (TracedVerdict::Retry, Some(FailureReason::Retry)) => verdict.to_string(),
        (_, Some(reason)) => format!("{verdict} ({reason})"),
    }
}

/// Formats an attempt's number and outcome, to follow the deployment's version in a line. A late
/// ack has no number, and neither has a record that the broker gave up without delivering it, such
/// as an expired one.
fn format_attempt(
    attempt: u32,
    is_redriven: bool,
    verdict: TracedVerdict,
    reason: Option<FailureReason>,
) -> String {
    let outcome = format_outcome(verdict, reason);
    let redriven = if is_redriven { " (redriven)" } else { "" };
    match reason {
        Some(reason) if reason.is_undelivered() => format!("{redriven}: {outcome}"),
        _ if attempt == TracedAttempt::LATE_ACK => format!("{redriven}: {outcome} (late ack)"),
        _ => format!(" attempt {attempt}{redriven}: {outcome}"),
    }
}

/// Describes why a deployment has no outcome for the record yet.
fn format_waiting(waiting: &Waiting) -> String {
    let Waiting { deployment, attempts, retry_at, leased_until, unselected, calling } = waiting;
    if *unselected {
        return format!("{deployment}: will drop this record, which does not match its expression");
    }
    if *calling {
        let attempt = attempts.saturating_add(1);
        return format!("{deployment}: attempt {attempt} waits for the result of its HTTP call");
    }
    if let Some(until) = leased_until {
        let attempt = attempts.saturating_add(1);
        return format!(
            "{deployment}: leased for attempt {attempt}, until {}",
            format_time(*until)
        );
    }
    let when = match retry_at {
        Some(at) => format!("next attempt at {}", format_time(*at)),
        None => "not handled yet".to_owned(),
    };
    format!("{deployment}: waiting after {}, {when}", counted(*attempts, "attempt"))
}

/// Prints an attempt as text, followed by its HTTP calls and outputs. `record` is a label with the
/// position of the attempt's record, which precedes the deployment's name. It is empty for the
/// record that the user has asked to trace.
fn show_attempt(output: &mut Output, traced: &TracedAttempt, record: &str) -> Result<()> {
    let TracedAttempt {
        deployment, version, attempt, redriven, verdict, reason, ts, outputs, ..
    } = traced;
    let outcome = format_attempt(*attempt, *redriven, *verdict, *reason);
    let ts = format_time(*ts);
    output.text(format!("{ts}  {record}{deployment} v{version}{outcome}"))?;
    for line in traced.call_lines() {
        output.text(format_args!("    {line}"))?;
    }
    for traced in outputs {
        let TracedOutput {
            delayed,
            http,
            duplicate,
            request,
            topic,
            partition,
            offset,
            forwarding,
        } = traced;
        let topic = topic.as_ref().map_or("a deleted topic", |topic| topic.as_str());
        output.text(match (request, offset) {
            (Some(request), _) if *http => format!("    made the HTTP request {request}"),
            _ if *http => "    made an HTTP request".to_owned(),
            _ if *delayed => "    delayed a record".to_owned(),
            (_, Some(offset)) if *duplicate => {
                format!("    dropped a duplicate of {topic}/{partition}@{offset}")
            }
            (_, Some(offset)) => format!("    wrote {topic}/{partition}@{offset}"),
            (_, None) => {
                let why = match forwarding {
                    Some(TracedForwarding::Pending) => "has not reached its shard yet",
                    Some(TracedForwarding::Unknown) => "could not be located in its shard",
                    None => "was removed",
                };
                format!("    wrote to {topic}/{partition}; the record {why}")
            }
        })?;
    }
    Ok(())
}

/// Prints the trace of the requested record: its sources, attempts and copies, and the deployments
/// that have yet to handle it.
fn show(output: &mut Output, trace: &Trace) -> Result<()> {
    for source in &trace.sources {
        let TracedSource { deployment, version, copied, topic, partition, offset } = source;
        let by = if *copied {
            format!("binding {deployment}")
        } else {
            format!("{deployment} v{version}")
        };
        let text = format!("made from {topic}/{partition}@{offset} by {by}");
        output.show(&json!({"source": source}), text)?;
    }
    for attempt in &trace.attempts {
        output.json(attempt)?;
        show_attempt(output, attempt, "")?;
    }
    for copy in &trace.copies {
        output.show(&json!({"copy": copy}), format_copy(copy))?;
    }
    for waiting in &trace.waiting {
        let mut object = json!({
            "deployment": waiting.deployment,
            "verdict": if waiting.unselected { "unselected" } else { "waiting" },
            "attempts": waiting.attempts,
            "retry_at": waiting.retry_at,
        });
        if let Some(until) = waiting.leased_until {
            object["leased_until"] = json!(until);
        }
        if waiting.calling {
            object["calling"] = true.into();
        }
        output.show(&object, format_waiting(waiting))?;
    }

    let retries = trace.attempts.iter().filter(|attempt| attempt.verdict == TracedVerdict::Retry);
    for name in retries.map(|attempt| &attempt.deployment).collect::<BTreeSet<_>>() {
        output.text(format_args!(
            "`logmill module logs {name}` shows why attempts have failed since the broker started"
        ))?;
    }
    if !trace.is_whole {
        output.text(
            "the trace may be incomplete: only the first decisions after the record were searched, or a link to another shard could not be followed",
        )?;
    }
    Ok(())
}

/// Explains why a record of `topic` has no attempts.
async fn show_untraced(session: &mut Session, topic: &TopicName, trace: &Trace) -> Result<()> {
    let mut readers = session.admin().await?.deployments().await?;
    readers.retain(|reader| reader.sources.contains(topic));
    let mut is_explained = trace.dead_letter.is_some() || !trace.copies.is_empty();
    for reader in readers {
        let kind = reader.kind();
        let DeploymentDescription { name, world, settings, .. } = reader;
        if world.has_lanes() {
            session.output.text(format!("{kind} {name} reads this topic, but has no recorded attempt at this record; `logmill module describe {name}` shows its progress"))?;
            is_explained = true;
        } else if matches!(settings.kind, DeploymentKind::Binding { .. }) && trace.copies.is_empty()
        {
            session.output.text(format!(
                "binding {name} reads this topic, but no copy of this record can be attributed to it"
            ))?;
            is_explained = true;
        }
    }
    if let Some(status) = trace.dead_letter {
        session.output.text(match status {
            DeadLetterStatus::Open => {
                "this dead letter is open; `logmill dlq redrive` reprocesses it".to_owned()
            }
            closed => format!("this dead letter is closed ({closed})"),
        })?;
    }
    if !is_explained {
        session.output.text("no consumer of this record was found")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_args::parse;

    #[test]
    fn an_unselected_record_is_not_shown_as_waiting() {
        let deployment = "q".parse().unwrap();
        let unselected = Waiting {
            deployment,
            attempts: 0,
            retry_at: None,
            leased_until: None,
            unselected: true,
            calling: false,
        };
        let expected = "q: will drop this record, which does not match its expression";
        assert_eq!(format_waiting(&unselected), expected);
    }

    #[test]
    fn a_lease_and_a_late_ack_are_not_shown_as_further_attempts() {
        let until = logmill_model::Timestamp(1000);
        let deployment = "q".parse().unwrap();
        let leased = Waiting {
            deployment,
            attempts: 0,
            retry_at: None,
            leased_until: Some(until),
            unselected: false,
            calling: false,
        };
        let expected = format!("q: leased for attempt 1, until {}", format_time(until));
        assert_eq!(format_waiting(&leased), expected);
        let late = format_attempt(TracedAttempt::LATE_ACK, false, TracedVerdict::Done, None);
        assert_eq!(late, ": done (late ack)");
    }

    #[test]
    fn a_record_is_named_by_its_parts_or_as_it_is_printed() {
        let position =
            |line: &str| parse::<Args>(line)?.position().map_err(|error| error.to_string());
        let expected = ("a.b".parse().unwrap(), 3, Offset(77));
        for line in ["a.b 3 77", "a.b/3@77"] {
            assert_eq!(position(line), Ok(expected.clone()), "{line}");
        }
        for line in ["a.b", "a.b 3", "a.b/3", "a.b/3 77", "a.b@77", "a.b/x@77", "a/b 3 77"] {
            assert!(position(line).is_err(), "{line}");
        }
    }
}
