//! Writes a new generation.
//!
//! A log file only grows, apart from its last entry. So a file is cut at the same positions as in
//! the previous generation, and its last few bytes get a chunk of their own. Only that chunk and the
//! new data then have to be stored.

use std::collections::{BTreeMap, HashMap, VecDeque};

use bytes::Bytes;
use logmill_log::FORMAT_VERSION;
use logmill_log::backup::BackupSink;
use logmill_model::{BackupRetention, ClusterId, Restores, Timestamp};

use crate::generation::{Chunk, FileList, StoredFile, chunk_object, random_hex};
use crate::{Error, Generation, History, Repository};

/// The maximum size of a chunk of a file, in bytes.
const CHUNK_BYTES_MAX: usize = 8 << 20;
/// The size of a file's last chunk in bytes. It covers the entry that seals the copy of a log file.
const TAIL_BYTES: usize = 1024;
/// The size in bytes below which new data stays in a file's last chunk. The next backup stores it
/// again, so that frequent backups do not leave countless tiny chunks.
const CHUNK_BYTES_MIN: usize = 32 << 10;
/// The number of chunks that are stored concurrently.
const CONCURRENT_CHUNKS: usize = 4;
/// The number of chunks of which the store is asked concurrently whether they are archived.
const CONCURRENT_CHECKS: usize = 16;

/// How a backup checks the chunks that the repository already has. It stores those again that are
/// archived, and always reads new ones back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verification {
    /// They must be listed with their size. Files of the log that have not changed are not read.
    Sizes,
    /// They are read and compared with the log, and replaced if they are damaged.
    Contents,
}

/// A backup in progress. The log passes its files to it as a [`BackupSink`].
pub struct Upload {
    repository: Repository,
    verification: Verification,
    series: String,
    /// Where the log is.
    origin: String,
    name: String,
    created: Timestamp,
    /// The newest generation of the series, unless this is its first.
    previous: Option<Generation>,
    /// The files of `previous`, by shard and path.
    previous_files: HashMap<(usize, String), StoredFile>,
    /// The size of each chunk that the series had when this backup began.
    existing: BTreeMap<String, u64>,
    /// The files that are complete.
    files: FileList,
    /// The file that is being received.
    current: Option<CurrentFile>,
    /// The chunks that are yet to be stored or checked.
    pending: Vec<(Chunk, Bytes)>,
    /// The bytes that were written to the repository.
    stored_bytes: u64,
}

/// A file whose end has not been received yet.
struct CurrentFile {
    /// Its path and its chunks so far.
    stored: StoredFile,
    /// The sizes of its next chunks in the previous generation, without the last.
    earlier_sizes: VecDeque<usize>,
    /// The bytes after its last chunk.
    rest: Vec<u8>,
}

/// The result of a backup.
#[derive(Debug)]
pub struct Completed {
    /// The new generation.
    pub generation: Generation,
    /// The bytes that were written to the repository.
    pub stored_bytes: u64,
    /// The names of the generations that the retention has removed, or why it has stopped early.
    pub pruned: Result<Vec<String>, Error>,
}

impl Repository {
    /// Begins a backup, at the time `now`, of the log that has this `history`.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub fn begin(
        &self,
        history: &History,
        verification: Verification,
        now: Timestamp,
    ) -> Result<Upload, Error> {
        let (series, previous) = self.series_to_continue(history)?;
        let files = match previous.as_ref().map(|previous| self.file_list(previous)) {
            Some(Ok(files)) => files,
            Some(Err(error @ Error::Store { .. })) => return Err(error),
            // Without the list, the backup only stores more.
            Some(Err(_)) | None => FileList::default(),
        };
        let mut previous_files = HashMap::new();
        for (shard, files) in files.shards.into_iter().enumerate() {
            previous_files.extend(files.into_iter().map(|file| ((shard, file.path.clone()), file)));
        }

        Ok(Upload {
            repository: self.clone(),
            verification,
            existing: self.chunks(&series)?,
            series,
            origin: history.home.clone(),
            name: Generation::new_name(now)?,
            created: now,
            previous,
            previous_files,
            files: FileList::default(),
            current: None,
            pending: Vec::new(),
            stored_bytes: 0,
        })
    }

    /// Returns the ID and the newest generation of the series that the log continues, or a new ID.
    fn series_to_continue(&self, history: &History) -> Result<(String, Option<Generation>), Error> {
        let present = self.series()?;
        for series in history.series().filter(|own| present.iter().any(|found| found == own)) {
            let Some(number) = self.numbers(series)?.pop() else {
                // Its first backup was interrupted.
                return Ok((series.to_owned(), None));
            };
            match self.generation(series, number) {
                Ok(newest) if history.has_written(&newest) => {
                    return Ok((series.to_owned(), Some(newest)));
                }
                Err(error @ Error::Store { .. }) => return Err(error),
                // Another log has continued the series, or may have.
                Ok(_) | Err(_) => {}
            }
        }
        Ok((random_hex::<8>()?, None))
    }
}

