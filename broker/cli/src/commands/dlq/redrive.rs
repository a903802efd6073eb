//! `logmill dlq redrive`: sends dead letters back to their deployment.
//!
//! Dead letters are sent to the broker in batches, in the order of their original records. A
//! *lane*, which processes one partition for the deployment, accepts as many as it has capacity
//! for. The rest are sent later, while other lanes continue. The redriven status is durable, so
//! rerunning an interrupted command resumes it.
//!
//! An *impact* is a risk of redriving, such as a repeated HTTP call, that needs the user's consent.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use anyhow::ensure;
use indicatif::ProgressBar;
use itertools::Itertools as _;
use logmill_client::{
    Admin, DeadLetterSummary, DeadLettersMarked, DeploymentStatus, Offset, SkippedDeadLetters,
};
use logmill_model::limits::DEAD_LETTERS_MAX;
use logmill_model::{ChangedCalls, DeploymentName, FailureReason, TopicName, World};
use logmill_wire::{Mode, RepairImpact, ops};
use serde::Serialize;
use tokio::time::sleep;

use super::partial::{until_interrupted, with_progress};
use super::rate::Rate;
use super::selection::{Filter, Selection};
use crate::confirm::impact_parser;
use crate::quantity::parse_rate;
use crate::{Output, Result, Session, terminal, usage};

/// The delay before sending dead letters again whose lanes were full.
const ROOM_WAIT: Duration = Duration::from_millis(100);

/// Send dead letters back to their deployment
///
/// The deployment receives the original record as a first attempt. A module handles it before later
/// unprocessed records with the same key. Each dead letter that exists when the command starts is
/// redriven once. A paused deployment processes them once it is resumed.
///
/// A dead letter whose record was processed again after a reset is superseded, and is purged
/// instead. It is skipped and stays open if its record is still pending in the deployment, or if the
/// broker cannot tell whether it was processed again.
///
/// An HTTP request that a repair has withheld is redriven only with --reason unsent or --reason
/// conflicting. A conflicting request also needs consent.
///
/// So does a probable duplicate, such as a record that has failed longer ago than the module's
/// idempotency window: if its event was sent again since, it would count twice. Without --accept
/// probable-duplicates, it is skipped and stays open.
///
/// A record keeps the responses to its unsafe HTTP calls, so a redrive never sends those twice. If
/// the module now makes such a call differently, the record becomes the dead letter call-changed.
/// Restore the call and redrive again, or decide with --calls.
///
/// The command is not atomic. If it is interrupted, it reports how many were redriven; run it again
/// for the rest.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill dlq redrive triage\n  \
    logmill dlq redrive triage --reason rejected --dry-run\n  \
    logmill dlq redrive triage --rate 100/s")]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    #[command(flatten)]
    filter: Filter,
    /// Maximum dead letters per second [default: no limit]
    #[arg(long, value_name = "N/s", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Show what would be redriven, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Redrive even if the record was processed again after a reset; requires --offset
    #[arg(long, requires = "offsets")]
    force: bool,
    /// For call-changed dead letters: keep the recorded responses, or forget them and send the calls again
    #[arg(long, value_name = "keep|forget")]
    calls: Option<ChangedCalls>,
    /// Accept an impact, instead of being asked for it
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = impact_parser(&RepairImpact::OF_REDRIVE))]
    accept: Vec<RepairImpact>,
}

/// The result of a redrive, as `-o json` prints it.
#[derive(Debug, Default, Serialize)]
struct Report {
    deployment: String,
    /// The number of dead letters that were redriven, or would be in a dry run.
    redriven: u64,
    /// The number of dead letters that were already redriven or purged.
    not_open: u64,
    /// The number of dead letters that were purged instead, because their records were processed
    /// again after a reset.
    superseded: u64,
    /// The number of dead letters that cannot be redriven.
    skipped: u64,
    /// The number of dead letters that are left for a repetition of the command, because the
    /// deployment is paused or failed and its lanes are full.
    left: u64,
    /// The number of skipped dead letters by reason. If others could not be sent because the
    /// deployment is paused or failed, that reason appears too, with the count 0.
    reasons: BTreeMap<String, u64>,
    dry_run: bool,
}

/// The state of a running redrive.
struct Work {
    admin: Admin,
    name: DeploymentName,
    force: bool,
    /// The failure reason by which `--reason` has selected the dead letters.
    reason: Option<FailureReason>,
    changed_calls: Option<ChangedCalls>,
    accepted: BTreeSet<RepairImpact>,
    /// The impacts that the user has been asked about.
    asked: BTreeSet<RepairImpact>,
    rate: Rate,
    report: Report,
    progress: ProgressBar,
    /// The broker's latest explanation of why a lane accepts no more dead letters.
    wait_reason: String,
    /// Whether the note that the command waits for a full lane has been printed.
    has_noted: bool,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { name, filter, rate, dry_run, force, calls, accept } = self;
        let client = session.client().await?;
        let admin = client.admin();
        let is_named = filter.has_offsets();
        let reason = filter.reason();
        let mut selection = Selection::open(client, &name, filter).await?;

