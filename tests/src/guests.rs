//! Builds test modules once, with the same builder as for users.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use logmill_build::{Options, Progress, build};
use tokio::sync::Mutex;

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

/// Builds a guest of `tests/guests` if necessary, and returns its component. Builds of several
/// processes are serialized.
pub async fn guest(name: &'static str) -> PathBuf {
    once(name, move || {
        let dir = repository().join("tests/guests").join(name);
        let note = |progress: Progress<'_>| {
            if let Progress::Note(text) = progress {
                eprintln!("{name}: {text}");
            }
        };
        let options = Options { progress: &note, ..Options::default() };
        build(&dir, &options).unwrap_or_else(|error| panic!("{name}: {error}")).path
    })
    .await
}

/// Builds the Python guest. Requires componentize-py.
pub async fn python_guest() -> PathBuf {
    once("python", build_python).await
}

fn build_python() -> PathBuf {
    let dir = repository().join("target/guests/components");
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

/// Runs the function once per process. Builds are serialized anyway.
async fn once(name: &'static str, work: impl FnOnce() -> PathBuf + Send + 'static) -> PathBuf {
    static BUILT: Mutex<BTreeMap<&str, PathBuf>> = Mutex::const_new(BTreeMap::new());
    let mut built = BUILT.lock().await;
    if let Some(component) = built.get(name) {
        return component.clone();
    }
    let component = tokio::task::spawn_blocking(work).await.unwrap();
    built.insert(name, component.clone());
    component
}
