//! `logmill dlq show`: prints dead letters with their causes.

use logmill_client::{ConsumedRecord, DeadLetterEntry};
use logmill_model::{DeadLetter, DeploymentName, HttpOutput, LaterFailure};
use logmill_wire::DeadLetterStatus;

use super::dead_letters::require_topic;
use super::reasons;
use crate::quantity::{counted, format_time};
use crate::record_json::PositionedRecord;
use crate::{Output, Result, Session, record_text, terminal};

/// Show a deployment's open dead letters
///
/// Long keys, headers and values are truncated; -o json prints them in full.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill dlq show triage --reason rejected --max 10")]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    /// Only dead letters whose first or latest failure has this reason
    #[arg(long, value_name = "R", value_parser = reasons())]
    reason: Option<String>,
    /// Maximum number of dead letters
    #[arg(long, value_name = "N")]
    max: Option<usize>,
    /// Include redriven and purged dead letters
    #[arg(long)]
    all: bool,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let client = session.client().await?;
        let deployment = client.admin().deployment(self.name.clone()).await?;
        Box::pin(require_topic(&client.admin(), &deployment)).await?;
        let topic = deployment.dlq().to_string();
        let mut dead_letters = client.dead_letters(&deployment).await?;

        let max = self.max.unwrap_or(usize::MAX);
        let mut shown = 0;
        while shown < max {
            let Some(dead_letter) = dead_letters.next().await? else { break };
            let is_wanted = self.all || dead_letter.status == DeadLetterStatus::Open;
            let cause = &dead_letter.cause;
            let has_reason = |reason: &String| {
                *reason == cause.reason || *reason == cause.clone().latest().reason
            };
            if is_wanted && self.reason.as_ref().is_none_or(has_reason) {
                show(&mut session.output, &topic, &dead_letter)?;
                shown += 1;
            }
        }
        if shown == 0 && max > 0 && !session.output.is_json() {
            terminal::note(&format!("{} has no matching dead letters", self.name));
        }
        Ok(())
    }
}

/// Prints a dead letter: its latest failure, its source, earlier failures from newest to oldest,
/// its HTTP calls, and an excerpt of its record.
fn show(output: &mut Output, topic: &str, dead_letter: &DeadLetterEntry) -> Result<()> {
    let DeadLetterEntry { consumed, cause, status } = dead_letter;
    if output.is_json() {
        let record = PositionedRecord::new(topic, consumed).with_dead_letter(cause, *status);
        return output.json(&record);
    }

    let ConsumedRecord { partition, offset, .. } = consumed;
    let DeadLetter { reason, detail, source, deployment, attempts, last_failed_ts, .. } =
        cause.clone().latest();
    let last = cause.history.last().and_then(|entry| LaterFailure::parse(entry));
    let version = last.as_ref().map_or(cause.version, |last| last.version);
    let at = format_time(last_failed_ts);
    let status = match status {
        DeadLetterStatus::Open => String::new(),
        status => format!("{}: ", status.as_str()),
    };
    let failure = format!("{reason} after {}: {detail}", counted(attempts, "attempt"));
    output.block(format_args!("{topic}/{partition}@{offset}  {at}  {status}{failure}"))?;

    let record = DeadLetter::original(&consumed.record);
    let source = match HttpOutput::from_record(&record) {
        Ok(request) if source.topic == HttpOutput::TOPIC => request.line_without_query(),
        _ => source.to_string(),
    };
    output
        .text(format_args!("  source {source}, dead-lettered by {deployment} version {version}"))?;

    // The last entry of the history was printed above.
    for later in cause.history.iter().rev().skip(usize::from(last.is_some())) {
        output.block(format_args!("  {}", later_failure(later)))?;
    }
    if last.is_some() {
        output.block(format_args!("  {}", first_failure(cause)))?;
    }
    for call in DeadLetter::calls(&consumed.record) {
        output.text(format_args!("  {call}"))?;
    }
    output.text(format_args!("  {}", record_text::excerpt(&record)))
}

fn first_failure(cause: &DeadLetter) -> String {
    let DeadLetter { reason, detail, deployment, version, .. } = cause;
    let at = format_time(cause.last_failed_ts);
    let attempts = counted(cause.attempts, "attempt");
    format!(
        "first failed {at} by {deployment} version {version}: {reason} after {attempts}: {detail}"
    )
}

/// Formats an entry of a dead letter's history, which records a failure after a redrive. One that
/// cannot be parsed is returned as it is.
fn later_failure(entry: &str) -> String {
    let Some(later) = LaterFailure::parse(entry) else { return entry.to_owned() };
    let LaterFailure { failed_ts, reason, deployment, version, attempts, detail, .. } = later;
    let at = format_time(failed_ts);
    let attempts = counted(attempts, "attempt");
    let why = if detail.is_empty() { String::new() } else { format!(": {detail}") };
    format!("failed again {at} by {deployment} version {version}: {reason} after {attempts}{why}")
}

#[cfg(test)]
mod tests {
    use logmill_model::{FailureReason, ModuleDigest, Offset, Record, RecordSource, Timestamp};

    use super::*;

    #[test]
    fn a_later_failure_reads_as_a_sentence() {
        let source = RecordSource { topic: "orders".into(), partition: 3, offset: Offset(77) };
        let digest = ModuleDigest([0; 32]);
        let dead_letter = DeadLetter {
            attempts: 4,
            last_failed_ts: Timestamp(1_700_000_000_123),
            ..DeadLetter::new(FailureReason::Rejected, "why", source, "triage", 2, digest)
        };
        let twice = dead_letter.attach_to(&dead_letter.attach_to(&Record::default()));
        let history = DeadLetter::from_record(&twice).unwrap().history;
        let expected = "failed again 2023-11-14T22:13:20.123Z by triage version 2: rejected after 4 attempts: why";
        assert_eq!(later_failure(&history[0]), expected);
        assert_eq!(later_failure("something else"), "something else");
    }
}
