//! The header of a log file: its kind, owner and salt.
//!
//! # Layout: 4096 bytes (little-endian)
//!
//! | at | bytes | file header |
//! |---:|---:|---|
//! | 0 | 80 | the fields below |
//! | 2048 | 80 | a second copy, in case a sector is bad |
//! | | | zeros between and after |
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 8 | magic, `LOGMILLJ` |
//! | 8 | 1 | [format](crate::FORMAT_VERSION) of the broker that created the file |
//! | 9 | 1 | kind: 0 journal, 1 segment |
//! | 10 | 2 | shard |
//! | 12 | 4 | 0 |
//! | 16 | 16 | cluster id |
//! | 32 | 16 | salt: random, never exposed |
//! | 48 | 8 | CSN of the first entry; of a segment, that of the first file that it was made from |
//! | 56 | 8 | epoch: the broker run that created the file |
//! | 64 | 8 | supersedes: 0, or the CSN from which on this file replaces all older ones; 0 in a segment |
//! | 72 | 4 | 0 |
//! | 76 | 4 | CRC-32C of the 76 bytes before |
//!
//! The salt is part of the checksum of every entry's header. So neither bytes from a client nor
//! leftovers of another file can pass for an entry of this one.

use logmill_model::{ClusterId, Csn, Epoch, ShardId};

use super::layout::{array_at, u16_at, u32_at, u64_at};
use super::version::{FormatMismatch, require_readable};
use crate::Error;

/// The size of a file's header, after which entries begin.
pub(crate) const FILE_HEADER_BYTES: usize = 4096;
const MAGIC: [u8; 8] = *b"LOGMILLJ";
const FIELDS_BYTES: usize = 80;
const CRC_AT: usize = 76;
/// The positions of the two copies of the fields in the header.
const COPIES_AT: [usize; 2] = [0, 2048];

const _: () = assert!(COPIES_AT[1] + FIELDS_BYTES <= FILE_HEADER_BYTES);

/// The identity shared by all files of one broker run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StartIdentity {
    pub(crate) cluster: ClusterId,
    pub(crate) shard: ShardId,
    pub(crate) epoch: Epoch,
}

/// A file's 128 secret random bits, which are part of the checksum of each of its entry headers.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug)]
#[debug("Salt")]
pub(crate) struct Salt(pub(crate) [u8; 16]);

impl Salt {
    /// A new salt for the file at `path`.
    pub(crate) fn random(path: &str) -> Result<Self, Error> {
        random_bytes(path).map(Self)
    }
}

