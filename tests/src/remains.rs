//! Plants random strings in a broker's data, and searches its files and objects for what remains of
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::path::Path;

use memchr::memmem::{find, find_iter};

use crate::{Rng, files};

/// The first bytes of a Zstandard frame (RFC 8878).
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The first bytes of a record batch that is compressed with LZ4.
const LZ4_BATCH: [u8; 4] = [1, 1, 0, 0];
/// The size of a record batch's header, whose last four bytes are its uncompressed size.
const BATCH_HEADER_BYTES: usize = 16;
/// The most bytes that are decompressed from one place.
const DECOMPRESSED_BYTES_MAX: u32 = 4 << 20;

/// The contents of files or objects, by their paths.
pub type Stored = BTreeMap<String, Vec<u8>>;

/// Random strings, each named after the place in which a test has stored it.
#[derive(Debug, Default, Clone)]
pub struct Secrets(BTreeMap<String, String>);

impl Secrets {
    /// Returns the string for a place, and creates it if it is new. It has 32 hexadecimal digits.
    pub fn of(&mut self, place: &str) -> String {
        let create = || {
            let mut rng = Rng::from_seed(crc32c::crc32c(place.as_bytes()).into());
            format!("{:016x}{:016x}", rng.number(), rng.number())
        };
        self.0.entry(place.to_owned()).or_insert_with(create).clone()
    }

    /// Returns the names of all places.
    #[must_use]
    pub fn places(&self) -> BTreeSet<&str> {
        self.0.keys().map(String::as_str).collect()
    }

    /// Returns the places whose strings are in `bytes`, either as they are or in compressed form.
    #[must_use]
    pub fn found_in(&self, bytes: &[u8]) -> BTreeSet<&str> {
        let decompressed = decompress_all(bytes);
        let is_found = |secret: &str| {
            // Where LZ4 compresses more than record batches, the middle of a random string is intact.
            let middle = &secret.as_bytes()[8..24];
            find(bytes, middle).is_some() || find(&decompressed, middle).is_some()
        };
        let found = self.0.iter().filter(|(_, secret)| is_found(secret));
        found.map(|(place, _)| place.as_str()).collect()
    }

    /// Returns each place whose string is still stored, with the paths that have it.
    #[must_use]
    pub fn remaining_in<'a>(&self, stored: &'a Stored) -> BTreeMap<&str, Vec<&'a str>> {
        let mut remaining = BTreeMap::<_, Vec<_>>::new();
        for (path, bytes) in stored {
            for place in self.found_in(bytes) {
                remaining.entry(place).or_default().push(path.as_str());
            }
        }
        remaining
    }
}

/// Reads all files below a directory, which a broker may be changing. Their paths are relative to it.
#[must_use]
pub fn read_files(dir: &Path) -> Stored {
    let read = |path: std::path::PathBuf| {
        let relative = path.strip_prefix(dir).unwrap().to_str().unwrap().to_owned();
        Some((relative, std::fs::read(&path).ok()?))
    };
    files(dir).into_iter().filter_map(read).collect()
}

/// Decompresses everything in `bytes` that begins like a compressed record batch, whether or not
/// anything still refers to it, and as far as it is valid.
fn decompress_all(bytes: &[u8]) -> Vec<u8> {
    let mut all = Vec::new();
    for at in find_iter(bytes, &ZSTD_MAGIC) {
        let frame = zstd::Decoder::with_buffer(&bytes[at..]).unwrap().single_frame();
        // An invalid frame leaves the bytes before its error.
        drop(frame.take(DECOMPRESSED_BYTES_MAX.into()).read_to_end(&mut all));
    }

    for at in find_iter(bytes, &LZ4_BATCH) {
        let Some((header, block)) = bytes[at..].split_at_checked(BATCH_HEADER_BYTES) else {
            continue;
        };
        let length = u32::from_le_bytes(*header.last_chunk().unwrap());
        if length <= DECOMPRESSED_BYTES_MAX {
            let mut records = vec![0; length as usize];
            // The end of the block is unknown, so this fails after it has filled the buffer.
            drop(lz4_flex::block::decompress_into(block, &mut records));
            all.append(&mut records);
        }
    }
    all
}
