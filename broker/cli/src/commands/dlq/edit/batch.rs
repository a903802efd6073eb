//! Edits a selection of dead letters through a program, in two steps.
//!
//! The first step runs the program on each value, stores the new values in a temporary file, and
//! prints a preview. The second step, after the user's confirmation, sends exactly those values to the
//! broker. So the program runs only once for each dead letter, and nothing changes before it has run
//! for all.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use logmill_client::{Admin, DeadLetterEdit, DeadLetterEntry, Error, ErrorCode, Offset};
use logmill_model::{DeadLetter, FailureReason, HttpOutput, Record, World, counted};
use serde::Serialize;

use super::program::{Program, Transformed};
use crate::commands::dlq::partial::{until_interrupted, with_progress};
use crate::commands::dlq::selection::Selection;
use crate::confirm::ConfirmFlag;
use crate::json_diff::changed_fields;
use crate::{Output, Result, Session, record_text, terminal};

/// The number of changed dead letters that the preview shows.
const PREVIEWS_MAX: usize = 5;
/// The context of an error of the temporary file.
const TEMPORARY_FILE_FAILED: &str = "cannot keep the new values in a temporary file";

/// The flags of `logmill dlq edit` that apply to a selection.
#[derive(Clone, Copy)]
pub(super) struct Options {
    pub(super) dry_run: bool,
    /// Whether to change a dead letter that was already edited, and not redriven since.
    pub(super) again: bool,
    pub(super) confirm: ConfirmFlag,
}

/// The result of editing a selection, as `-o json` prints it.
#[derive(Debug, Default, Serialize)]
struct Report {
    deployment: String,
    /// The number of dead letters that were edited, or would be in a dry run.
    edited: u64,
    /// The number of dead letters for which the program has printed the same value.
    unchanged: u64,
    /// The number of dead letters that were left alone for one of the `reasons`.
    skipped: u64,
    /// The number of skipped dead letters by reason.
    reasons: BTreeMap<&'static str, u64>,
    /// The number of dead letters on which the program has failed, or whose edit the broker has
    /// rejected.
    failed: u64,
    /// The position and the error of the first dead letter that has `failed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    first_failure: Option<String>,
    dry_run: bool,
}

/// The new values that wait for the user's confirmation.
struct Pending {
    /// The values, one after another. They are not kept in memory, since each may take 16 MiB.
    file: File,
    /// The partition and offset of each dead letter, and the length of its new value.
    edits: Vec<(u32, Offset, usize)>,
}

/// Edits the selected dead letters through `program`, and prints the result. Fails at the end if the
/// program or the broker has failed on any of them.
pub(super) async fn edit_all(
    session: &mut Session,
    mut selection: Selection,
    program: &Program,
    options: Options,
) -> Result<()> {
    let admin = session.admin().await?;
    let output = &mut session.output;
    let name = selection.deployment.name.clone();
    let Options { dry_run, again, confirm } = options;
    let mut report = Report { deployment: name.to_string(), dry_run, ..Report::default() };

    let pending = Box::pin(prepare(output, &mut selection, program, again, &mut report)).await?;
    let count = pending.edits.len() as u64;
    report.show_unedited(output)?;

    if dry_run {
        report.edited = count;
    } else if count > 0 {
        output.flush()?;
        confirm.require(&format!("edit {} of {name}", counted(count, "dead letter")))?;
        let sending = Box::pin(send(&admin, &selection, pending, &mut report));
        let sent = until_interrupted(sending).await;
        sent.map_err(|error| with_progress(error, "edited", report.edited))?;
    }

    let what = if dry_run { "would be edited" } else { "edited" };
    output.show(&report, format_args!("{what}: {} of {}", report.edited, selection.topic))?;
    if !dry_run && report.edited > 0 {
        output.text(format_args!("`logmill dlq redrive {name}` processes them again"))?;
        if !selection.deployment.stream_lanes.is_empty() {
            output.text(format_args!(
                "if their windows have closed, run `logmill replay {name} --from POSITION --apply` instead"
            ))?;
        }
    }
    if let Some(first) = &report.first_failure {
        bail!(
            "{} could not be edited; the first is {first}",
            counted(report.failed, "dead letter")
        );
    }
    Ok(())
}

