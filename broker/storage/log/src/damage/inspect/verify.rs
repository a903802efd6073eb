//! Verifies a data directory: reads every byte of every log file, and reports everything that has
//! changed.
//!
//! A *loss* is data that is unreadable as a result, and that an operator can *accept*.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::dump::read_header;
use super::expect::expect_all;
use super::{is_log_file, own, paths};
use crate::damage::file_check::FileCheck;
use crate::error::IoContext as _;
use crate::files::{ReadBuffer, index_file};
use crate::format::{
    ENTRY_HEADER_BYTES, FILE_HEADER_BYTES, FOLDER, FileHeader, INDEX_SUFFIX, SEGMENT_FOLDER,
    SUFFIX, index_path,
};
use crate::format::{INCOMPLETE, MANIFEST};
use crate::recover::{MissingFiles, open_read_only};
use crate::storage::Storage;
use crate::{Corruption, Error, ExpectedState, JournalLog};

/// The verification result of one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileReport {
    pub path: String,
    /// The number of intact entries in the file.
    pub entries: u64,
    /// The file's size in bytes, without preallocated space.
    pub bytes: u64,
    /// The problems found, ordered by position.
    pub findings: Vec<Finding>,
}

/// A problem found by verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The path of the file, which may be missing.
    pub path: String,
    pub position: u64,
    /// The number of affected bytes.
    pub bytes: u64,
    pub what: String,
    pub cost: Cost,
    /// The corruption behind the finding, with the offsets that it has made unreadable; `None` if
    /// no data is known to be affected.
    pub corruption: Option<Corruption>,
}

/// The impact of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cost {
    /// Data is unreadable.
    Loss,
    /// A broker cannot start on the directory, and accepting a loss would not help. The finding
    /// describes the remedy.
    Rejected,
    /// Data is unreadable, but an operator has accepted the loss.
    Accepted,
    /// A torn write at the end of the journal, left by a power cut. No data known to be durable is
    /// lost.
    Torn,
    /// No impact: the damaged part is redundant or can be rebuilt.
    Nothing,
}

/// Verifies all files of a directory. Passes a report on each to `report_file`, followed by reports
/// on problems of the whole log. Returns the number of findings, not counting accepted losses and
/// torn writes. `known` is what the log must contain according to a snapshot, the engine's saved
/// copy of its views.
///
/// # Errors
/// [`Error::Locked`] while a broker has the directory open; [`Error::Io`].
pub fn verify(
    storage: &Arc<dyn Storage>,
    known: &ExpectedState,
    report_file: &mut dyn FnMut(FileReport),
) -> Result<u64, Error> {
    let _lock = own(&**storage)?;
    let (known, manifest) = match known.clone().with_backup(&**storage) {
        Err(Error::DamagedManifest { what }) => {
            (known.clone(), Some(damaged_manifest(&**storage, &what)?))
        }
        known => (known?, None),
    };
    let known = &known;

    let paths = paths(&**storage)?;
    let last = paths.iter().rfind(|path| path.ends_with(SUFFIX)).cloned();
    let opened = open_log(storage, known);
    let mut findings = 0;
    let mut report_file = |report: FileReport| {
        let counts = |finding: &&Finding| !matches!(finding.cost, Cost::Accepted | Cost::Torn);
        findings += report.findings.iter().filter(counts).count() as u64;
        report_file(report);
    };

    let mut changed = known.changed_files(&**storage)?;
    for path in &paths {
        if is_log_file(path) {
            let mut report = verify_file(storage, path, Some(path) == last.as_ref())?;
            if let Ok(opened) = &opened {
                report.add_opened(opened);
            }
            let of_this = changed.extract_if(.., |(changed, _, _)| path == changed);
            of_this.for_each(|(path, bytes, expected)| report.add_changed(path, bytes, expected));
            report_file(report);
        } else if path.ends_with(INDEX_SUFFIX) {
            report_file(verify_index(storage, path, &paths)?);
        }
    }

    for (path, bytes, expected) in changed {
        let mut report =
            FileReport { path: path.to_owned(), entries: 0, bytes, findings: Vec::new() };
        report.add_changed(path, bytes, expected);
        report_file(report);
    }
    if let Some(report) = manifest {
        report_file(report);
    }
    if let Err(error) = opened {
        report_file(rejected(error)?);
    }
    Ok(findings)
}

