//! The first step of recovery: lists the journal files and segments of a data directory, and checks
//! their names and headers. Changes nothing.
//!
//! A file's header has a random *salt* that is part of every entry's checksum, so no entry can be
//! read without the header. A *seal* is the entry that ends a finished file. The *index* of a
//! sealed file is a separate file, which begins with a *summary* of its partitions. An *epoch* is
//! one run of the broker.

use std::collections::HashSet;
use std::sync::Arc;

use logmill_model::{ClusterId, Csn, Epoch, ShardId};

use super::expected::{ExpectedState, LastExpected};
use crate::Error;
use crate::error::IoContext as _;
use crate::files::{IndexEntry, IndexRange, ReadBuffer, Summary, index_file};
use crate::format::{
    DecodedFileHeader, ENTRY_HEADER_BYTES, EntryHeader, FILE_HEADER_BYTES, FOLDER, FORMAT_VERSION,
    FileHeader, FileKind, FileName, INDEX_SUFFIX, Kind, SEGMENT_FOLDER, SEGMENT_SUFFIX, SUFFIX,
    SegmentName, TORN_SUFFIX, array_at, index_path,
};
use crate::journal::AHEAD_PREFIX;
use crate::storage::{Storage, StorageFile};

/// The only shard of a standalone broker.
pub(super) const SHARD: ShardId = ShardId(0);

/// A journal file or segment with a valid header. It is opened for each read, since there may be
/// more files than a process can open.
#[derive(Clone)]
pub(super) struct JournalFile {
    pub(super) path: String,
    pub(super) header: FileHeader,
    storage: Arc<dyn Storage>,
}

impl JournalFile {
    fn open(&self) -> Result<Arc<dyn StorageFile>, Error> {
        self.storage.open(&self.path).context("open", &self.path)
    }

    pub(super) fn buffer(&self) -> Result<ReadBuffer, Error> {
        Ok(ReadBuffer::new(&self.path, self.open()?))
    }

    pub(super) fn bytes(&self) -> Result<u64, Error> {
        self.open()?.bytes().context("read", &self.path)
    }

    /// Whether the file has only zeros after its header.
    pub(super) fn is_blank(&self) -> Result<bool, Error> {
        let begin = FILE_HEADER_BYTES as u64;
        Ok(self.buffer()?.zeros_from(begin)? == begin)
    }

    /// Reads the locations of one partition's batches from the part `place` of the file's index.
    /// Returns `None` if they are missing or corrupt.
    pub(super) fn points(&self, place: IndexRange) -> Option<Vec<IndexEntry>> {
        index_file::read_points(&*self.storage, &self.path, place)
    }

    /// Whether the file has anything but zeros after its header. This is the opposite of
    /// [`is_blank`](Self::is_blank), but usually reads only the first bytes.
    pub(super) fn has_entries(&self) -> Result<bool, Error> {
        let begin = FILE_HEADER_BYTES as u64;
        let mut buffer = self.buffer()?.with_chunk_bytes(ENTRY_HEADER_BYTES);
        let first = buffer.at(begin, ENTRY_HEADER_BYTES)?;
        Ok(first.iter().any(|byte| *byte != 0) || !self.is_blank()?)
    }

    /// Reads the seal in the file's last bytes. Returns `None` if there is no valid seal.
    pub(super) fn seal(&self) -> Result<Option<EntryHeader>, Error> {
        let Some(seal_at) = self.bytes()?.checked_sub(ENTRY_HEADER_BYTES as u64) else {
            return Ok(None);
        };
        let bytes = self.buffer()?.at(seal_at, ENTRY_HEADER_BYTES)?;
        if bytes.len() < ENTRY_HEADER_BYTES {
            return Ok(None);
        }
        match EntryHeader::decode(&array_at(&bytes, 0), self.header.salt) {
            Ok((header, _)) if matches!(header.kind, Kind::Seal(_)) => Ok(Some(header)),
            _ => Ok(None),
        }
    }

    /// Reads the summary from the file's index. Returns `None` unless the file is sealed and has a
    /// matching index.
    pub(super) fn summary(&self) -> Result<Option<Summary>, Error> {
        let file = self.open()?;
        Ok(index_file::read_summary(&*self.storage, &self.path, &self.header, &*file))
    }

    /// The file's last commit according to its index, or `None` without a valid index. All commits
    /// up to that one were durable, since an index is written after the seal.
    pub(super) fn sealed_at(&self) -> Option<Csn> {
        let summary = index_file::read_as_sealed(&*self.storage, &self.path, &self.header)?;
        Some(summary.seal.newest.csn)
    }

    pub(super) fn name(&self) -> FileName {
        FileName { epoch: self.header.epoch, first: self.header.first }
    }
}

/// A journal file with content, but without a valid header. Its salt is lost, and so are its
/// entries.
pub(super) struct HeaderlessFile {
    pub(super) path: String,
    pub(super) name: FileName,
    /// The size of the file, without the zeros at its end.
    pub(super) bytes: u64,
}

