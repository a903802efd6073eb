//! [`Objects`] in memory, for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::Objects;
use crate::LogFuture;
use crate::traits::ready;

/// In-memory objects. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct MemoryObjects(Arc<Mutex<BTreeMap<String, Bytes>>>);

impl Objects for MemoryObjects {
    fn put(&self, name: &str, bytes: Bytes) -> LogFuture<'_, ()> {
        self.0.lock().insert(name.to_owned(), bytes);
        ready(Ok(()))
    }

    fn get(&self, name: &str) -> LogFuture<'_, Option<Bytes>> {
        ready(Ok(self.0.lock().get(name).cloned()))
    }

    fn list(&self, dir: &str) -> LogFuture<'_, Vec<String>> {
        let name = |path: &String| Some(path.strip_prefix(dir)?.strip_prefix('/')?.to_owned());
        ready(Ok(self.0.lock().keys().filter_map(name).collect()))
    }

    fn delete(&self, name: &str) -> LogFuture<'_, ()> {
        self.0.lock().remove(name);
        ready(Ok(()))
    }
}