/// Generates 16 random bytes. `path` is only used in the error message.
pub(crate) fn random_bytes(path: &str) -> Result<[u8; 16], Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| {
        Error::io("generate random bytes for", path, std::io::Error::other(error.to_string()))
    })?;
    Ok(bytes)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    /// A journal file, which holds commits in order.
    Journal = 0,
    /// A segment, which holds the records that the cleaner retained from older files, sorted by
    /// partition.
    Segment = 1,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileHeader {
    /// The format of the broker that created the file.
    pub(crate) format: u8,
    pub(crate) kind: FileKind,
    pub(crate) shard: ShardId,
    pub(crate) cluster: ClusterId,
    pub(crate) salt: Salt,
    /// The sequence number of the file's first commit.
    pub(crate) first: Csn,
    /// The run of the broker that created the file.
    pub(crate) epoch: Epoch,
    /// The commit from which this file replaces all older files, if a recovery created it.
    pub(crate) supersedes: Option<Csn>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DecodedFileHeader {
    Header(FileHeader),
    OtherFormat(FormatMismatch),
    /// Neither copy of the header is valid.
    Bad,
}

impl FileHeader {
    pub(crate) fn encode(&self) -> [u8; FILE_HEADER_BYTES] {
        let mut fields = [0; FIELDS_BYTES];
        fields[..8].copy_from_slice(&MAGIC);
        fields[8] = self.format;
        fields[9] = self.kind as u8;
        fields[10..12].copy_from_slice(&self.shard.0.to_le_bytes());
        fields[16..32].copy_from_slice(&self.cluster.0);
        fields[32..48].copy_from_slice(&self.salt.0);
        fields[48..56].copy_from_slice(&self.first.0.to_le_bytes());
        fields[56..64].copy_from_slice(&self.epoch.0.to_le_bytes());
        fields[64..72].copy_from_slice(&self.supersedes.map_or(0, |csn| csn.0).to_le_bytes());
        let crc = crc32c::crc32c(&fields[..CRC_AT]);
        fields[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        let mut bytes = [0; FILE_HEADER_BYTES];
        for at in COPIES_AT {
            bytes[at..at + FIELDS_BYTES].copy_from_slice(&fields);
        }
        bytes
    }

    /// Decodes the header from the first bytes of a file, using its second copy if the first is not
    /// valid. `bytes` may be shorter than a header.
    pub(crate) fn decode(bytes: &[u8]) -> DecodedFileHeader {
        let copies = COPIES_AT.map(|at| match bytes.get(at..at + FIELDS_BYTES) {
            Some(fields) => Self::decode_copy(fields),
            None => DecodedFileHeader::Bad,
        });
        let [first, second] = copies;
        match (first, second) {
            (DecodedFileHeader::Header(_), _) | (_, DecodedFileHeader::Bad) => first,
            _ => second,
        }
    }

    fn decode_copy(fields: &[u8]) -> DecodedFileHeader {
        // No format has the number 0, but a torn write may end after the magic.
        if fields[..8] != MAGIC || fields[8] == 0 {
            return DecodedFileHeader::Bad;
        }
        if let Err(mismatch) = require_readable(fields[8].into()) {
            return DecodedFileHeader::OtherFormat(mismatch);
        }
        if u32_at(fields, CRC_AT) != crc32c::crc32c(&fields[..CRC_AT]) {
            return DecodedFileHeader::Bad;
        }
        let kind = match fields[9] {
            0 => FileKind::Journal,
            1 => FileKind::Segment,
            _ => return DecodedFileHeader::Bad,
        };
        let supersedes = u64_at(fields, 64);
        DecodedFileHeader::Header(Self {
            format: fields[8],
            kind,
            shard: ShardId(u16_at(fields, 10)),
            cluster: ClusterId(array_at(fields, 16)),
            salt: Salt(array_at(fields, 32)),
            first: Csn(u64_at(fields, 48)),
            epoch: Epoch(u64_at(fields, 56)),
            supersedes: (supersedes != 0).then_some(Csn(supersedes)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> FileHeader {
        FileHeader {
            format: 30,
            kind: FileKind::Journal,
            shard: ShardId(0x21),
            cluster: ClusterId([0x11; 16]),
            salt: Salt([0x22; 16]),
            first: Csn(0x33),
            epoch: Epoch(0x44),
            supersedes: Some(Csn(0x33)),
        }
    }

    #[test]
    fn the_layout_is_the_documented_one() {
        let mut golden = Vec::new();
        golden.extend(b"LOGMILLJ");
        golden.extend([30, 0, 0x21, 0, 0, 0, 0, 0]);
        golden.extend([0x11; 16]);
        golden.extend([0x22; 16]);
        golden.extend([0x33, 0, 0, 0, 0, 0, 0, 0, 0x44, 0, 0, 0, 0, 0, 0, 0]);
        golden.extend([0x33, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        golden.extend(0xf299_76e1_u32.to_le_bytes());
        let bytes = example().encode();
        assert_eq!(bytes[..80], golden);
        assert_eq!(bytes[2048..2128], golden);
        assert!(bytes[80..2048].iter().chain(&bytes[2128..]).all(|byte| *byte == 0));
    }

    #[test]
    fn a_segment_header_names_its_kind() {
        let segment = FileHeader { kind: FileKind::Segment, supersedes: None, ..example() };
        let bytes = segment.encode();
        assert_eq!(bytes[9], 1);
        assert_eq!(FileHeader::decode(&bytes), DecodedFileHeader::Header(segment));
    }

    #[test]
    fn one_valid_copy_is_enough() {
        let good = example().encode();
        for at in (0..80).chain(2048..2128) {
            let mut bytes = good;
            bytes[at] ^= 0x10;
            assert_eq!(FileHeader::decode(&bytes), DecodedFileHeader::Header(example()), "{at}");
            bytes[(at + 2048) % 4096] ^= 1;
            assert!(!matches!(FileHeader::decode(&bytes), DecodedFileHeader::Header(_)), "{at}");
        }
        assert_eq!(FileHeader::decode(&good[..80]), DecodedFileHeader::Header(example()));
        for short in [0, 1, 79] {
            assert_eq!(FileHeader::decode(&good[..short]), DecodedFileHeader::Bad);
        }
    }

    #[test]
    fn another_format_is_distinguished_from_garbage() {
        let mut bytes = example().encode();
        for format in [crate::FORMAT_MIN - 1, crate::FORMAT_VERSION + 1] {
            bytes[8] = format;
            bytes[2048 + 8] = format;
            let mismatch = FormatMismatch { found: format.into() };
            assert_eq!(FileHeader::decode(&bytes), DecodedFileHeader::OtherFormat(mismatch));
        }
        assert_eq!(FileHeader::decode(&[0xff; 4096]), DecodedFileHeader::Bad);
    }
}
