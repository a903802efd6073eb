//! Builds test modules once, with the same builder as for users.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use logmill_build::{Options, Progress, build};
use tokio::sync::{Mutex, OnceCell};

use crate::{caches, files};

/// The root of the repository.
#[must_use]
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

/// A directory of `examples`.
#[must_use]
pub fn example(path: &str) -> PathBuf {
    let dir = repository().join("examples").join(path);
    assert!(dir.exists(), "{} exists", dir.display());
    dir
}

/// Installs Rust's WebAssembly target if it is missing, if necessary with `apt-get`. The `logmill` commands
/// of the tests have no terminal, so they would not install system packages themselves.
pub fn install_rust_target() {
    static RESULT: LazyLock<Result<(), logmill_build::Error>> = LazyLock::new(|| {
        // Unlike `eprintln!`, this is visible while a test's output is captured.
        let announce = |command: &str| {
            writeln!(std::io::stderr(), "installing system packages: `{command}`").is_ok()
        };
        let options = Options { may_install: &announce, ..Options::default() };
        logmill_build::install_rust_target(&repository(), &options)
    });
    if let Err(error) = &*RESULT {
        panic!("{error}");
    }
}

/// Builds a guest of `tests/guests` if necessary, and returns its component. Builds of several
/// processes are serialized.
pub async fn guest(name: &'static str) -> PathBuf {
    once(name, move || {
        let dir = repository().join("tests/guests").join(name);
        let stored =
            caches::guests().join("tests").join(format!("{name}-{:x}.wasm", sources_hash(&dir)));
        if stored.exists() {
            return stored;
        }
        install_rust_target();
        let note = |progress: Progress<'_>| {
            if let Progress::Note(text) = progress {
                eprintln!("{name}: {text}");
            }
        };
        let options = Options { progress: &note, ..Options::default() };
        let built = build(&dir, &options).unwrap_or_else(|error| panic!("{name}: {error}"));
        let unfinished = stored.with_extension(std::process::id().to_string());
        std::fs::create_dir_all(stored.parent().unwrap()).unwrap();
        std::fs::write(&unfinished, built.content).unwrap();
        std::fs::rename(unfinished, &stored).unwrap();
        stored
    })
    .await
}

/// Identifies the sources of a guest, the SDK and the builder. Cargo's own check is not enough to build a
/// guest only once, because the build of any other project removes its artifacts.
fn sources_hash(guest: &Path) -> u64 {
    let root = repository();
    let dirs = ["sdk/module/src", "sdk/build/src", "wit"].map(|dir| root.join(dir));
    let mut paths: Vec<_> = dirs.iter().flat_map(|dir| files(dir)).chain(files(guest)).collect();
    paths.extend(["Cargo.toml", "Cargo.lock", "sdk/module/Cargo.toml"].map(|file| root.join(file)));
    paths.sort();
    let mut hasher = DefaultHasher::new();
    paths.iter().for_each(|path| std::fs::read(path).unwrap().hash(&mut hasher));
    hasher.finish()
}

/// Builds the Python guest. Requires componentize-py.
pub async fn python_guest() -> PathBuf {
    once("python", build_python).await
}

fn build_python() -> PathBuf {
    let dir = caches::guests().join("components");
    std::fs::create_dir_all(&dir).unwrap();
    let component = dir.join("python-consumer.wasm");
    // Copied because Python writes its compiled files next to the sources.
    let sources = tempfile::tempdir().unwrap();
    let source = repository().join("tests/guests/python/consumer.py");
    std::fs::copy(source, sources.path().join("consumer.py")).unwrap();
    let output = std::process::Command::new(crate::require("componentize-py"))
        .arg("-d")
        .arg(repository().join("wit"))
        .args(["-w", "consumer-module", "componentize", "consumer", "-p"])
        .arg(sources.path())
        .arg("-o")
        .arg(&component)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "componentize-py: {stderr}");
    component
}

/// Runs the function once per process and name, without blocking the users of other names.
async fn once(name: &'static str, work: impl FnOnce() -> PathBuf + Send + 'static) -> PathBuf {
    static BUILT: Mutex<BTreeMap<&str, Arc<OnceCell<PathBuf>>>> = Mutex::const_new(BTreeMap::new());
    let built = Arc::clone(BUILT.lock().await.entry(name).or_default());
    built.get_or_init(async || tokio::task::spawn_blocking(work).await.unwrap()).await.clone()
}