impl Upload {
    /// Begins the next shard, to which the following files belong. Also call it for the first.
    pub fn begin_shard(&mut self) {
        self.files.shards.push(Vec::new());
    }

    /// Completes the generation, and then prunes its series. `keep` replaces the retention of the
    /// series; with `None`, that stays as it is.
    ///
    /// # Errors
    /// If the generation is not complete, or cannot be restored. No other generation is changed in that
    /// case.
    pub fn finish(
        &mut self,
        cluster: ClusterId,
        restores: Restores,
        keep: Option<BackupRetention>,
    ) -> Result<Completed, Error> {
        let list = serde_json::to_vec(&self.files).expect("it has plain fields");
        let file_list = self.add_chunk(list)?;
        self.store_pending()?;
        self.require_chunks()?;

        let keep = match keep {
            Some(keep) => keep,
            None => self.inherited_retention(cluster)?,
        };
        let previous = self.previous.as_ref();
        let generation = Generation {
            format: FORMAT_VERSION,
            name: self.name.clone(),
            series: self.series.clone(),
            number: previous.map_or(1, |previous| previous.number + 1),
            cluster: cluster.to_string(),
            origin: self.origin.clone(),
            created_ts: self.created,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            shards: self.files.shards.len() as u16,
            files: self.files.files().count() as u64,
            bytes: self.files.files().map(StoredFile::bytes).sum(),
            keep,
            restores,
            file_list,
        };
        self.repository.publish(&generation)?;
        // A concurrent removal of generations did not know this one until now.
        self.require_chunks()?;

        let mut unused = std::mem::take(&mut self.existing).into_keys().collect();
        unused = &unused - &self.files.hashes(&generation);
        let pruned = self.repository.prune(&generation, unused);
        Ok(Completed { generation, stored_bytes: self.stored_bytes, pruned })
    }

    /// Returns the ID of the series that the backup belongs to.
    #[must_use]
    pub fn series(&self) -> &str {
        &self.series
    }

    pub(crate) fn place(&self) -> &str {
        &self.repository.place
    }

    /// Returns the names that the newest generation of the series can have after this backup.
    pub(crate) fn possible_newest(&self) -> Vec<String> {
        self.previous.iter().map(|previous| &previous.name).chain([&self.name]).cloned().collect()
    }

    /// Returns the retention of the previous generation. A new series has that of the newest generation
    /// with the same `cluster` ID, since its log was restored, copied or moved from that one.
    fn inherited_retention(&self, cluster: ClusterId) -> Result<BackupRetention, Error> {
        if let Some(previous) = &self.previous {
            return Ok(previous.keep);
        }
        let mut all = self.repository.generations()?.generations.into_iter();
        let newest = all.rfind(|generation| generation.cluster == cluster.to_string());
        Ok(newest.map(|generation| generation.keep).unwrap_or_default())
    }

    /// Fails unless the repository lists every chunk of the new generation, with its size.
    fn require_chunks(&self) -> Result<(), Error> {
        let listed = self.repository.chunks(&self.series)?;
        match self.files.chunks().find(|chunk| listed.get(&chunk.hash) != Some(&chunk.bytes)) {
            None => Ok(()),
            Some(chunk) => {
                let object = chunk_object(&self.series, &chunk.hash);
                Err(self.repository.damaged(&object, "was removed during the backup; try again"))
            }
        }
    }

    fn previous_file(&self, path: &str) -> Option<&StoredFile> {
        self.previous_files.get(&(self.files.shards.len().checked_sub(1)?, path.to_owned()))
    }

    fn is_listed(&self, chunk: &Chunk) -> bool {
        self.existing.get(&chunk.hash) == Some(&chunk.bytes)
    }

    /// Whether all `chunks` are known not to be archived. After an error, storing them asks again.
    fn are_readable(&self, chunks: &[Chunk]) -> bool {
        let is_readable =
            |chunk: &Chunk| matches!(self.repository.is_archived(&self.series, chunk), Ok(false));
        chunks
            .chunks(CONCURRENT_CHECKS)
            .all(|some| !concurrently(some, is_readable).contains(&false))
    }

