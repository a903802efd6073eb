//! Watches a project's directory for changes, by polling.
//!
//! A build may also read files elsewhere, and reports them as its *inputs*. So the *selection* of
//! watched files changes after each build: [`Scope`] publishes it, and [`Watched`] polls it. A file
//! that is selected only after its build may have been edited during that build, which its
//! modification time reveals.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, DirEntry};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::watch;

use crate::Result;
use crate::project::Inputs;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of watched files.
const FILES_MAX: usize = 10_000;
/// The names of generated files and directories, and of directories with third-party code, which
/// are not watched.
const IGNORED: [&str; 5] = ["target", "node_modules", "vendor", "__pycache__", "package-lock.json"];
/// The endings of files that are not watched: build output, and logs, one of which may be this
/// command's own.
const IGNORED_SUFFIXES: [&str; 5] = [".wasm", ".egg-info", ".tsbuildinfo", ".log", ".out"];

/// A snapshot of the watched files, by path.
type Files = BTreeMap<PathBuf, State>;

/// The properties by which a change is detected: a file's time and size, or the names in a
/// directory.
#[derive(Debug, PartialEq, Eq)]
enum State {
    File { modified: Option<SystemTime>, bytes: u64 },
    Directory(BTreeSet<OsString>),
}

/// The files to watch, and the time at which the builds that reported them started.
struct Selection {
    inputs: Inputs,
    started: SystemTime,
}

/// Chooses the files that a [`Watched`] polls, after each attempt to apply the project.
pub(super) struct Scope {
    project: PathBuf,
    /// The inputs of the builds when the project was last applied successfully.
    applied: Inputs,
    selections: watch::Sender<Arc<Selection>>,
}

/// Polls the selected files, and remembers their last known state.
pub(super) struct Watched {
    selections: watch::Receiver<Arc<Selection>>,
    selection: Arc<Selection>,
    known: Files,
}

impl Scope {
    /// Starts watching the project's directory. Returns the scope, and the watcher that it
    /// controls.
    pub(super) fn new(project: PathBuf) -> (Self, Watched) {
        let inputs = Inputs { trees: BTreeSet::from([project.clone()]), ..Inputs::default() };
        let known = files(&inputs);
        let selection = Arc::new(Selection { inputs, started: Self::now() });
        let (sender, selections) = watch::channel(Arc::clone(&selection));
        let scope = Self { project, applied: Inputs::default(), selections: sender };
        (scope, Watched { selections, selection, known })
    }

    #[expect(clippy::disallowed_methods, reason = "file times are those of the system clock")]
    pub(super) fn now() -> SystemTime {
        SystemTime::now()
    }

    /// Selects the inputs of an attempt to apply the project, which began at `started`. A failed
    /// attempt may not have found them all, so the inputs of the last successful one then stay
    /// selected.
    pub(super) fn update(&mut self, mut inputs: Inputs, started: SystemTime, is_applied: bool) {
        if is_applied {
            self.applied.clone_from(&inputs);
        } else {
            inputs.merge(self.applied.clone());
        }
        inputs.trees.insert(self.project.clone());
        self.selections.send_replace(Arc::new(Selection { inputs, started }));
    }
}

impl Watched {
    /// Waits until a file is written, created or removed, and one further poll has found no more
    /// changes.
    pub(super) async fn changed(self) -> Result<Self> {
        let mut watched = self;
        let mut is_changed = false;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let poll = move || (watched.poll(), watched);
            let (is_changing, polled) = logmill_task::blocking(poll).await?;
            if is_changed && !is_changing {
                return Ok(polled);
            }
            is_changed = is_changing;
            watched = polled;
        }
    }

    /// Returns whether a file has changed since the last call, and adopts a new selection if there
    /// is one. A newly selected file counts as changed if it was modified after its build started.
    fn poll(&mut self) -> bool {
        let now = files(&self.selection.inputs);
        let is_changed = now != self.known;
        self.known = now;

        let selection = Arc::clone(&self.selections.borrow());
        if Arc::ptr_eq(&selection, &self.selection) {
            return is_changed;
        }

        let selected = files(&selection.inputs);
        let is_edited = selected.iter().any(|(path, state)| match (self.known.get(path), state) {
            (Some(known), _) => known != state,
            (None, State::File { modified, .. }) => *modified >= Some(selection.started),
            (None, State::Directory(_)) => false,
        });
        self.selection = selection;
        self.known = selected;
        is_changed || is_edited
    }
}

