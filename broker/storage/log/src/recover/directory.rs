//! Lists the files of a directory by their names and headers. Changes nothing.

use std::collections::HashSet;
use std::sync::Arc;

use logmill_model::{ClusterId, Csn, Epoch, ShardId};

use super::expected::{ExpectedEntry, ExpectedState, LastExpected};
use crate::Error;
use crate::error::IoContext as _;
use crate::files::{IndexEntry, IndexRange, ReadBuffer, Summary, index_file};
use crate::format::{
    DecodedFileHeader, ENTRY_HEADER_BYTES, EntryHeader, FILE_HEADER_BYTES, FOLDER, FileHeader,
    FileKind, FileName, INDEX_SUFFIX, Kind, PART_SUFFIX, SEGMENT_FOLDER, SEGMENT_SUFFIX, SUFFIX,
    SegmentName, TORN_SUFFIX, array_at, index_path,
};
use crate::journal::AHEAD_PREFIX;
use crate::storage::{Storage, StorageFile};

/// The shard of a single node.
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

    /// Whether nothing follows the header.
    pub(super) fn is_blank(&self) -> Result<bool, Error> {
        let begin = FILE_HEADER_BYTES as u64;
        Ok(self.buffer()?.zeros_from(begin)? == begin)
    }

    /// Index points of a partition; `None` unless they are intact.
    pub(super) fn points(&self, place: IndexRange) -> Option<Vec<IndexEntry>> {
        index_file::read_points(&*self.storage, &self.path, place)
    }

    /// Whether anything follows the header. The first bytes are usually enough.
    pub(super) fn has_entries(&self) -> Result<bool, Error> {
        let begin = FILE_HEADER_BYTES as u64;
        let mut buffer = self.buffer()?.with_chunk_bytes(ENTRY_HEADER_BYTES);
        let first = buffer.at(begin, ENTRY_HEADER_BYTES)?;
        Ok(first.iter().any(|byte| *byte != 0) || !self.is_blank()?)
    }

    /// The seal at the end of the file, if any.
    pub(super) fn seal(&self) -> Result<Option<EntryHeader>, Error> {
        let Some(seal_at) = self.bytes()?.checked_sub(ENTRY_HEADER_BYTES as u64) else {
            return Ok(None);
        };
        let bytes = self.buffer()?.at(seal_at, ENTRY_HEADER_BYTES)?;
        if bytes.len() < ENTRY_HEADER_BYTES {
            return Ok(None);
        }
        let decoded = EntryHeader::decode(&array_at(&bytes, 0), self.header.salt);
        Ok(decoded.ok().map(|(seal, _)| seal).filter(|seal| matches!(seal.kind, Kind::Seal(_))))
    }

    /// The summary in its index, if it is sealed and has one.
    pub(super) fn summary(&self) -> Result<Option<Summary>, Error> {
        let file = self.open()?;
        Ok(index_file::read_summary(&*self.storage, &self.path, &self.header, &*file))
    }

    /// The last commit of the file when it was sealed, by its index. All commits up to that were
    /// durable, since an index is written after the seal.
    pub(super) fn sealed_at(&self) -> Option<Csn> {
        let summary = index_file::read_as_sealed(&*self.storage, &self.path, &self.header)?;
        Some(summary.seal.newest.csn)
    }

    pub(super) fn name(&self) -> FileName {
        FileName { epoch: self.header.epoch, first: self.header.first }
    }
}

/// A file with content, but without a valid header. Its salt is lost, and so are its entries.
pub(super) struct HeaderlessFile {
    pub(super) path: String,
    pub(super) name: FileName,
    pub(super) bytes: u64,
}

#[derive(Default)]
pub(super) struct Directory {
    /// In the order of their creation.
    pub(super) files: Vec<JournalFile>,
    /// All segments, in arbitrary order.
    pub(super) segments: Vec<JournalFile>,
    /// Journal files with entries but without a header, in the order of their creation.
    pub(super) headerless: Vec<HeaderlessFile>,
    /// Paths of files without a header, after a power cut. Such a journal file is empty, since
    /// entries follow a durable header; such a segment is not live.
    pub(super) blank: Vec<String>,
    /// Paths of indexes whose file is missing.
    pub(super) stray_indexes: Vec<String>,
    /// The newest epoch that created a file.
    pub(super) epoch: Epoch,
}

