//! The stored description of one backup, and its list of files.

use std::collections::BTreeSet;

use logmill_model::{BackupRetention, Restores, Timestamp};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::Error;

/// A complete backup of a log, or of all shards of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// The format of the log's files.
    pub format: u8,
    /// The name of the generation: its time in UTC and 8 random digits, such as
    /// `20270105T193000Z-5f0c2a91`.
    pub name: String,
    /// The ID of its series, in 16 hexadecimal digits.
    pub series: String,
    /// Its position in the series, from 1.
    pub number: u64,
    /// The ID of the broker's log or cluster. A restored broker has that of its original.
    pub cluster: String,
    /// Where that log was: its data directory or the URL of its store, for people who choose a generation.
    pub origin: String,
    /// When the backup began. It has everything that was acknowledged before.
    pub created_ts: Timestamp,
    /// The release of the broker that made it.
    pub version: String,
    /// The number of shards.
    pub shards: u16,
    /// The number of its files.
    pub files: u64,
    /// The total size of its files, in bytes.
    pub bytes: u64,
    /// The retention of its series, which the next backup inherits.
    pub keep: BackupRetention,
    /// The restores in the history of its log.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub restores: Restores,
    /// The chunk with its [`FileList`].
    pub(crate) file_list: Chunk,
}

impl Generation {
    /// Returns a new name for a generation that begins at this time.
    pub(crate) fn new_name(created: Timestamp) -> Result<String, Error> {
        let time = created.to_rfc3339().replace(['-', ':'], "");
        let seconds = time.split(['.', 'Z']).next().unwrap_or_default();
        Ok(format!("{seconds}Z-{}", random_hex::<4>()?))
    }

    pub(crate) fn object(&self) -> String {
        generation_object(&self.series, self.number)
    }
}

/// A part of a file, which is stored once in each series.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The SHA-256 of the content, in hexadecimal.
    pub(crate) hash: String,
    pub(crate) bytes: u64,
}

impl Chunk {
    pub(crate) fn of(content: &[u8]) -> Self {
        Self { hash: hex::encode(digest(&SHA256, content)), bytes: content.len() as u64 }
    }
}

/// The files of a generation, for each shard.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct FileList {
    pub(crate) shards: Vec<Vec<StoredFile>>,
}

impl FileList {
    pub(crate) fn files(&self) -> impl Iterator<Item = &StoredFile> {
        self.shards.iter().flatten()
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.files().flat_map(|file| &file.chunks)
    }

    /// Returns the hashes of all chunks of a generation that has this list.
    pub(crate) fn hashes(&self, generation: &Generation) -> BTreeSet<String> {
        self.chunks().chain([&generation.file_list]).map(|chunk| chunk.hash.clone()).collect()
    }
}

/// A file of a generation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoredFile {
    /// The path in the data directory.
    pub(crate) path: String,
    /// The log's version of the file, if it never changes under that version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<String>,
    pub(crate) chunks: Vec<Chunk>,
}

impl StoredFile {
    pub(crate) fn bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.bytes).sum()
    }
}

/// The directory that has one subdirectory for each series.
pub(crate) const SERIES: &str = "series";

pub(crate) fn generations_dir(series: &str) -> String {
    format!("{SERIES}/{series}/generations")
}

pub(crate) fn generation_object(series: &str, number: u64) -> String {
    format!("{}/{number:08}.json", generations_dir(series))
}

pub(crate) fn chunks_dir(series: &str) -> String {
    format!("{SERIES}/{series}/chunks")
}

pub(crate) fn chunk_object(series: &str, hash: &str) -> String {
    format!("{}/{hash}", chunks_dir(series))
}

/// Returns `BYTES` random bytes in hexadecimal.
pub(crate) fn random_hex<const BYTES: usize>() -> Result<String, Error> {
    let mut random = [0; BYTES];
    getrandom::fill(&mut random)
        .map_err(|error| Error::Rejected(format!("no random numbers are available: {error}")))?;
    Ok(hex::encode(random))
}
