//! Writes the demo's example project, which the binary embeds, to a directory.

use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read as _};
use std::path::Path;

use anyhow::Context as _;
use flate2::read::GzDecoder;
use logmill_platform::{AtomicFile, TemporaryName};

use crate::{Result, embedded};

const WORKSPACE: &str = include_str!("../../../templates/demo-workspace.toml.in");

/// Returns a directory name with a hash of the embedded files, so that the files of different
/// releases never mix.
pub(super) fn versioned_dir_name() -> String {
    let mut hasher = DefaultHasher::new();
    let sdk = embedded::sdk(embedded::RUST_SDK);
    (WORKSPACE, embedded::DEMO_INPUT, embedded::DEMO, sdk).hash(&mut hasher);
    format!("demo-{:016x}", hasher.finish())
}

/// Makes `root` a Cargo workspace with the example, its input and the SDK, at their paths in the
/// repository. Existing files are kept, since the user may have edited them.
pub(super) fn unpack(root: &Path) -> Result<()> {
    let workspace = WORKSPACE.replace("{{rust-version}}", env!("CARGO_PKG_RUST_VERSION"));
    let (input_path, compressed) = embedded::DEMO_INPUT;
    let mut input = String::new();
    GzDecoder::new(compressed)
        .read_to_string(&mut input)
        .context("cannot decompress the demo's input")?;

    let generated = [("Cargo.toml", workspace.as_str()), (input_path, input.as_str())];
    let sdk = embedded::sdk(embedded::RUST_SDK);
    for (path, text) in generated.iter().chain(&sdk).chain(embedded::DEMO) {
        let path = root.join(path);
        create_if_missing(&path, text)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Writes `text` to `path` unless that exists. The write is atomic, so that an interrupted demo
/// leaves no partial file.
fn create_if_missing(path: &Path, text: &str) -> io::Result<()> {
    if path.try_exists()? {
        return Ok(());
    }
    let dir = path.parent().expect("every path is inside the root");
    fs::create_dir_all(dir)?;
    let options =
        AtomicFile { mode: 0o600, is_durable: false, temporary_name: TemporaryName::Random };
    options.write(path, &[text.as_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpacking_again_keeps_edits_and_restores_missing_files() {
        let root = tempfile::tempdir().unwrap();
        let edited = root.path().join("examples/github-triage/router/src/lib.rs");
        let input = root.path().join(embedded::DEMO_INPUT.0);
        unpack(root.path()).unwrap();
        fs::write(&edited, "edited").unwrap();
        fs::remove_file(&input).unwrap();

        unpack(root.path()).unwrap();
        assert_eq!(fs::read_to_string(&edited).unwrap(), "edited");
        assert_eq!(fs::read_to_string(&input).unwrap().lines().count(), 329);
    }
}
