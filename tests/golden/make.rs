//! Writes the golden data. See `tests/golden/README.md`.
#![expect(clippy::unwrap_used, reason = "it fails as a test does, by panicking")]

mod choices;
mod effects;
mod features;
mod gateways;
mod kafka;
mod spread;
mod storage;
mod streams;

use std::fs::File;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use logmill_tests::golden::effects::FORMAT_31;
use logmill_tests::golden::{Store, archive};
use logmill_tests::{DataDir, Program, files};

#[tokio::main]
async fn main() {
    let binary = PathBuf::from(
        std::env::args_os().nth(1).expect("usage: golden LOGMILL_BINARY [31-effects GUESTS]"),
    );
    let dir = DataDir::new();
    let to = dir.path();
    let program = Program::new(binary.canonicalize().unwrap().display().to_string().leak());
    if std::env::args().nth(2).is_some_and(|name| name == FORMAT_31) {
        Box::pin(effects::write(program, None, to)).await;
        return pack(to, &archive(FORMAT_31));
    }
    for store in [Store::Directory, Store::Bucket] {
        features::write(program, store, &to.join(store.name())).await;
        Box::pin(gateways::write(program, store, to)).await;
    }
    Box::pin(spread::write(program, to)).await;
    Box::pin(choices::write(program, to)).await;
    Box::pin(effects::write(program, Some("never"), to)).await;
    storage::write(to).await;
    pack(to, &archive(logmill_log::FORMAT_VERSION));
}

/// Archives the files of a directory, without their owners and times.
fn pack(dir: &Path, archive: &Path) {
    let encoder = GzEncoder::new(File::create(archive).unwrap(), Compression::best());
    let mut builder = tar::Builder::new(encoder);
    builder.mode(tar::HeaderMode::Deterministic);
    builder.sparse(false);
    let mut paths = files(dir);
    paths.sort();
    for path in paths {
        builder.append_path_with_name(&path, path.strip_prefix(dir).unwrap()).unwrap();
    }
    builder.into_inner().unwrap().finish().unwrap();
}

/// Builds a guest, or takes it from the directory of the third argument. Blanks the directory of its
/// dependencies, which panic messages contain.
async fn guest(name: &'static str) -> PathBuf {
    let built = match std::env::args_os().nth(3) {
        Some(directory) => Path::new(&directory).join(format!("{name}.wasm")),
        None => logmill_tests::guest(name).await,
    };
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
