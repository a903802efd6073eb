//! Builds test modules once, with the same builder as for users.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Once};

use logmill_build::{Options, build_all};
use sha2::{Digest as _, Sha256};
use tokio::task::spawn_blocking;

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
///
/// A failure is only printed, so that tests without modules still run. Module builds then fail with the reason.
pub fn install_rust_target() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // Unlike `eprintln!`, this is visible while a test's output is captured.
        let announce = |command: &str| {
            writeln!(std::io::stderr(), "installing system packages: `{command}`").is_ok()
        };
        let options = Options { may_install: &announce, ..Options::default() };
        if let Err(error) = logmill_build::install_rust_target(&repository(), &options) {
            eprintln!("{error}");
        }
    });
}

/// Returns the component of a Rust guest in `tests/guests`. The first call builds all of them if necessary.
pub async fn guest(name: &str) -> PathBuf {
    static DIR: LazyLock<PathBuf> = LazyLock::new(build_guests);
    let dir = spawn_blocking(|| &*DIR).await.unwrap();
    let component = dir.join(format!("{name}.wasm"));
    assert!(component.exists(), "tests/guests has no Rust guest named {name}");
    component
}

/// Builds all Rust guests with one run of Cargo, and returns the directory of their components.
///
/// The components are kept under the digest of their sources, so that later test processes need neither
/// Cargo nor the build lock.
fn build_guests() -> PathBuf {
    let inputs = [
        "tests/guests",
        "sdk/module/src",
        "sdk/module/Cargo.toml",
        "sdk/build/src",
        "wit",
        "Cargo.toml",
        "Cargo.lock",
    ];
    let stored = caches::guests().join("tests").join(sources_digest(&inputs));
    let complete_marker = stored.join("complete");
    fs::create_dir_all(&stored).unwrap();
    // Another test process may be building them.
    let lock = File::open(&stored).unwrap();
    lock.lock().unwrap();
    if complete_marker.exists() {
        return stored;
    }

    install_rust_target();
    let entries = fs::read_dir(repository().join("tests/guests")).unwrap();
    let dirs = entries.map(|entry| entry.unwrap().path());
    let crates: Vec<PathBuf> = dirs.filter(|dir| dir.join("Cargo.toml").exists()).collect();
    let built = build_all(&crates, &Options::default()).unwrap_or_else(|error| panic!("{error}"));
    for (dir, component) in crates.iter().zip(built) {
        let path = stored.join(dir.file_name().unwrap()).with_extension("wasm");
        fs::write(path, component.content).unwrap();
    }
    File::create(complete_marker).unwrap();
    stored
}

/// Returns the SHA-256, in hex, of the names and contents of these files and directories. The paths are
/// relative to the repository, and the result is the same in every checkout.
#[must_use]
pub fn sources_digest(paths: &[&str]) -> String {
    let root = repository();
    let mut sources = Vec::new();
    for path in paths.iter().map(|path| root.join(path)) {
        if path.is_dir() {
            sources.extend(files(&path));
        } else {
            sources.push(path);
        }
    }
    // Editors leave hidden files and backups next to the sources.
    sources.retain(|source| {
        let name = source.file_name().unwrap().to_string_lossy();
        !name.starts_with('.') && !name.ends_with('~')
    });
    sources.sort();

    let mut hasher = Sha256::new();
    for source in sources {
        let content = fs::read(&source).unwrap_or_else(|error| panic!("{source:?}: {error}"));
        hasher.update(source.strip_prefix(&root).unwrap().as_os_str().as_encoded_bytes());
        hasher.update(Sha256::digest(content));
    }
    format!("{:x}", hasher.finalize())
}

/// Builds the Python guest. Requires componentize-py.
pub async fn python_guest() -> PathBuf {
    static COMPONENT: LazyLock<PathBuf> = LazyLock::new(build_python);
    spawn_blocking(|| COMPONENT.clone()).await.unwrap()
}

fn build_python() -> PathBuf {
    let dir = caches::guests().join("components");
    fs::create_dir_all(&dir).unwrap();
    let component = dir.join("python-consumer.wasm");
    // Copied because Python writes its compiled files next to the sources.
    let sources = tempfile::tempdir().unwrap();
    let source = repository().join("tests/guests/python/consumer.py");
    fs::copy(source, sources.path().join("consumer.py")).unwrap();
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
