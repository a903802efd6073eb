//! Writes the golden data of a format version. See `tests/golden/README.md`.
#![expect(clippy::unwrap_used, reason = "it fails as a test does, by panicking")]

mod features;
mod gateways;
mod kafka;
mod spread;
mod storage;
mod streams;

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
        Box::pin(gateways::write(program, store, &to)).await;
    }
    Box::pin(spread::write(program, &to)).await;
    storage::write(&to).await;
}

/// Builds a guest and blanks the directory of its dependencies, which panic messages contain.
async fn guest(name: &'static str) -> PathBuf {
    let built = logmill_tests::guest(name).await;
    let mut component = std::fs::read(&built).unwrap();
    let registries = std::env::var_os("CARGO_HOME")
        .map_or_else(|| std::env::home_dir().unwrap().join(".cargo"), PathBuf::from)
        .join("registry/src");
    for registry in registries.read_dir().unwrap() {
        let path = registry.unwrap().path().into_os_string().into_encoded_bytes();
        while let Some(start) = component.windows(path.len()).position(|bytes| bytes == path) {
            component[start..start + path.len()].fill(b'_');
        }
    }
    let blanked = built.with_extension("golden.wasm");
    std::fs::write(&blanked, component).unwrap();
    blanked
}