impl Directory {
    pub(super) fn read(storage: &Arc<dyn Storage>) -> Result<Self, Error> {
        let mut directory = Self::default();
        directory.read_files(storage, FileKind::Journal)?;
        check_known(&directory.files, &directory.headerless)?;
        directory.read_files(storage, FileKind::Segment)?;
        // Segments and indexes are made from journal files, of which at least one always remains.
        let of_journal = directory.segments.iter().map(|segment| &segment.path);
        match of_journal.chain(&directory.stray_indexes).next() {
            Some(found) if directory.files.is_empty() && directory.headerless.is_empty() => {
                Err(Error::JournalMissing { found: found.clone() })
            }
            _ => Ok(directory),
        }
    }

    /// The cluster of its files, if it has any.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.files.first().map(|file| file.header.cluster)
    }

    /// The newest commit that is known from elsewhere, or from an index whose file is missing or
    /// empty. An index is written after its file is durable.
    pub(super) fn last_expected(
        &self,
        storage: &dyn Storage,
        known: &ExpectedState,
    ) -> LastExpected {
        let of_blank: Vec<String> = self.blank.iter().map(|path| index_path(path)).collect();
        let of_index = |path: &String| {
            let csn = index_file::last_csn_of_missing_file(storage, path)?;
            Some(LastExpected { csn, evidence: format!("{path} proves entry {csn}") })
        };
        let is_of_this = |entry: &&ExpectedEntry| Some(entry.cluster) == self.cluster();
        let known = known.entry.iter().filter(is_of_this).map(LastExpected::from);
        let candidates =
            self.stray_indexes.iter().chain(&of_blank).filter_map(of_index).chain(known);
        candidates.max_by_key(|candidate| candidate.csn).unwrap_or_default()
    }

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

pub(super) fn has_journal(storage: &dyn Storage) -> Result<bool, Error> {
    Ok(!names(FileKind::Journal, &storage.names(FOLDER)?)?.is_empty())
}

/// Rejects unexpected files, except for hidden ones, which file systems and editors create.
fn check_names(kind: FileKind, listed: &[String]) -> Result<(), Error> {
    let is_known = |text: &str| match kind {
        _ if text.ends_with(INDEX_SUFFIX) => true,
        FileKind::Segment => text.ends_with(SEGMENT_SUFFIX),
        FileKind::Journal => {
            text.strip_suffix(TORN_SUFFIX).unwrap_or(text).ends_with(SUFFIX)
                || text.starts_with(AHEAD_PREFIX)
        }
    };
    // An interrupted backup may have left a partial file.
    let is_foreign = |text: &&String| {
        !text.starts_with('.') && !is_known(text.strip_suffix(PART_SUFFIX).unwrap_or(text))
    };
    listed.iter().find(is_foreign).map_or(Ok(()), |text| {
        let path = format!("{}/{text}", dir_of(kind));
        Err(Error::foreign(&path, "unexpected file name"))
    })
}

/// The names and paths of all files of a kind, in the order of their creation.
fn names(kind: FileKind, listed: &[String]) -> Result<Vec<(FileName, String)>, Error> {
    let (suffix, what) = match kind {
        FileKind::Journal => (SUFFIX, "invalid journal file name"),
        FileKind::Segment => (SEGMENT_SUFFIX, "invalid segment name"),
    };
    let parse = |text: &String| {
        let path = format!("{}/{text}", dir_of(kind));
        let name = match kind {
            FileKind::Journal => {
                text.parse().ok().filter(|name: &FileName| name.epoch < Epoch(u64::MAX))
            }
            FileKind::Segment => {
                text.parse().ok().map(|SegmentName { first, epoch, .. }| FileName { epoch, first })
            }
        };
        name.map(|name| (name, path.clone())).ok_or_else(|| Error::foreign(&path, what))
    };
    let texts = listed.iter().filter(|text| text.ends_with(suffix));
    let mut names = texts.map(parse).collect::<Result<Vec<_>, _>>()?;
    names.sort_unstable();
    Ok(names)
}

/// Indexes in a directory that belong to none of these files.
fn stray_indexes(dir: &str, listed: &[String], files: &[(FileName, String)]) -> Vec<String> {
    let known: HashSet<String> = files.iter().map(|(_, path)| index_path(path)).collect();
    let indexes = listed.iter().filter(|text| text.ends_with(INDEX_SUFFIX));
    indexes.map(|text| format!("{dir}/{text}")).filter(|path| !known.contains(path)).collect()
}

enum Found {
    File(JournalFile),
    /// It has neither a header nor content.
    Blank(String),
    Headerless(HeaderlessFile),
}

/// Reads the header of a file, which must match the name.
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

/// Fails if no file has a valid header, since the cluster is then unknown.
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
