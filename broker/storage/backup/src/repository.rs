//! Opens a repository, and reads its generations.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use logmill_log::backup::{ClusterBackup, MANIFEST};
use logmill_log::{FORMAT_VERSION, require_json_format};

use crate::generation::{
    Chunk, FileList, SERIES, chunk_object, chunks_dir, generation_object, generations_dir,
};
use crate::{Archived, ConnectStore, Entries, Error, Generation, Location, Store};

/// The object that identifies a repository, and has its format.
const MARKER: &str = "logmill-backups.json";

/// A directory or a prefix in an object store that has backups. Clones share their connection.
#[derive(Clone)]
pub struct Repository {
    store: Arc<dyn Store>,
    /// The location, for messages.
    pub(crate) place: String,
}

/// The generations of a repository.
#[derive(Debug, Default)]
pub struct Listing {
    /// The generations that can be read, oldest first.
    pub generations: Vec<Generation>,
    /// Why each of the others cannot be read.
    pub unreadable: Vec<Error>,
    /// The IDs of all series that have any data, including those without a generation.
    pub series: Vec<String>,
}

impl Repository {
    /// Returns whether a local directory is a repository.
    #[must_use]
    pub fn is_in(directory: &Path) -> bool {
        directory.join(MARKER).exists()
    }

    /// Opens an existing repository. `connect` is needed for an object store.
    ///
    /// # Errors
    /// If there is no repository, it cannot be read, or it has an unknown format.
    pub fn open(location: &Location, connect: Option<ConnectStore>) -> Result<Self, Error> {
        let repository = Self { store: location.store(connect)?, place: location.to_string() };
        // The generations can be read without the marker, since each has its own format.
        if repository.has_marker()? || !repository.series()?.is_empty() {
            return Ok(repository);
        }
        Err(Error::Rejected(match location {
            // Format 30 wrote each backup in that form.
            Location::Directory(path)
                if path.join(MANIFEST).exists() || ClusterBackup::is_in(path) =>
            {
                format!(
                    "{location} is a single backup, not a repository; start a broker on a copy of it, or a cluster with `logmill serve --store URL --restore-from DIR`"
                )
            }
            _ => format!("{location} does not exist, or has no backups"),
        }))
    }

    /// Opens a repository, or creates one if the location is empty.
    ///
    /// # Errors
    /// If the location has anything else, or cannot be written.
    pub fn create(location: &Location, connect: Option<ConnectStore>) -> Result<Self, Error> {
        Self::create_in(location.store(connect)?, location.to_string())
    }

    /// Like [`create`](Self::create), in a store that is already connected. `place` names it in
    /// messages.
    ///
    /// # Errors
    /// As for [`create`](Self::create).
    pub fn create_in(store: Arc<dyn Store>, place: String) -> Result<Self, Error> {
        let repository = Self { store, place };
        if repository.has_marker()? {
            return Ok(repository);
        }

        let Entries { objects, directories } = repository.list("")?;
        // A crash can leave the marker's temporary file in a directory.
        let has_objects = objects.keys().any(|name| name != MARKER && !name.starts_with(".tmp"));
        // A repository whose marker is lost or archived gets a new one.
        if has_objects || directories.iter().any(|name| name != SERIES) {
            let place = &repository.place;
            return Err(Error::Rejected(format!(
                "{place} is neither empty nor a backup repository; choose an empty directory or prefix"
            )));
        }
        let marker = format!("{{\"format\": {FORMAT_VERSION}}}\n");
        repository.store.put(MARKER, marker.into()).map_err(|cause| {
            let advice = format!("{cause}; choose a directory that the broker can write to");
            repository.failed("write to", io::Error::other(advice))
        })?;
        Ok(repository)
    }

    fn has_marker(&self) -> Result<bool, Error> {
        let marker = match self.get(MARKER) {
            Ok(Some(marker)) => marker,
            Ok(None) | Err(Error::Damaged { .. }) => return Ok(false),
            Err(error) => return Err(error),
        };
        self.require_format(&marker)?;
        Ok(true)
    }