    fn add_file(&mut self, file: StoredFile) {
        self.files.shards.last_mut().expect("a shard is begun before its files").push(file);
    }

    /// Adds a chunk with this content. It is in the repository after the next
    /// [`store_pending`](Self::store_pending).
    fn add_chunk(&mut self, content: Vec<u8>) -> Result<Chunk, Error> {
        let chunk = Chunk::of(&content);
        self.pending.push((chunk.clone(), content.into()));
        if self.pending.len() >= CONCURRENT_CHUNKS {
            self.store_pending()?;
        }
        Ok(chunk)
    }

    /// Stores the pending chunks concurrently.
    fn store_pending(&mut self) -> Result<(), Error> {
        let pending = std::mem::take(&mut self.pending);
        for result in concurrently(&pending, |(chunk, content)| self.store(chunk, content.clone()))
        {
            self.stored_bytes += result?;
        }
        Ok(())
    }

    /// Stores a chunk unless the repository has it intact, and reads it back. Returns the bytes
    /// that were written.
    fn store(&self, chunk: &Chunk, content: Bytes) -> Result<u64, Error> {
        if self.is_listed(chunk) && !self.repository.is_archived(&self.series, chunk)? {
            if self.verification == Verification::Sizes {
                return Ok(0);
            }
            match self.repository.chunk(&self.series, chunk) {
                Ok(_) => return Ok(0),
                // Storing it again also repairs the earlier generations that have it.
                Err(Error::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.repository.put(&chunk_object(&self.series, &chunk.hash), content)?;
        self.repository.chunk(&self.series, chunk)?;
        Ok(chunk.bytes)
    }

    /// Makes a chunk of the first `bytes` after the last chunk of `file`.
    fn cut(&mut self, file: &mut CurrentFile, bytes: usize) -> Result<(), Error> {
        let after = file.rest.split_off(bytes);
        let content = std::mem::replace(&mut file.rest, after);
        file.stored.chunks.push(self.add_chunk(content)?);
        Ok(())
    }
}

/// Does the `work` for each of the `items` on its own thread, and returns the results.
fn concurrently<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(move || work(item))).collect();
        let resume_panic = |panic| std::panic::resume_unwind(panic);
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(resume_panic)).collect()
    })
}

impl BackupSink for Upload {
    fn reuse(&mut self, path: &str, version: &str) -> Option<u64> {
        let file = self.previous_file(path)?.clone();
        let is_reusable = self.verification == Verification::Sizes
            && file.version.as_deref() == Some(version)
            && file.chunks.iter().all(|chunk| self.is_listed(chunk))
            && self.are_readable(&file.chunks);
        if !is_reusable {
            return None;
        }
        let bytes = file.bytes();
        self.add_file(file);
        Some(bytes)
    }

    fn begin_file(&mut self, path: &str, version: Option<&str>) -> Result<(), logmill_log::Error> {
        let earlier = self.previous_file(path).map_or(&[][..], |file| &file.chunks);
        let mut earlier_sizes: VecDeque<usize> =
            earlier.iter().map(|chunk| (chunk.bytes as usize).clamp(1, CHUNK_BYTES_MAX)).collect();
        earlier_sizes.pop_back();

        let version = version.map(str::to_owned);
        let stored = StoredFile { path: path.to_owned(), version, chunks: Vec::new() };
        self.current = Some(CurrentFile { stored, earlier_sizes, rest: Vec::new() });
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), logmill_log::Error> {
        let mut file = self.current.take().expect("a file is begun before it is written");
        file.rest.extend_from_slice(bytes);
        loop {
            let size = file.earlier_sizes.front().copied().unwrap_or(CHUNK_BYTES_MAX);
            // The last chunk of a file is never empty, since the next backup does not keep its size.
            if file.rest.len() <= size {
                break;
            }
            file.earlier_sizes.pop_front();
            self.cut(&mut file, size)?;
        }
        self.current = Some(file);
        Ok(())
    }

    fn end_file(&mut self) -> Result<(), logmill_log::Error> {
        let mut file = self.current.take().expect("a file is begun before it ends");
        if let Some(body) = file.rest.len().checked_sub(TAIL_BYTES)
            && body >= CHUNK_BYTES_MIN
        {
            self.cut(&mut file, body)?;
        }
        let tail = file.rest.len();
        self.cut(&mut file, tail)?;
        self.add_file(file.stored);
        Ok(())
    }
}
