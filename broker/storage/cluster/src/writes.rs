//! Tracks the objects that this process is writing, which tells a running upload from an abandoned one.

use std::sync::Arc;

use object_store::path::Path;
use parking_lot::Mutex;

/// The file names of the objects that are being written; each once per running write.
#[derive(Debug, Default)]
pub(crate) struct Writes(Mutex<Vec<String>>);

/// A write that counts as running until this is dropped.
#[derive(Debug)]
pub(crate) struct RunningWrite {
    writes: Arc<Writes>,
    name: String,
}

impl Writes {
    /// Notes a write of the object at `path`. Call it before the first request.
    pub(crate) fn begin(self: &Arc<Self>, path: &Path) -> RunningWrite {
        let name = path.filename().unwrap_or_default().to_owned();
        self.0.lock().push(name.clone());
        RunningWrite { writes: Arc::clone(self), name }
    }

    /// Whether an object with the file name of `path` is being written, in any directory.
    pub(crate) fn contains(&self, path: &Path) -> bool {
        self.0.lock().iter().any(|name| Some(name.as_str()) == path.filename())
    }
}

impl Drop for RunningWrite {
    fn drop(&mut self) {
        let mut names = self.writes.0.lock();
        if let Some(index) = names.iter().position(|name| *name == self.name) {
            names.swap_remove(index);
        }
    }
}