/// Runs the program on each selected dead letter, and prints the first changes. Returns the new values,
/// and counts all other dead letters in `report`.
async fn prepare(
    output: &mut Output,
    selection: &mut Selection,
    program: &Program,
    again: bool,
    report: &mut Report,
) -> Result<Pending> {
    let file = tempfile::tempfile().context(TEMPORARY_FILE_FAILED)?;
    let mut pending = Pending { file, edits: Vec::new() };
    let progress = terminal::counter("dead letters read");
    while let Some(DeadLetterEntry { consumed, cause: failure, .. }) =
        selection.next_entry().await?
    {
        progress.inc(1);
        let position = format!("{}/{}@{}", selection.topic, consumed.partition, consumed.offset);
        let record = &consumed.record;
        if may_have_arrived(selection.deployment.world, record, &failure) {
            report.skip("an HTTP request may have arrived, and its receiver would get another one");
            continue;
        }
        let Some(old) = &record.value else {
            report.skip("the record is a tombstone, which has no value");
            continue;
        };

        match program.transform(old).await? {
            Transformed::Unchanged => report.unchanged += 1,
            Transformed::Empty => report.skip("the program printed nothing"),
            Transformed::Failed(why) => {
                report.fail(format!("{position}: the program failed: {why}"))
            }
            // Repeating an interrupted command must not apply a change such as `.cents *= 100` twice.
            Transformed::Changed(_) if !again && is_edited(record, &failure) => {
                report.skip("already edited and not redriven; --again changes them once more");
            }
            Transformed::Changed(new) => {
                if pending.edits.len() < PREVIEWS_MAX {
                    preview(output, &position, old, &new)?;
                }
                pending.file.write_all(&new).context(TEMPORARY_FILE_FAILED)?;
                pending.edits.push((consumed.partition, consumed.offset, new.len()));
            }
        }
    }
    progress.finish_and_clear();

    for _ in 0..selection.not_open {
        report.skip("already redriven or purged");
    }
    if pending.edits.len() > PREVIEWS_MAX {
        output.text(format_args!("and {} more", pending.edits.len() - PREVIEWS_MAX))?;
    }
    Ok(pending)
}

/// Whether a dead letter has an HTTP request that may have had an effect. A changed value would send a
/// second request that contradicts it. `failure` is stored in the headers of `record`.
fn may_have_arrived(world: World, record: &Record, failure: &DeadLetter) -> bool {
    if world == World::Webhook {
        // The broker does not track a webhook's tries, so only a rejection of the first one is certain.
        let is_rejected = failure.reason == FailureReason::Rejected.as_str();
        return !(is_rejected && failure.attempts == 1 && failure.history.is_empty());
    }
    HttpOutput::may_have_arrived(record)
        || failure.reason == FailureReason::Retracted.as_str()
        || DeadLetter::lists_pinned_call(record)
}

/// Whether a dead letter was edited after its latest failure. `failure` is stored in the headers of
/// `record`.
fn is_edited(record: &Record, failure: &DeadLetter) -> bool {
    let failed_ts = failure.clone().latest().last_failed_ts;
    DeadLetter::edited_ts(record).is_some_and(|edited_ts| edited_ts >= failed_ts)
}

/// Prints the fields that change in a JSON value, or else the old and the new value.
fn preview(output: &mut Output, position: &str, old: &Bytes, new: &Bytes) -> Result<()> {
    let excerpt = record_text::excerpt_of;
    let lines = match changed_fields(old, new) {
        Some(fields) => fields.into_iter().map(|field| excerpt(&field.into())).collect(),
        None => vec![format!("- {}", excerpt(old)), format!("+ {}", excerpt(new))],
    };
    output.block(format_args!("{position}:\n{}", lines.join("\n")))
}