/// Opens the log read-only, as a broker would find it. If files are missing, treats their entries
/// as lost instead of failing.
fn open_log(storage: &Arc<dyn Storage>, known: &ExpectedState) -> Result<JournalLog, Error> {
    let log = match open_read_only(storage, known, MissingFiles::Rejected) {
        Err(error) if error.is_missing() => open_read_only(storage, known, MissingFiles::Accepted)?,
        opened => opened?,
    };
    expect_all(&log, &known.catalog)?;
    Ok(log)
}

fn damaged_manifest(storage: &dyn Storage, what: &str) -> Result<FileReport, Error> {
    let bytes = storage.open(MANIFEST).and_then(|file| file.bytes()).context("stat", MANIFEST)?;
    let mut report =
        FileReport { path: MANIFEST.to_owned(), entries: 0, bytes, findings: Vec::new() };
    let what =
        format!("the manifest is damaged ({what}), so this copy of the backup may be incomplete");
    report.push(Corruption::at(MANIFEST, 0, bytes, what), Cost::Loss);
    Ok(report)
}

/// Converts an error that would prevent a broker from starting into a report. Other errors, such as
/// I/O failures, are returned.
fn rejected(error: Error) -> Result<FileReport, Error> {
    let (path, position) = match &error {
        Error::Corrupt { path, position, .. } => (path.clone(), *position),
        Error::SegmentMissing { file, .. } => (format!("{SEGMENT_FOLDER}/{file}"), 0),
        Error::JournalMissing { .. } => (FOLDER.to_owned(), 0),
        Error::IncompleteBackup { .. } => (INCOMPLETE.to_owned(), 0),
        Error::Missing { path, .. } | Error::Foreign { path, .. } => (path.clone(), 0),
        _ => return Err(error),
    };
    let mut report = FileReport { path, entries: 0, bytes: 0, findings: Vec::new() };
    report.push(Corruption::at(&report.path, position, 0, error.to_string()), Cost::Rejected);
    Ok(report)
}

/// Verifies one journal file or segment by itself. `is_last` is set for the newest journal file,
/// whose end may be a torn write.
fn verify_file(storage: &Arc<dyn Storage>, path: &str, is_last: bool) -> Result<FileReport, Error> {
    let file = storage.open(path).context("open", path)?;
    let mut buffer = ReadBuffer::new(path, file);
    let bytes = buffer.zeros_from_end()?;
    let mut report = FileReport { path: path.to_owned(), entries: 0, bytes, findings: Vec::new() };
    let Some(header) = read_header(&mut buffer)? else {
        if bytes > FILE_HEADER_BYTES as u64 {
            let what = "both copies of the file's header are corrupt";
            report.push_corruption(Corruption::at(path, 0, bytes, what));
        } else if bytes > 0 && path.ends_with(SUFFIX) {
            let what = "it has no header and no entries: a power cut interrupted its creation, or another program wrote it; the next start keeps its content in a .torn file";
            report.push(Corruption::at(path, 0, bytes, what), Cost::Nothing);
        }
        return Ok(report);
    };

    if let Some(position) = bad_header_byte(&mut buffer, &header)? {
        let what = "one copy of the file's header is corrupt; the other is used, and a backup will have both";
        report.push(Corruption::at(path, position, 1, what), Cost::Nothing);
    }

    let checked = FileCheck::run(&mut buffer, path, &header, |_, _, _| ControlFlow::Continue(()))?;
    let Some(checked) = checked else { return Ok(report) };
    report.entries = checked.entries;
    let mut is_ended = checked.is_sealed || is_last;
    for corruption in checked.corruptions {
        let is_at_end = !checked.is_sealed && corruption.position >= checked.end;
        if !(is_last && is_at_end) {
            report.push_corruption(corruption);
        } else if bytes > corruption.position {
            let what = "no whole entry follows, and nothing proves that this was durable: the next start cuts it off and keeps it in a .torn file";
            report.push(Corruption { what: what.to_owned(), ..corruption }, Cost::Torn);
        }
        is_ended |= is_at_end;
    }
    if !is_ended && checked.end + (ENTRY_HEADER_BYTES as u64) > bytes {
        report.push(Corruption::at(path, checked.end, 0, "its seal is missing"), Cost::Nothing);
    }
    Ok(report)
}

