//! `logmill inspect verify`: reads every byte of a data directory, and reports damage.
//!
//! A *finding* is one damaged or missing part of a file. It is *accepted* once
//! `logmill inspect repair` has given up its data. A *torn end* is an incomplete last write, as a
//! crash leaves it. The *catalog* is the internal topic that defines topics and deployments.

use std::path::Path;

use logmill_log::{Cost, FileReport, Finding};
use logmill_model::{CATALOG_REPAIR_EFFECT, CorruptOffsets, PartitionId};
use serde::Serialize;

use super::{Directory, failed};
use crate::quantity::format_bytes;
use crate::{Failure, Result, Session};

/// The result of verifying one file, as `-o json` prints it.
#[derive(Serialize)]
struct Report {
    file: String,
    entries: u64,
    bytes: u64,
    findings: Vec<Found>,
}

/// One finding, as `-o json` prints it.
#[derive(Serialize)]
struct Found {
    file: String,
    position: u64,
    bytes: u64,
    what: String,
    accepted: bool,
    lost: Vec<CorruptOffsets>,
    may_hide_partitions: bool,
}

/// Verifies the directory, and prints a report for each file. Fails with a negative result if any
/// finding needs attention.
pub(super) fn run(session: &mut Session, dir: &Path, directory: &Directory) -> Result<()> {
    let mut reports = Vec::new();
    let mut visit = |report| reports.push(report);
    let progress = crate::terminal::spinner("verifying");
    let findings = logmill_log::verify(&directory.storage, &directory.known, &mut visit);
    drop(progress);
    let findings = findings.map_err(failed)?;

    let has_journal = reports.iter().any(|report| report.path.ends_with(".journal"));
    let mut found = Tally { findings, ..Tally::default() };
    for finding in reports.iter().flat_map(|report| &report.findings) {
        found.add(finding);
    }
    for report in reports {
        Report::new(report, directory).show(session)?;
    }

    let dir = dir.display().to_string();
    if found.findings > 0 {
        return Err(Failure::Negative(found.advice(&dir)).into());
    }
    if !has_journal {
        session.output.text(format_args!(
            "{dir} has no journal files: a broker that starts on it creates a new log"
        ))?;
    }
    session.output.text(found.summary())
}

/// The number of findings, by kind.
#[derive(Default)]
struct Tally {
    /// The number of findings that need attention: all except accepted ones and torn ends.
    findings: u64,
    /// The number of findings that have destroyed data whose loss is not accepted yet.
    losses: u64,
    accepted: u64,
    torn: u64,
    /// The number of findings that prevent a broker from starting.
    fatal: u64,
    /// Whether a part of the catalog is lost.
    affects_catalog: bool,
}

impl Tally {
    fn add(&mut self, finding: &Finding) {
        let mut lost = finding.corruption.iter().flat_map(|corruption| &corruption.lost);
        let affects_catalog = lost.any(|range| range.partition == PartitionId::CATALOG);
        match finding.cost {
            Cost::Loss => {
                self.losses += 1;
                self.affects_catalog |= affects_catalog;
            }
            Cost::Accepted => self.accepted += 1,
            Cost::Torn => self.torn += 1,
            Cost::Rejected => self.fatal += 1,
            Cost::Nothing => {}
        }
    }

    /// Returns the summary for a directory in which no finding needs attention.
    fn summary(&self) -> String {
        let mut summary = "everything is intact".to_owned();
        for (count, what) in [(self.accepted, "accepted losses"), (self.torn, "torn ends")] {
            if count > 0 {
                summary.push_str(&format!(", except {what}: {count}"));
            }
        }
        summary
    }

    /// Returns the summary for the directory `dir` if findings need attention, with advice on what
    /// to do.
    fn advice(&self, dir: &str) -> String {
        let repair = format!("`logmill inspect repair {dir} --accept-loss`");
        let what = if self.fatal > 0 {
            "no broker can start on it, even after a repair; follow the finding's advice, or restore from a backup".to_owned()
        } else if self.losses == 0 {
            "all records are readable".to_owned()
        } else if self.affects_catalog {
            format!(
                "restore from a backup, or restore the missing file; accepting the loss with {repair} {CATALOG_REPAIR_EFFECT}"
            )
        } else {
            format!("restore from a backup, or accept the loss with {repair}")
        };
        format!("findings in {dir}: {}; {what}", self.findings)
    }
}

impl Report {
    fn new(
        FileReport { path, entries, bytes, findings }: FileReport,
        directory: &Directory,
    ) -> Self {
        let found = |Finding { path, position, bytes, what, cost, corruption }: Finding| Found {
            file: path,
            position,
            bytes,
            what,
            accepted: cost == Cost::Accepted,
            may_hide_partitions: corruption
                .as_ref()
                .is_some_and(|corruption| corruption.may_hide_partitions),
            lost: corruption.map(|corruption| directory.lost(&corruption)).unwrap_or_default(),
        };
        Self { file: path, entries, bytes, findings: findings.into_iter().map(found).collect() }
    }

    fn show(&self, session: &mut Session) -> Result<()> {
        let Self { file, entries, bytes, findings } = self;
        let bytes = format_bytes(*bytes);
        let has_entries = file.ends_with(".journal") || file.ends_with(".segment");
        let text = if has_entries {
            format!("{file}: {entries} entries, {bytes}")
        } else {
            format!("{file}: {bytes}")
        };
        session.output.show(self, text)?;
        for Found { file, position, what, accepted, lost, may_hide_partitions, .. } in findings {
            let accepted = if *accepted { "accepted: " } else { "" };
            session.output.text(format_args!("  {accepted}{file} at byte {position}: {what}"))?;
            lost.iter().try_for_each(|lost| session.output.text(format_args!("  {lost}")))?;
            if *may_hide_partitions && accepted.is_empty() {
                session.output.text("  further partitions may be affected")?;
            }
        }
        Ok(())
    }
}
