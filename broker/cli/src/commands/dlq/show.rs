//! `logmill dlq show`: prints dead letters with their causes.

use std::collections::HashMap;

use logmill_client::{ConsumedRecord, DeadLetterEntry};
use logmill_model::{
    CauseGroup, CauseGroups, DeadLetter, DeploymentName, HttpOutput, LaterFailure, counted,
};
use logmill_wire::DeadLetterStatus;

use super::selection::{Filter, Selection};
use crate::output::row;
use crate::quantity::format_time;
use crate::record_json::PositionedRecord;
use crate::{Output, Result, Session, record_text, terminal};

/// The number of dead letters that are printed as examples of each cause.
const EXAMPLES_MAX: u64 = 3;
/// The maximum number of causes that are told apart. Dead letters with further causes are only
/// counted.
const CAUSES_MAX: usize = 1000;
/// The number of causes that are printed, beginning with the most frequent.
const CAUSES_SHOWN: usize = 20;

/// Show a deployment's open dead letters, grouped by cause
///
/// Prints a table of the 20 most frequent causes, and three dead letters of each. Two dead letters
/// have the same cause if their errors differ only in values, such as IDs and amounts.
///
/// With --cause, --key, --offset, --max or -o json, lists all selected dead letters instead. Long
/// keys, headers and values are truncated; -o json prints them in full.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill dlq show triage\n  \
    logmill dlq show triage --key customer-7\n  \
    logmill dlq show triage --reason rejected --max 10")]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    #[command(flatten)]
    filter: Filter,
    /// Maximum number of dead letters
    #[arg(long, value_name = "N")]
    max: Option<u64>,
    /// Include redriven and purged dead letters
    #[arg(long)]
    all: bool,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { name, filter, max, all } = self;
        let is_narrow = filter.has_offsets() || filter.needs_records() || max.is_some();
        // An offset names one dead letter, which the user wants to see whatever its status is.
        let includes_closed = all || filter.has_offsets();
        let mut selection = Selection::open(session.client().await?, &name, filter).await?;
        if includes_closed {
            selection.include_closed();
        }

        let output = &mut session.output;
        let found = if is_narrow || output.is_json() {
            Box::pin(list(output, &mut selection, max.unwrap_or(u64::MAX))).await?
        } else {
            Box::pin(show_by_cause(output, &mut selection)).await?
        };
        if found == 0 && max != Some(0) && !output.is_json() {
            terminal::note(&format!("{name} has no matching dead letters"));
        }
        Ok(())
    }
}

/// Prints up to `max` selected dead letters, and returns their number.
async fn list(output: &mut Output, selection: &mut Selection, max: u64) -> Result<u64> {
    let mut shown = 0;
    while shown < max
        && let Some(dead_letter) = selection.next_entry().await?
    {
        let topic = selection.topic.as_str();
        if output.is_json() {
            let DeadLetterEntry { consumed, cause, status } = &dead_letter;
            output
                .json(&PositionedRecord::new(topic, consumed).with_dead_letter(cause, *status))?;
        } else {
            describe(topic, &dead_letter).iter().try_for_each(|block| output.block(block))?;
        }
        shown += 1;
    }
    Ok(shown)
}

/// Prints a table of the causes of the selected dead letters, followed by examples of each. Returns
/// the number of selected dead letters.
async fn show_by_cause(output: &mut Output, selection: &mut Selection) -> Result<u64> {
    let mut groups = CauseGroups::new(CAUSES_MAX);
    // The text of the examples, by reason and cause. A whole record could take 16 MiB.
    let mut examples = HashMap::<(String, String), Vec<String>>::new();
    let mut total = 0;
    let progress = terminal::counter("dead letters read");
    while let Some(dead_letter) = selection.next_entry().await? {
        total += 1;
        progress.set_position(total);
        if let Some(group) = groups.add(&dead_letter.cause.clone().latest())
            && group.count <= EXAMPLES_MAX
        {
            let blocks = examples.entry((group.reason.clone(), group.cause.clone())).or_default();
            blocks.extend(describe(selection.topic.as_str(), &dead_letter));
        }
    }
    progress.finish_and_clear();

    let mut groups = groups.into_sorted();
    groups.truncate(CAUSES_SHOWN);
    if total > 1 {
        output.table(&["count", "reason", "cause"], groups.iter().map(cause_row))?;
        let others = total - groups.iter().map(|group| group.count).sum::<u64>();
        if others > 0 {
            output.text(format_args!("and {others} with other causes"))?;
        }
        output.text("")?;
    }

    let mut shown = 0;
    for CauseGroup { reason, cause, count, .. } in groups {
        shown += count.min(EXAMPLES_MAX);
        for block in examples.remove(&(reason, cause)).unwrap_or_default() {
            output.block(block)?;
        }
    }
    if shown < total {
        output.text("")?;
        output.text(format_args!(
            "{shown} of {total} dead letters are shown; for others, add --cause TEXT, --key KEY or --max N"
        ))?;
    }
    Ok(total)
}

/// Returns a group's row in the table of causes. If all its errors are equal, the row has their
/// values instead of placeholders.
fn cause_row(group: &CauseGroup) -> Vec<String> {
    let first_line = group.example.trim_start().lines().next().unwrap_or_default();
    let cause = if group.has_variants { &group.cause } else { first_line };
    row![group.count, group.reason, cause]
}

/// Describes a dead letter in [blocks](Output::block) of text: its latest failure, its source, earlier
/// failures from newest to oldest, its HTTP calls, and an excerpt of its record.
fn describe(topic: &str, dead_letter: &DeadLetterEntry) -> Vec<String> {
    let DeadLetterEntry { consumed, cause, status } = dead_letter;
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
    let mut blocks = vec![format!("{topic}/{partition}@{offset}  {at}  {status}{failure}")];

    let record = DeadLetter::original(&consumed.record);
    let source = match HttpOutput::from_record(&record) {
        Ok(request) if source.topic == HttpOutput::TOPIC => request.line_without_query(),
        _ => source.to_string(),
    };
    blocks.push(format!("  source {source}, dead-lettered by {deployment} version {version}"));

    if let Some(edited_ts) = DeadLetter::edited_ts(&consumed.record) {
        blocks.push(format!("  its value was edited at {}", format_time(edited_ts)));
    }

    // The last entry of the history is the first block.
    for later in cause.history.iter().rev().skip(usize::from(last.is_some())) {
        blocks.push(format!("  {}", later_failure(later)));
    }
    if last.is_some() {
        blocks.push(format!("  {}", first_failure(cause)));
    }
    for call in DeadLetter::calls(&consumed.record) {
        blocks.push(format!("  {call}"));
    }
    blocks.push(format!("  {}", record_text::excerpt(&record)));
    blocks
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