        let report = Report { deployment: name.to_string(), dry_run, ..Report::default() };
        let mut work = Work {
            admin,
            name,
            force,
            reason,
            changed_calls: calls,
            accepted: accept.into_iter().collect(),
            asked: BTreeSet::new(),
            rate: Rate::new(if dry_run { None } else { rate }),
            report,
            progress: terminal::counter("dead letters redriven"),
            wait_reason: String::new(),
            has_noted: false,
        };

        let result = until_interrupted(Box::pin(work.redrive_all(&mut selection))).await;
        work.progress.finish_and_clear();
        let mut report = work.report;
        report.not_open += selection.not_open;
        if let Err(error) = result {
            return Err(if dry_run {
                error
            } else {
                with_progress(error, "redriven", report.redriven)
            });
        }
        show(&mut session.output, &report, &selection.topic)?;
        report.ensure_done(is_named)
    }
}

impl Work {
    /// Redrives all selected dead letters, a batch at a time, until the deployment can accept no
    /// more.
    async fn redrive_all(&mut self, selection: &mut Selection) -> Result<()> {
        let mut has_warned = false;
        while self.report.left == 0
            && let Some((partition, dead_letters)) = selection.next_batch().await?
        {
            if !has_warned
                && dead_letters.iter().any(|dead_letter| selection.deployment.is_late(dead_letter))
            {
                has_warned = true;
                terminal::note(&format!(
                    "warning: some records are behind the watermark, so their windows may have closed; `logmill replay {} --from POSITION --apply` processes them at their original position instead",
                    self.name
                ));
            }
            for dead_letter in &dead_letters {
                self.ask_for_consent(dead_letter)?;
            }
            self.redrive(partition, dead_letters).await?;
        }
        Ok(())
    }

    /// If redriving this dead letter has an impact, prompts for consent, once per kind of impact.
    /// Without consent, the broker skips all dead letters with that impact.
    ///
    /// Without a terminal, a missing `--accept` is a usage error, except that probable duplicates
    /// are merely skipped.
    fn ask_for_consent(&mut self, dead_letter: &DeadLetterSummary) -> Result<()> {
        if self.reason == Some(FailureReason::Conflicting) {
            let risk = "has the record key of a wrong request that may have succeeded";
            self.ask_about(RepairImpact::ConflictingRequests, risk, dead_letter.offset)?;
        }
        if dead_letter.probable_duplicate {
            let risk = "may count twice, since the broker cannot tell whether its event has had its effects already";
            self.ask_about(RepairImpact::ProbableDuplicates, risk, dead_letter.offset)?;
        }
        if self.changed_calls == Some(ChangedCalls::Forget) {
            let risk = "has sent a call whose effect may be repeated";
            self.ask_about(RepairImpact::RepeatedCalls, risk, dead_letter.offset)?;
        }
        Ok(())
    }

    /// Prompts for consent to one `impact` of the dead letter at `offset`, unless that is settled.
    fn ask_about(&mut self, impact: RepairImpact, risk: &str, offset: Offset) -> Result<()> {
        if self.accepted.contains(&impact) || self.report.dry_run || !self.asked.insert(impact) {
            return Ok(());
        }

        let name = &self.name;
        let risk =
            format!("the dead letter at offset {offset} (see `logmill dlq show {name}`) {risk}");
        if terminal::is_interactive() {
            let question = format!("Warning: {risk}. Redrive it and those like it?");
            if self.progress.suspend(|| terminal::ask(&question))? {
                self.accepted.insert(impact);
            }
        } else if impact != RepairImpact::ProbableDuplicates {
            return Err(usage(format!(
                "{risk}; to redrive it and those like it, pass --accept {impact}"
            )));
        }
        Ok(())
    }

    /// Redrives dead letters of one partition of the dead-letter topic, and retries those whose
    /// lanes are full. Gives up on them if there is no progress and the deployment is paused or
    /// failed.
    async fn redrive(
        &mut self,
        partition: u32,
        mut dead_letters: Vec<DeadLetterSummary>,
    ) -> Result<()> {
        loop {
            let before = dead_letters.len();
            dead_letters = self.send_once(partition, dead_letters).await?;
            if dead_letters.is_empty() {
                return Ok(());
            }
            if dead_letters.len() == before && self.is_halted().await? {
                self.report.left += dead_letters.len() as u64;
                return Ok(());
            }
            sleep(ROOM_WAIT).await;
            self.rate.restart();
        }
    }

