//! The on-disk format: headers, entries, coverage and file names. No I/O.

mod control_entry;
mod coverage;
mod entry;
mod file_header;
mod file_name;
mod layout;
mod version;

pub(crate) use control_entry::{CommitInfo, control_entry};
pub(crate) use coverage::{COVERAGE_BYTES, Coverage};
pub(crate) use entry::{
    ALIGNMENT, BatchError, DecodedHead, ENTRY_HEADER_BYTES, EntryBody, EntryError, EntryHeader,
    EntryStamp, Head, Kind, MAGIC, ROW_BYTES_MAX, ROW_BYTES_MIN, Row, SealReason,
};
pub use entry::{entry_bytes_max, fuzzing};
pub(crate) use file_header::{
    DecodedFileHeader, FILE_HEADER_BYTES, FileHeader, FileKind, Salt, StartIdentity, random_bytes,
};
pub(crate) use file_name::{
    FOLDER, FileName, INDEX_SUFFIX, SEGMENT_FOLDER, SEGMENT_SUFFIX, SUFFIX, SegmentName,
    TORN_SUFFIX, file_name, index_path,
};
pub use file_name::{INCOMPLETE, MANIFEST};
pub(crate) use layout::{array_at, u32_at, u64_at};
pub(crate) use version::SHARDS_FILE;
pub use version::{
    CLUSTER_FILE, FORMAT_MIN, FORMAT_VERSION, FormatMismatch, UpgradeRequired, require_json_format,
};
