//! Options for an engine on a simulated disk.

pub(crate) mod changes;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::Options;
use logmill_log::faulty::FaultyStorage;
use logmill_log::{JournalStore, Settings};
use logmill_model::TopicName;

/// The topic that the tests use.
pub(crate) fn topic() -> TopicName {
    "t".parse().unwrap()
}

/// Options with small files and a small tail cache, so that a few records roll files over and are read from
/// disk.
pub(crate) fn options(storage: &FaultyStorage, modules: &Path) -> Options {
    let settings =
        Settings { journal_file_bytes: 16 << 10, tail_bytes: 4 << 10, ..Settings::default() };
    Options {
        create_topics: false,
        retention_interval: Duration::from_millis(50),
        ..Options::new(
            Arc::new(JournalStore::new(Arc::new(storage.clone()), settings)),
            modules.to_owned(),
        )
    }
}

/// Waits until a condition holds. Panics with `what` after 30 seconds.
pub(crate) async fn until(what: &str, has_happened: impl Fn() -> bool) {
    let happened = tokio::time::timeout(Duration::from_secs(30), async {
        while !has_happened() {
            tokio::task::yield_now().await;
        }
    });
    happened.await.expect(what);
}
