//! Writes the embedded example to a directory.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use anyhow::Context as _;
use flate2::read::GzDecoder;
use tempfile::NamedTempFile;

use crate::{Result, embedded, terminal};

const WORKSPACE: &str = include_str!("../../../templates/demo-workspace.toml.in");

/// Makes `root` a Cargo workspace with the example, its input and the SDK, at their paths in the
/// repository. Files that are already current are not touched, so Cargo does not rebuild them.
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
        update(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Replaces the file if it differs. This is atomic, because another demo may be reading it.
fn update(path: &Path, text: &str) -> io::Result<()> {
    match fs::read(path) {
        Ok(current) if current == text.as_bytes() => return Ok(()),
        Ok(_) => terminal::note(&format!("replacing {} with the demo's version", path.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let dir = path.parent().expect("every path is inside the root");
    fs::create_dir_all(dir)?;
    let mut file = NamedTempFile::new_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.persist(path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn only_files_that_differ_are_written_again() {
        let root = tempfile::tempdir().unwrap();
        let kept = root.path().join("examples/github-triage/router/src/lib.rs");
        let input = root.path().join(embedded::DEMO_INPUT.0);
        unpack(root.path()).unwrap();
        let inode = fs::metadata(&kept).unwrap().ino();
        fs::write(&input, "changed").unwrap();

        unpack(root.path()).unwrap();
        assert_eq!(fs::metadata(&kept).unwrap().ino(), inode);
        assert_eq!(fs::read_to_string(&input).unwrap().lines().count(), 329);
    }
}
