//! Writes the golden data of a format version. See `tests/golden/README.md`.
#![expect(clippy::unwrap_used, reason = "it fails as a test does, by panicking")]

mod features;
mod storage;

use std::path::PathBuf;

use logmill_tests::Program;
use logmill_tests::golden::Store;

#[tokio::main]
async fn main() {
    let [binary, to] = [1, 2].map(|nth| {
        PathBuf::from(std::env::args_os().nth(nth).expect("usage: golden LOGMILL_BINARY DIRECTORY"))
    });
    assert!(!to.exists(), "{} exists; golden data is never regenerated", to.display());
    let program = Program::new(binary.canonicalize().unwrap().display().to_string().leak());
    for store in [Store::Directory, Store::Bucket] {
        features::write(program, store, &to.join(store.name())).await;
    }
    storage::write(&to).await;
}