/// Sends the new values to the broker, and counts the results in `report`.
async fn send(
    admin: &Admin,
    selection: &Selection,
    mut pending: Pending,
    report: &mut Report,
) -> Result<()> {
    let (name, topic) = (&selection.deployment.name, &selection.topic);
    pending.file.rewind().context(TEMPORARY_FILE_FAILED)?;
    let progress = terminal::counter("dead letters edited");
    for (partition, offset, length) in pending.edits {
        let mut value = vec![0; length];
        pending.file.read_exact(&mut value).context(TEMPORARY_FILE_FAILED)?;
        let edit = DeadLetterEdit { name: name.clone(), partition, offset };
        match admin.edit_dead_letter(edit, value.into()).await {
            Ok(_) => report.edited += 1,
            // This dead letter is superseded, or someone has redriven or purged it meanwhile.
            Err(Error::Rejected { code: ErrorCode::BadRequest, text, .. }) => {
                report
                    .fail(format!("{topic}/{partition}@{offset}: the broker rejected it: {text}"));
            }
            Err(error) => return Err(error.into()),
        }
        progress.set_position(report.edited);
    }
    Ok(())
}

impl Report {
    fn skip(&mut self, why: &'static str) {
        self.skipped += 1;
        *self.reasons.entry(why).or_default() += 1;
    }

    fn fail(&mut self, why: String) {
        self.failed += 1;
        self.first_failure.get_or_insert(why);
    }

    /// Prints how many of the selected dead letters stay as they are, and why.
    fn show_unedited(&self, output: &mut Output) -> Result<()> {
        if self.unchanged > 0 {
            output.text(format_args!("{} unchanged", self.unchanged))?;
        }
        for (why, count) in &self.reasons {
            output.text(format_args!("{count} skipped: {why}"))?;
        }
        if let Some(first) = &self.first_failure {
            output.block(format_args!("{} failed, such as {first}", self.failed))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Header, ModuleDigest, RecordSource, Timestamp};

    use super::*;

    fn failure(reason: FailureReason, attempts: u32, at: u64) -> DeadLetter {
        let source = RecordSource { topic: "in".into(), partition: 0, offset: Offset(0) };
        DeadLetter {
            attempts,
            last_failed_ts: Timestamp(at),
            ..DeadLetter::new(reason, "why", source, "d", 1, ModuleDigest([0; 32]))
        }
    }

    #[test]
    fn a_request_that_may_have_had_an_effect_is_recognized() {
        use FailureReason::{Error, Rejected, Retracted, Retry};
        let plain = Record::default();
        let mut uncertain = Record::default();
        uncertain.headers.push(Header::new(HttpOutput::MAY_HAVE_ARRIVED_HEADER, "true"));
        let mut pinned = Record::default();
        DeadLetter::set_calls(&mut pinned, &format!("charge{}", DeadLetter::PINNED_LABEL));

        for (case, world, record, reason, attempts, expected) in [
            ("a record", World::Consumer, &plain, Error, 5, false),
            ("a request that timed out", World::Consumer, &uncertain, Retry, 5, true),
            ("a retracted request", World::Consumer, &plain, Retracted, 0, true),
            ("a pinned call", World::Consumer, &pinned, Error, 5, true),
            ("a rejected webhook", World::Webhook, &plain, Rejected, 1, false),
            ("a webhook with an earlier try", World::Webhook, &plain, Rejected, 2, true),
            ("a failed webhook", World::Webhook, &plain, Retry, 1, true),
        ] {
            let failure = failure(reason, attempts, 0);
            assert_eq!(may_have_arrived(world, record, &failure), expected, "{case}");
        }
    }

    #[test]
    fn an_edit_counts_until_the_record_fails_again() {
        let is_edited =
            |record: &Record| is_edited(record, &DeadLetter::from_record(record).unwrap());
        let failed = failure(FailureReason::Error, 1, 10).attach_to(&Record::default());
        let edited = DeadLetter::edited(&failed, "new".into(), Offset(0), Timestamp(20));
        let failed_again = failure(FailureReason::Error, 1, 30).attach_to(&edited);
        assert_eq!([&failed, &edited, &failed_again].map(is_edited), [false, true, false]);
    }
}