impl FileReport {
    /// Adds a finding with the location and description of `at`, but without lost offsets.
    fn push(&mut self, at: Corruption, cost: Cost) {
        let Corruption { path, position, bytes, what, .. } = at;
        self.findings.push(Finding { path, position, bytes, what, cost, corruption: None });
    }

    /// Adds a finding for a corruption that has made data unreadable.
    fn push_corruption(&mut self, corruption: Corruption) {
        self.push(corruption.clone(), Cost::Loss);
        if let Some(last) = self.findings.last_mut() {
            last.corruption = Some(corruption);
        }
    }

    /// Adds a finding for a file of a backup whose size differs from the one in the manifest.
    fn add_changed(&mut self, path: &str, bytes: u64, expected: u64) {
        let what = format!("it has {bytes} bytes, but {expected} according to backup.json");
        self.push(Corruption::at(path, bytes.min(expected), 0, what), Cost::Loss);
    }

    /// Completes this file's findings with what only the whole `opened` log shows: the offsets that
    /// lost entries held, which losses are accepted, and missing entries.
    fn add_opened(&mut self, opened: &JournalLog) {
        let path = self.path.clone();
        for known in
            opened.all_corruptions().into_iter().filter(|corruption| corruption.path == path)
        {
            match self.findings.iter_mut().find(|finding| finding.position == known.position) {
                Some(finding) => {
                    if finding.cost == Cost::Torn {
                        // It was durable after all.
                        finding.what.clone_from(&known.what);
                    }
                    finding.corruption =
                        Some(Corruption { bytes: known.bytes.max(finding.bytes), ..known });
                }
                None => self.push_corruption(known),
            }
        }
        for finding in &mut self.findings {
            if let Some(corruption) = &finding.corruption {
                let is_accepted = opened.is_accepted(corruption);
                finding.cost = if is_accepted { Cost::Accepted } else { Cost::Loss };
            }
        }
        self.findings.sort_by_key(|finding| finding.position);
    }
}

/// The position of the first byte in the file's header that differs from a correct encoding of
/// `header`, if there is one.
fn bad_header_byte(buffer: &mut ReadBuffer, header: &FileHeader) -> Result<Option<u64>, Error> {
    let bytes = buffer.at(0, FILE_HEADER_BYTES)?;
    let mut pairs = bytes.iter().zip(header.encode());
    Ok(pairs.position(|(a, b)| *a != b).map(|at| at as u64))
}

/// Verifies the index at `path` against its log file, which is looked up in `paths`.
fn verify_index(
    storage: &Arc<dyn Storage>,
    path: &str,
    paths: &[String],
) -> Result<FileReport, Error> {
    let file = storage.open(path).context("open", path)?;
    let bytes = file.bytes().context("read", path)?;
    let mut report = FileReport { path: path.to_owned(), entries: 0, bytes, findings: Vec::new() };
    let owner = paths.iter().find(|file| is_log_file(file) && index_path(file) == path);
    let Some(owner) = owner else { return Ok(report) };
    let owner_file = storage.open(owner).context("open", owner)?;
    let header = read_header(&mut ReadBuffer::new(owner, Arc::clone(&owner_file)))?;
    let Some(header) = header else { return Ok(report) };
    if let Some(position) = index_file::first_bad(&**storage, owner, &header, &*owner_file) {
        let what = "the index is corrupt; it will be rebuilt when needed";
        report.push(Corruption::at(path, position, 0, what), Cost::Nothing);
    }
    Ok(report)
}