/// Returns the current state of the selected paths, and of the files in the selected trees, up to
/// [`FILES_MAX`].
fn files(inputs: &Inputs) -> Files {
    let existing = inputs.paths.iter().filter_map(|path| Some((path.clone(), state(path)?)));
    let mut found: Files = existing.take(FILES_MAX).collect();
    let mut dirs: Vec<PathBuf> = inputs.trees.iter().cloned().collect();
    while let Some(dir) = dirs.pop() {
        for entry in sources(&dir) {
            let path = entry.path();
            // `file_type` does not follow links, so a cycle of links is harmless.
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                if !inputs.trees.contains(&path) {
                    dirs.push(path);
                }
            } else if found.len() < FILES_MAX
                && let Some(current) = state(&path)
            {
                found.insert(path, current);
            }
        }
    }
    found
}

/// Returns the current state of a file or directory, or `None` if it cannot be read.
fn state(path: &Path) -> Option<State> {
    let metadata = fs::metadata(path).ok()?;
    if metadata.is_dir() {
        return Some(State::Directory(sources(path).map(|entry| entry.file_name()).collect()));
    }
    Some(State::File { modified: metadata.modified().ok(), bytes: metadata.len() })
}

/// The entries of a directory that are neither hidden nor generated.
fn sources(dir: &Path) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        !(name.starts_with('.')
            || IGNORED.contains(&&*name)
            || IGNORED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sources_are_watched() {
        let dir = tempfile::tempdir().unwrap();
        for path in [
            "src/lib.rs",
            "logmill.toml",
            "target/x",
            ".venv/y",
            "module.wasm",
            "dev.log",
            "vendor/z",
            "node_modules/a/b.js",
            "src/__pycache__/a.pyc",
            "package-lock.json",
            "a.egg-info/PKG-INFO",
        ] {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "1").unwrap();
        }
        let (_scope, mut watched) = Scope::new(dir.path().to_owned());
        assert_eq!(watched.known.len(), 2);
        assert!(!watched.poll());
        fs::write(dir.path().join("src/lib.rs"), "12").unwrap();
        assert!(watched.poll());
    }

    #[test]
    fn the_inputs_of_builds_are_watched_outside_the_project() {
        let dir = tempfile::tempdir().unwrap();
        let library = dir.path().join("library");
        let missing = dir.path().join("tsconfig.json");
        fs::create_dir(&library).unwrap();
        fs::write(library.join("a.py"), "1").unwrap();
        let inputs = Inputs {
            paths: BTreeSet::from([missing.clone()]),
            trees: BTreeSet::from([library.clone()]),
        };
        let later = Scope::now() + Duration::from_secs(10);
        let (mut scope, mut watched) = Scope::new(dir.path().join("project"));
        scope.update(inputs.clone(), later, true);
        assert!(!watched.poll());
        fs::write(&missing, "1").unwrap();
        assert!(watched.poll());

        scope.update(Inputs::default(), later, false);
        assert!(!watched.poll());
        fs::write(library.join("a.py"), "12").unwrap();
        assert!(watched.poll(), "a failure keeps the earlier inputs");

        scope.update(Inputs::default(), later, true);
        assert!(!watched.poll());
        fs::write(library.join("a.py"), "123").unwrap();
        assert!(!watched.poll(), "no longer an input");

        scope.update(inputs, SystemTime::UNIX_EPOCH, true);
        assert!(watched.poll(), "edited during the build");
        assert!(!watched.poll());
    }
}
