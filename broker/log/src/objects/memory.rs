//! [`Objects`] in memory, for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::Objects;
use crate::LogFuture;
use crate::traits::ready;

/// In-memory objects. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct MemoryObjects(Arc<Mutex<BTreeMap<String, Bytes>>>);

impl MemoryObjects {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.0.lock()
    }
}

impl Objects for MemoryObjects {
    fn put(&self, name: &str, bytes: Bytes) -> LogFuture<'_, ()> {
        self.lock().insert(name.to_owned(), bytes);
        ready(Ok(()))
    }

    fn get(&self, name: &str) -> LogFuture<'_, Option<Bytes>> {
        ready(Ok(self.lock().get(name).cloned()))
    }

    fn list(&self, dir: &str) -> LogFuture<'_, Vec<String>> {
        let name = |path: &String| Some(path.strip_prefix(dir)?.strip_prefix('/')?.to_owned());
        ready(Ok(self.lock().keys().filter_map(name).collect()))
    }

    fn delete(&self, name: &str) -> LogFuture<'_, ()> {
        self.lock().remove(name);
        ready(Ok(()))
    }
}