    /// Requests the redrive of each dead letter at most once, and returns those whose lanes are
    /// full, in order.
    async fn send_once(
        &mut self,
        partition: u32,
        dead_letters: Vec<DeadLetterSummary>,
    ) -> Result<Vec<DeadLetterSummary>> {
        let mut waiting = Vec::new();
        // Once a lane is full, its later dead letters wait too, so that they keep their order.
        let mut full = HashSet::<(String, u32)>::new();
        let lane =
            |summary: &DeadLetterSummary| (summary.source.topic.clone(), summary.source.partition);
        let mut dead_letters = dead_letters.into_iter().peekable();
        while dead_letters.peek().is_some() {
            let max = self.rate.due(DEAD_LETTERS_MAX).await;
            let mut chunk = Vec::new();
            while chunk.len() < max
                && let Some(dead_letter) = dead_letters.next()
            {
                if full.contains(&lane(&dead_letter)) {
                    waiting.push(dead_letter);
                } else {
                    chunk.push(dead_letter);
                }
            }

            let marked = self.request(partition, &chunk).await?;
            let no_room = offsets(&marked.no_room);
            if let Some(group) = marked.no_room.first() {
                self.wait_reason.clone_from(&group.why);
            }
            for dead_letter in chunk {
                if no_room.contains(&dead_letter.offset) {
                    full.insert(lane(&dead_letter));
                    waiting.push(dead_letter);
                }
            }
        }
        Ok(waiting)
    }

    /// Sends one redrive request for `chunk`, and adds its result to the report and the rate limit.
    async fn request(
        &mut self,
        partition: u32,
        chunk: &[DeadLetterSummary],
    ) -> Result<DeadLettersMarked> {
        if chunk.is_empty() {
            return Ok(DeadLettersMarked::default());
        }
        let Self { admin, name, force, report, .. } = &*self;
        let redrive = ops::DlqRedrive {
            name: name.clone(),
            partition,
            offsets: chunk.iter().map(|dead_letter| dead_letter.offset).collect(),
            mode: if report.dry_run { Mode::DryRun } else { Mode::default() },
            force: *force,
            reason: self.reason,
            accept: self.accepted.clone(),
            changed_calls: self.changed_calls,
        };
        let marked = admin.mark_dead_letters(redrive).await?;
        self.rate.count(marked.marked);
        self.report.add(&marked);
        self.progress.set_position(self.report.redriven);
        Ok(marked)
    }

    /// Returns whether the deployment is paused or failed, so that waiting for room in its lanes
    /// would not help. Otherwise prints once why the command waits.
    async fn is_halted(&mut self) -> Result<bool> {
        let name = &self.name;
        let deployment = self.admin.deployment(name.clone()).await?;
        let state = deployment.state;
        if matches!(state, DeploymentStatus::Paused | DeploymentStatus::Failed) {
            let why = format!("{name} is {state}, and its lanes are full until it is resumed");
            self.report.reasons.insert(why, 0);
            return Ok(true);
        }
        if !self.has_noted {
            self.has_noted = true;
            let actor = if deployment.world == World::Queue { "a worker" } else { name.as_str() };
            terminal::note(&format!(
                "waiting until {actor} settles pending records, because a lane accepts no more: {}; you can interrupt this and run it again later",
                self.wait_reason
            ));
        }
        Ok(false)
    }
}

fn offsets(left: &[SkippedDeadLetters]) -> HashSet<Offset> {
    left.iter().flat_map(|group| group.offsets.iter().copied()).collect()
}

impl Report {
    fn add(&mut self, marked: &DeadLettersMarked) {
        self.redriven += marked.marked;
        self.not_open += marked.not_open;
        self.superseded += marked.superseded;
        for SkippedDeadLetters { why, offsets } in &marked.skipped {
            self.skip(why.clone(), offsets);
        }
        // The records of these are still pending in the deployment, so waiting for them could take
        // forever.
        for SkippedDeadLetters { why, offsets } in &marked.busy {
            let why = format!(
                "{why}; redrive again later, which purges the dead letter if the record was processed"
            );
            self.skip(why, offsets);
        }
    }

    fn skip(&mut self, why: String, offsets: &[Offset]) {
        self.skipped += offsets.len() as u64;
        *self.reasons.entry(why).or_default() += offsets.len() as u64;
    }

    /// Fails if dead letters could not be sent because the deployment is paused or failed. If the
    /// user has named them by offset (`is_named`), also fails if any was skipped.
    fn ensure_done(&self, is_named: bool) -> Result<()> {
        let why = || self.reasons.keys().join("; ");
        let Self { left, skipped, .. } = self;
        ensure!(*left == 0, "dead letters left: {left}: {}; run this again afterwards", why());
        ensure!(!is_named || *skipped == 0, "dead letters not redriven: {skipped}: {}", why());
        Ok(())
    }
}

fn show(output: &mut Output, report: &Report, topic: &TopicName) -> Result<()> {
    let Report { redriven, not_open, superseded, deployment, .. } = report;
    let what = if report.dry_run { "would be redriven" } else { "redriven" };
    output.show(report, format_args!("{what} to {deployment}: {redriven} of {topic}"))?;
    if *not_open > 0 {
        output.text(format_args!("  {not_open} were already redriven or purged"))?;
    }
    if *superseded > 0 {
        let what = if report.dry_run { "would be purged" } else { "purged" };
        output.text(format_args!(
            "  {superseded} superseded and {what}: their records were processed again after a reset"
        ))?;
    }
    for (why, count) in report.reasons.iter().filter(|(_, count)| **count > 0) {
        output.text(format_args!("  {count} skipped: {why}"))?;
    }
    Ok(())
}