    fn require_format(&self, json: &[u8]) -> Result<(), Error> {
        require_json_format(json)
            .map_err(|mismatch| Error::Format { place: self.place.clone(), mismatch })
    }

    /// Reads all generations.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub fn generations(&self) -> Result<Listing, Error> {
        let mut listing = Listing::default();
        for series in self.series()? {
            let numbers = self.numbers(&series)?;
            if !numbers.is_empty() || !self.chunks(&series)?.is_empty() {
                listing.series.push(series.clone());
            }
            for number in numbers {
                match self.generation(&series, number) {
                    Ok(generation) => listing.generations.push(generation),
                    Err(error @ Error::Store { .. }) => return Err(error),
                    Err(error) => listing.unreadable.push(error),
                }
            }
        }
        listing.generations.sort_by_key(|generation| (generation.created_ts, generation.number));
        Ok(listing)
    }

    /// Returns the only generation whose name begins with `name`. For `None`, returns the newest,
    /// provided that the repository has only one series.
    ///
    /// # Errors
    /// [`Error::Rejected`] if no generation matches, or several do; [`Error::Store`].
    pub fn find(&self, name: Option<&str>) -> Result<Generation, Error> {
        let (mut found, ambiguous) = match name {
            Some(name) => {
                let mut found = self.generations()?.generations;
                found.retain(|generation| generation.name.starts_with(name));
                if found.is_empty() {
                    return Err(self.not_found(&format!("has no generation {name}")));
                }
                (found, format!("has several generations that begin with {name}"))
            }
            None => {
                let ambiguous = "has backups of several logs, so choose one with --generation";
                (self.newest_of_each_series()?, ambiguous.to_owned())
            }
        };
        if found.len() == 1 { Ok(found.remove(0)) } else { Err(self.not_found(&ambiguous)) }
    }

    /// Returns the newest generation of each series, which are at least one.
    ///
    /// # Errors
    /// [`Error::Rejected`] if there is none, or if one of them cannot be read; [`Error::Store`].
    pub fn newest_of_each_series(&self) -> Result<Vec<Generation>, Error> {
        let mut generations = Vec::new();
        for series in self.series()? {
            let Some(number) = self.numbers(&series)?.pop() else { continue };
            generations.push(self.generation(&series, number).map_err(|error| match error {
                Error::Store { .. } => error,
                _ => {
                    Error::Rejected(format!("{error}; choose another generation with --generation"))
                }
            })?);
        }
        if generations.is_empty() {
            return Err(self.not_found("has no complete backup"));
        }
        generations.sort_by(|one, other| one.series.cmp(&other.series));
        Ok(generations)
    }

    /// Returns the error for a selection of generations. `what` continues a sentence about the repository.
    fn not_found(&self, what: &str) -> Error {
        let place = &self.place;
        Error::Rejected(format!(
            "{place} {what}; `logmill backup ls {place}` lists the generations"
        ))
    }

    /// Reads all data of a generation, and checks it against its hashes.
    ///
    /// # Errors
    /// [`Error::Damaged`] for the first chunk that is missing or has changed; [`Error::Store`].
    pub fn verify(&self, generation: &Generation) -> Result<(), Error> {
        let files = self.file_list(generation)?;
        files.chunks().try_for_each(|chunk| self.chunk(&generation.series, chunk).map(drop))
    }

    /// Lists the IDs of all series.
    pub(crate) fn series(&self) -> Result<Vec<String>, Error> {
        Ok(self.list(SERIES)?.directories)
    }

    /// Lists the numbers of the generations of a series, in ascending order.
    pub(crate) fn numbers(&self, series: &str) -> Result<Vec<u64>, Error> {
        let names = self.list(&generations_dir(series))?.objects.into_keys();
        let mut numbers: Vec<u64> =
            names.filter_map(|name| name.strip_suffix(".json")?.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    pub(crate) fn generation(&self, series: &str, number: u64) -> Result<Generation, Error> {
        let object = generation_object(series, number);
        let json = self.get(&object)?.ok_or_else(|| self.damaged(&object, "is missing"))?;
        self.require_format(&json)?;
        let generation: Generation = serde_json::from_slice(&json)
            .map_err(|error| self.damaged(&object, format_args!("is damaged ({error})")))?;
        if generation.object() != object {
            return Err(self.damaged(&object, "describes another generation"));
        }
        Ok(generation)
    }

    pub(crate) fn file_list(&self, generation: &Generation) -> Result<FileList, Error> {
        let json = self.chunk(&generation.series, &generation.file_list)?;
        serde_json::from_slice(&json).map_err(|error| {
            self.damaged(
                &generation.object(),
                format_args!("has an invalid list of files ({error})"),
            )
        })
    }

    /// Lists the chunks of a series, each with its size in bytes.
    pub(crate) fn chunks(&self, series: &str) -> Result<BTreeMap<String, u64>, Error> {
        Ok(self.list(&chunks_dir(series))?.objects)
    }

    /// Reads a chunk, and checks it against its hash.
    pub(crate) fn chunk(&self, series: &str, chunk: &Chunk) -> Result<Bytes, Error> {
        let object = chunk_object(series, &chunk.hash);
        match self.get(&object)? {
            Some(content) if Chunk::of(&content) == *chunk => Ok(content),
            Some(_) => Err(self.damaged(&object, "is damaged")),
            None => Err(self.damaged(&object, "is missing")),
        }
    }

    /// Whether a chunk that is listed has been archived, so that a restore could not read it.
    pub(crate) fn is_archived(&self, series: &str, chunk: &Chunk) -> Result<bool, Error> {
        let object = chunk_object(series, &chunk.hash);
        // An empty object has no first byte to read.
        if chunk.bytes == 0 {
            return match self.get(&object) {
                Err(Error::Damaged { .. }) => Ok(true),
                found => found.map(|_| false),
            };
        }
        self.store.is_archived(&object).map_err(|cause| self.failed("read", cause))
    }

    /// Creates the object of a generation. Fails if another writer has used its number.
    pub(crate) fn publish(&self, generation: &Generation) -> Result<(), Error> {
        let object = generation.object();
        let json = Bytes::from(serde_json::to_vec_pretty(generation).expect("it has plain fields"));
        let created = self.store.create(&object, json.clone());

        // The response may have been lost although the object was created.
        match (self.get(&object)?, created) {
            (Some(found), _) if found == json => Ok(()),
            (Some(_), _) => Err(Error::Rejected(format!(
                "a copy of this log has made a backup to {} at the same time; try again",
                self.place
            ))),
            (None, Err(cause)) => Err(self.failed("write to", cause)),
            (None, Ok(())) => Err(self.damaged(&object, "is missing")),
        }
    }

    pub(crate) fn put(&self, object: &str, bytes: Bytes) -> Result<(), Error> {
        self.store.put(object, bytes).map_err(|cause| self.failed("write to", cause))
    }

    pub(crate) fn delete(&self, object: &str) -> Result<(), Error> {
        self.store.delete(object).map_err(|cause| self.failed("delete from", cause))
    }

    fn get(&self, object: &str) -> Result<Option<Bytes>, Error> {
        self.store.get(object).map_err(|cause| {
            if Archived::is_cause_of(&cause) {
                return self.damaged(object, cause);
            }
            self.failed("read", cause)
        })
    }

    fn list(&self, dir: &str) -> Result<Entries, Error> {
        self.store.list(dir).map_err(|cause| self.failed("list", cause))
    }

    fn failed(&self, action: &'static str, cause: io::Error) -> Error {
        Error::Store { action, place: self.place.clone(), cause }
    }

    pub(crate) fn damaged(&self, object: &str, what: impl ToString) -> Error {
        Error::Damaged {
            place: self.place.clone(),
            object: object.to_owned(),
            what: what.to_string(),
        }
    }
}
