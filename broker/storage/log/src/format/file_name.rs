//! The names of files: `<first CSN>-<epoch>.journal` and `<first CSN>-<epoch>-<number>.segment`,
//! where the number counts the segments of one epoch. Numbers have 20 digits, so that a listing is
//! in the order of entries. No name is used twice.

use std::str::FromStr;

use derive_more::Display;
use logmill_model::{Csn, Epoch};

/// The directory of journal files.
pub(crate) const FOLDER: &str = "journal";
pub(crate) const SUFFIX: &str = ".journal";
/// The suffix of a file that keeps the bytes which recovery has cut off a journal file. It is added
/// to that journal file's name.
pub(crate) const TORN_SUFFIX: &str = ".torn";
/// The directory of segments.
pub(crate) const SEGMENT_FOLDER: &str = "segments";
pub(crate) const SEGMENT_SUFFIX: &str = ".segment";
/// The suffix that replaces a log file's own suffix in the name of its index.
pub(crate) const INDEX_SUFFIX: &str = ".index";
/// The name of the file whose presence flags the restore of a backup as incomplete.
pub const INCOMPLETE: &str = "backup-incomplete";
/// The name of the manifest, which lists the files of a complete backup.
pub const MANIFEST: &str = "backup.json";
const DIGITS: usize = 20;

/// The name of a journal file. Names are ordered by epoch (broker run) and then by first CSN, which
/// is the order in which the files were created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display("{first:020}-{epoch:020}{SUFFIX}")]
pub(crate) struct FileName {
    pub(crate) epoch: Epoch,
    pub(crate) first: Csn,
}

impl FileName {
    pub(crate) fn path(self) -> String {
        format!("{FOLDER}/{self}")
    }
}

/// The last component of a path.
pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// The path of the index that belongs to the log file at `path`.
pub(crate) fn index_path(path: &str) -> String {
    let stem = path.rsplit_once('.').map_or(path, |(stem, _)| stem);
    format!("{stem}{INDEX_SUFFIX}")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display("{first:020}-{epoch:020}-{number:020}{SEGMENT_SUFFIX}")]
pub(crate) struct SegmentName {
    pub(crate) first: Csn,
    pub(crate) epoch: Epoch,
    pub(crate) number: u64,
}

impl SegmentName {
    pub(crate) fn path(self) -> String {
        format!("{SEGMENT_FOLDER}/{self}")
    }
}

impl FromStr for SegmentName {
    type Err = InvalidFileName;

    fn from_str(text: &str) -> Result<Self, InvalidFileName> {
        let stem = text.strip_suffix(SEGMENT_SUFFIX).ok_or(InvalidFileName)?;
        let (first, rest) = stem.split_once('-').ok_or(InvalidFileName)?;
        let (epoch, count) = rest.split_once('-').ok_or(InvalidFileName)?;
        Ok(Self {
            first: Csn(number(first)?),
            epoch: Epoch(number(epoch)?),
            number: number(count)?,
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InvalidFileName;

impl FromStr for FileName {
    type Err = InvalidFileName;

    fn from_str(text: &str) -> Result<Self, InvalidFileName> {
        let stem = text.strip_suffix(SUFFIX).ok_or(InvalidFileName)?;
        let (first, epoch) = stem.split_once('-').ok_or(InvalidFileName)?;
        Ok(Self { first: Csn(number(first)?), epoch: Epoch(number(epoch)?) })
    }
}

fn number(text: &str) -> Result<u64, InvalidFileName> {
    if text.len() != DIGITS || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(InvalidFileName);
    }
    text.parse().map_err(|_| InvalidFileName)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_name_parses_as_printed() {
        let name = FileName { first: Csn(17), epoch: Epoch(u64::MAX) };
        assert_eq!(name.to_string(), "00000000000000000017-18446744073709551615.journal");
        assert_eq!(name.to_string().parse(), Ok(name));
        for bad in ["", "1-1.journal", "00000000000000000017-00000000000000000001.torn"] {
            assert_eq!(bad.parse::<FileName>(), Err(InvalidFileName), "{bad}");
        }
        let plus = "+0000000000000000017-00000000000000000001.journal";
        assert_eq!(plus.parse::<FileName>(), Err(InvalidFileName));
    }

    #[test]
    fn a_segment_name_parses_as_printed() {
        let name = SegmentName { first: Csn(17), epoch: Epoch(4), number: 2 };
        let text = "00000000000000000017-00000000000000000004-00000000000000000002.segment";
        assert_eq!((name.to_string().as_str(), text.parse()), (text, Ok(name)));
        for bad in ["", "1-1-1.segment", "00000000000000000017-00000000000000000004.segment"] {
            assert_eq!(bad.parse::<SegmentName>(), Err(InvalidFileName), "{bad}");
        }
    }

    #[test]
    fn names_sort_by_epoch_and_then_by_first_entry() {
        let name = |first, epoch| FileName { first: Csn(first), epoch: Epoch(epoch) };
        assert!(name(9, 1) < name(3, 2) && name(3, 2) < name(4, 2));
    }
}