/// The log files that a data directory contains, whether or not they are still part of the log.
#[derive(Default)]
pub(super) struct Directory {
    /// The journal files with a valid header, in the order of their creation.
    pub(super) files: Vec<JournalFile>,
    /// The segments with a valid header, in no particular order.
    pub(super) segments: Vec<JournalFile>,
    /// Journal files with entries but without a header, in the order of their creation.
    pub(super) headerless: Vec<HeaderlessFile>,
    /// The paths of the files whose creation a power failure may have interrupted: journal files
    /// with neither a valid header nor entries, and all segments without a valid header.
    pub(super) blank: Vec<String>,
    /// The paths of the indexes whose log file is missing.
    pub(super) stray_indexes: Vec<String>,
    /// The newest epoch that created a journal file; 0 if there is none.
    pub(super) epoch: Epoch,
}

impl Directory {
    /// Lists the directory and reads the header of each log file. Fails for unexpected files, files
    /// of another cluster or format, and if the journal is missing entirely.
    pub(super) fn read(storage: &Arc<dyn Storage>) -> Result<Self, Error> {
        let mut directory = Self::default();
        directory.read_files(storage, FileKind::Journal)?;
        check_known(&directory.files, &directory.headerless)?;
        directory.read_files(storage, FileKind::Segment)?;

        // Segments and indexes are made from journal files, of which at least one always remains.
        if directory.files.is_empty() && directory.headerless.is_empty() {
            let segment = directory.segments.first().map(|segment| &segment.path);
            if let Some(found) = segment.or_else(|| directory.stray_indexes.first()) {
                return Err(Error::JournalMissing { found: found.clone() });
            }
        }
        Ok(directory)
    }

    /// The highest format of any file; the current one if there is no file.
    pub(super) fn format(&self) -> u8 {
        let formats = self.files.iter().chain(&self.segments).map(|file| file.header.format);
        formats.max().unwrap_or(FORMAT_VERSION)
    }

    /// The cluster ID of the journal files; `None` if there are none.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.files.first().map(|file| file.header.cluster)
    }

    /// Finds the newest commit that must have existed, according to the expected state `known` or
    /// to an index whose file is missing or blank. An index is written only after its file is
    /// durable.
    pub(super) fn last_expected(
        &self,
        storage: &dyn Storage,
        known: &ExpectedState,
    ) -> LastExpected {
        let mut candidates = Vec::new();
        let indexes_of_blank_files = self.blank.iter().map(|path| index_path(path));
        for path in self.stray_indexes.iter().cloned().chain(indexes_of_blank_files) {
            if let Some(csn) = index_file::last_csn_of_missing_file(storage, &path) {
                let evidence = format!("{path} proves entry {csn}");
                candidates.push(LastExpected { csn, evidence });
            }
        }
        if let Some(entry) = &known.entry
            && Some(entry.cluster) == self.cluster()
        {
            candidates.push(LastExpected::from(entry));
        }
        candidates.into_iter().max_by_key(|candidate| candidate.csn).unwrap_or_default()
    }

    /// Adds all journal files, or all segments, and the stray indexes next to them.
    fn read_files(&mut self, storage: &Arc<dyn Storage>, kind: FileKind) -> Result<(), Error> {
        let dir = dir_of(kind);
        let listed = storage.names(dir)?;
        check_names(kind, &listed)?;
        let names = names(kind, &listed)?;
        self.stray_indexes.extend(stray_indexes(dir, &listed, &names));
        if kind == FileKind::Journal {
            self.epoch = names.last().map_or(Epoch::ZERO, |(name, _)| name.epoch);
        }

        for (name, path) in names {
            match read_file(storage, path, kind, name)? {
                Found::File(file) => {
                    check_same_cluster(self.files.first(), &file)?;
                    match kind {
                        FileKind::Journal => self.files.push(file),
                        FileKind::Segment => self.segments.push(file),
                    }
                }
                Found::Blank(path) => self.blank.push(path),
                Found::Headerless(file) => self.headerless.push(file),
            }
        }
        Ok(())
    }
}

fn dir_of(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Journal => FOLDER,
        FileKind::Segment => SEGMENT_FOLDER,
    }
}

/// Whether the directory has a journal file, judging only by names.
pub(super) fn has_journal(storage: &dyn Storage) -> Result<bool, Error> {
    Ok(!names(FileKind::Journal, &storage.names(FOLDER)?)?.is_empty())
}

