//! A data directory whose broker kills itself, like `kill -9`, at a disk step that the test
//! chooses.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_log::storage::{Storage, StorageFile, StorageLock, SyncSite};
use serde::{Deserialize, Serialize};

/// The environment variable with the step. Only the tests' program reads it.
pub const VARIABLE: &str = "HARNESS_KILL_AT";

/// Printed to stderr before the kill, followed by the step.
pub const LAST_WORDS: &str = "killed at";

/// A step on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Any change.
    Any,
    /// Any change, with writes torn halfway.
    AnyTorn,
    /// Create a file.
    Create,
    /// Rename a file.
    Rename,
    /// Remove a file.
    Remove,
    /// Write bytes.
    Write,
    /// Truncate a file.
    Truncate,
    /// Preallocate space.
    Preallocate,
    /// Sync a file or directory.
    Sync,
}

/// When counting starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CountFrom {
    /// At the start of the broker.
    Start,
    /// When the test calls [`Broker::arm`](crate::Broker::arm).
    Armed,
}

/// Kills the broker instead of running the nth matching step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KillAt {
    /// The step.
    pub step: Step,
    /// Prefix of its path in the data directory.
    pub path: String,
    /// Number of the step, from 1.
    pub nth: u64,
    /// When counting starts.
    pub from: CountFrom,
}

/// The file in the data directory that starts the count.
pub const ARMED: &str = "armed";

impl KillAt {
    /// Encodes it for the variable.
    #[must_use]
    pub fn to_variable(&self) -> String {
        serde_json::to_string(self).unwrap()
    }
}

/// Wraps the storage if the variable is set.
#[must_use]
pub fn wrap(storage: Arc<dyn Storage>) -> Arc<dyn Storage> {
    let Ok(text) = std::env::var(VARIABLE) else { return storage };
    let kill_at = serde_json::from_str(&text).expect("the step to die at is well-formed");
    let armed = Path::new(&storage.place()).join(ARMED);
    let steps = Arc::new(Steps { kill_at, armed, count: AtomicU64::new(0) });
    Arc::new(KillingStorage { storage, steps })
}

#[derive(Debug)]
struct Steps {
    kill_at: KillAt,
    armed: PathBuf,
    count: AtomicU64,
}

impl Steps {
    /// Whether to kill the process at this step.
    fn is_last(&self, step: Step, path: &str) -> bool {
        let KillAt { step: chosen, path: prefix, nth, from } = &self.kill_at;
        let any = matches!(chosen, Step::Any | Step::AnyTorn);
        (any || *chosen == step)
            && path.starts_with(prefix.as_str())
            && (*from == CountFrom::Start || self.armed.exists())
            && self.count.fetch_add(1, Ordering::Relaxed) + 1 == *nth
    }

    fn check(&self, step: Step, path: &str) {
        if self.is_last(step, path) {
            die(step, path);
        }
    }
}

fn die(step: Step, path: &str) -> ! {
    eprintln!("{LAST_WORDS}: {step:?} {path}");
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    loop {
        // The signal will arrive.
        std::thread::park();
    }
}

#[derive(Debug)]
struct KillingStorage {
    storage: Arc<dyn Storage>,
    steps: Arc<Steps>,
}

impl KillingStorage {
    fn file(&self, path: &str, file: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        Arc::new(KillingFile { file, path: path.to_owned(), steps: Arc::clone(&self.steps) })
    }
}

impl Storage for KillingStorage {
    fn place(&self) -> String {
        self.storage.place()
    }

    fn available(&self) -> io::Result<u64> {
        self.storage.available()
    }

    fn visit(&self, show: &mut dyn FnMut(&Path, u64)) {
        self.storage.visit(show);
    }

    fn lock(&self) -> io::Result<Box<dyn StorageLock>> {
        self.storage.lock()
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.steps.check(Step::Create, dir);
        self.storage.create_dir(dir)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.storage.list(dir)
    }

    fn create(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.steps.check(Step::Create, path);
        Ok(self.file(path, self.storage.create(path)?))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        Ok(self.file(path, self.storage.open(path)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.steps.check(Step::Rename, from);
        self.storage.rename(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.steps.check(Step::Remove, path);
        self.storage.remove(path)
    }

    fn sync_dir(&self, dir: &str, site: SyncSite) -> io::Result<()> {
        self.steps.check(Step::Sync, dir);
        self.storage.sync_dir(dir, site)
    }
}

#[derive(Debug)]
struct KillingFile {
    file: Arc<dyn StorageFile>,
    path: String,
    steps: Arc<Steps>,
}

impl StorageFile for KillingFile {
    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }

    fn read_at(&self, position: u64, length: usize) -> io::Result<Vec<u8>> {
        self.file.read_at(position, length)
    }

    fn write_at(&self, parts: &[IoSlice<'_>], position: u64) -> io::Result<()> {
        if self.steps.is_last(Step::Write, &self.path) {
            if self.steps.kill_at.step == Step::AnyTorn {
                let bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
                self.file.write_at(&[IoSlice::new(&bytes[..bytes.len() / 2])], position)?;
            }
            die(Step::Write, &self.path);
        }
        self.file.write_at(parts, position)
    }

    fn preallocate(&self, end: u64) -> io::Result<()> {
        self.steps.check(Step::Preallocate, &self.path);
        self.file.preallocate(end)
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.steps.check(Step::Truncate, &self.path);
        self.file.truncate(bytes)
    }

    fn sync(&self, site: SyncSite) -> io::Result<()> {
        self.steps.check(Step::Sync, &self.path);
        self.file.sync(site)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_encodes_the_step() {
        let path = "journal/ahead 1".to_owned();
        let kill_at = KillAt { step: Step::AnyTorn, path, nth: 17, from: CountFrom::Armed };
        assert_eq!(serde_json::from_str::<KillAt>(&kill_at.to_variable()).unwrap(), kill_at);
    }

    #[test]
    fn only_matching_steps_are_counted() {
        let path = "journal/".to_owned();
        let kill_at = KillAt { step: Step::Sync, path, nth: 2, from: CountFrom::Start };
        let steps = Steps { kill_at, armed: PathBuf::new(), count: AtomicU64::new(0) };
        assert!(!steps.is_last(Step::Sync, "journal/a"));
        assert!(!steps.is_last(Step::Write, "journal/a"));
        assert!(!steps.is_last(Step::Sync, "segments/a"));
        assert!(steps.is_last(Step::Sync, "journal/b"));
        assert!(!steps.is_last(Step::Sync, "journal/b"));
    }
}