/// Fails if the directory for files of this `kind` has a file with an unexpected name. Hidden files
/// are allowed, since file systems and editors create them.
fn check_names(kind: FileKind, listed: &[String]) -> Result<(), Error> {
    let is_known = |text: &str| match kind {
        _ if text.ends_with(INDEX_SUFFIX) => true,
        FileKind::Segment => text.ends_with(SEGMENT_SUFFIX),
        FileKind::Journal => {
            text.strip_suffix(TORN_SUFFIX).unwrap_or(text).ends_with(SUFFIX)
                || text.starts_with(AHEAD_PREFIX)
        }
    };
    for name in listed {
        if !name.starts_with('.') && !is_known(name) {
            let path = format!("{}/{name}", dir_of(kind));
            return Err(Error::foreign(&path, "unexpected file name"));
        }
    }
    Ok(())
}

/// Parses the names of the files of this `kind` in a directory listing. Returns each with its path,
/// ordered by epoch and first commit. Fails if a name has the right suffix but is invalid.
fn names(kind: FileKind, listed: &[String]) -> Result<Vec<(FileName, String)>, Error> {
    let (suffix, what) = match kind {
        FileKind::Journal => (SUFFIX, "invalid journal file name"),
        FileKind::Segment => (SEGMENT_SUFFIX, "invalid segment name"),
    };

    let mut names = Vec::new();
    for text in listed.iter().filter(|text| text.ends_with(suffix)) {
        let path = format!("{}/{text}", dir_of(kind));
        let name = match kind {
            FileKind::Journal => {
                text.parse().ok().filter(|name: &FileName| name.epoch < Epoch(u64::MAX))
            }
            FileKind::Segment => {
                text.parse().ok().map(|SegmentName { first, epoch, .. }| FileName { epoch, first })
            }
        };
        let Some(name) = name else { return Err(Error::foreign(&path, what)) };
        names.push((name, path));
    }
    names.sort_unstable();
    Ok(names)
}

/// Returns the paths of the indexes in a directory listing that belong to none of the `files`.
fn stray_indexes(dir: &str, listed: &[String], files: &[(FileName, String)]) -> Vec<String> {
    let known: HashSet<String> = files.iter().map(|(_, path)| index_path(path)).collect();
    let indexes = listed.iter().filter(|text| text.ends_with(INDEX_SUFFIX));
    indexes.map(|text| format!("{dir}/{text}")).filter(|path| !known.contains(path)).collect()
}

/// The classification of a log file by its header.
enum Found {
    File(JournalFile),
    /// The path of a journal file with neither a valid header nor entries, or of a segment without
    /// a valid header.
    Blank(String),
    Headerless(HeaderlessFile),
}

/// Reads the header of a log file, and classifies the file. Fails if the header contradicts the
/// file's name, or has another format.
fn read_file(
    storage: &Arc<dyn Storage>,
    path: String,
    kind: FileKind,
    name: FileName,
) -> Result<Found, Error> {
    let file = storage.open(&path).context("open", &path)?;
    let bytes = file.read_at(0, FILE_HEADER_BYTES).context("read", &path)?;
    match FileHeader::decode(&bytes) {
        DecodedFileHeader::Header(header) => {
            if (header.kind, header.first, header.epoch) != (kind, name.first, name.epoch) {
                return Err(Error::foreign(&path, "its header does not match its name"));
            }
            let storage = Arc::clone(storage);
            Ok(Found::File(JournalFile { path, header, storage }))
        }
        DecodedFileHeader::OtherFormat(mismatch) => Err(Error::Format { path, mismatch }),
        DecodedFileHeader::Bad if kind == FileKind::Segment => Ok(Found::Blank(path)),
        DecodedFileHeader::Bad => {
            let begin = FILE_HEADER_BYTES as u64;
            let bytes = ReadBuffer::new(&path, file).zeros_from(begin)?;
            // Entries are written only after a durable header.
            Ok(if bytes == begin {
                Found::Blank(path)
            } else {
                Found::Headerless(HeaderlessFile { path, name, bytes })
            })
        }
    }
}

/// Fails if there are journal files with entries but none with a valid header, since the cluster ID
/// is then unknown.
fn check_known(files: &[JournalFile], headerless: &[HeaderlessFile]) -> Result<(), Error> {
    match headerless.first() {
        Some(file) if files.is_empty() => Err(Error::corrupt(
            &file.path,
            0,
            "both copies of the file's header are corrupt, and no other file has one",
        )),
        _ => Ok(()),
    }
}

/// Fails if `file` belongs to a shard of a cluster, or has another cluster ID than the `first`
/// journal file.
fn check_same_cluster(first: Option<&JournalFile>, file: &JournalFile) -> Result<(), Error> {
    if file.header.shard != SHARD {
        return Err(Error::foreign(&file.path, "it belongs to another shard"));
    }
    let Some(first) = first else { return Ok(()) };
    if first.header.cluster != file.header.cluster {
        let what = format!(
            "it belongs to cluster {}, but {} belongs to cluster {}",
            file.header.cluster, first.path, first.header.cluster
        );
        return Err(Error::foreign(&file.path, what));
    }
    Ok(())
}
