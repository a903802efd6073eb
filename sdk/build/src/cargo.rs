//! Runs Cargo on the crate of a Rust module, and runs a project's own build command.
//!
//! The *target directory* is shared by all projects. An *input* is a path that the result of a
//! build depends on; inputs are reported to the caller, so that it can watch them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use cargo_metadata::{Message, Metadata};
use sha2::{Digest, Sha256};

use crate::toolchain::{TARGET, Toolchain};
use crate::{Error, Options, process};

/// The environment variables that set Cargo's release profile for modules. They optimize for speed:
/// parsing JSON then takes a third less time than in a module that is optimized for size. They
/// override the project's own profile, so a project needs none.
const PROFILE: [(&str, &str); 7] = [
    ("CARGO_PROFILE_RELEASE_OPT_LEVEL", "3"),
    ("CARGO_PROFILE_RELEASE_LTO", "fat"),
    ("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "1"),
    ("CARGO_PROFILE_RELEASE_STRIP", "symbols"),
    ("CARGO_PROFILE_RELEASE_PANIC", "abort"),
    ("CARGO_PROFILE_RELEASE_DEBUG", "false"),
    ("CARGO_INCREMENTAL", "0"),
];

/// The Rust crate of a module.
#[derive(Debug)]
pub(crate) struct Crate {
    /// The canonical path of the crate's directory.
    pub(crate) dir: PathBuf,
    /// The path of the crate's `Cargo.toml`.
    manifest: PathBuf,
    /// The name of the crate's package.
    name: String,
}

impl Crate {
    /// Reads the `Cargo.toml` in `dir`. Returns [`Error::NotModule`] if it is missing, invalid, or
    /// does not define a package.
    pub(crate) fn find(dir: &Path) -> Result<Self, Error> {
        let found = dir.canonicalize().ok().filter(|dir| dir.join("Cargo.toml").is_file());
        let dir = found.ok_or_else(|| {
            let what = "has no Cargo.toml; specify a module directory, set `entry` in logmill.toml for Python, TypeScript or JavaScript, or create a project with `logmill module new`";
            Error::not_module(dir, what)
        })?;

        let manifest = dir.join("Cargo.toml");
        let text = fs::read_to_string(&manifest)
            .map_err(|error| Error::io("failed to read", &manifest, error))?;
        let parsed: toml::Table = toml::from_str(&text).map_err(|error| {
            let what = format!("is not a manifest: {}", error.to_string().trim());
            Error::not_module(&manifest, what)
        })?;

        let name = parsed
            .get("package")
            .and_then(|package| package.get("name"))
            .and_then(toml::Value::as_str);
        let name = name.ok_or_else(|| {
            let what = "has no [package] with a name; specify the directory of a single crate";
            Error::not_module(&manifest, what)
        })?;
        Ok(Self { name: name.to_owned(), dir, manifest })
    }

    /// Returns the file name for the crate's component. It includes a hash of the directory, so
    /// that crates with the same name do not collide.
    pub(crate) fn component_name(&self) -> String {
        let hash = Sha256::digest(self.dir.as_os_str().as_encoded_bytes());
        format!("{}-{hash:.8x}.wasm", self.name)
    }
}

/// Returns the root of the crate's workspace, and the names of all of its local crates: members and
/// path dependencies. Also reports their directories as inputs.
pub(crate) fn own_crates(
    crate_: &Crate,
    options: &Options<'_>,
) -> Result<(PathBuf, BTreeSet<String>), Error> {
    let mut command = process::command("cargo");
    command.current_dir(&crate_.dir).args([
        "metadata",
        "--format-version=1",
        "--filter-platform",
        TARGET,
    ]);
    let output = command.output().map_err(run_error)?;
    let failed = |output: String| Error::Compile { dir: crate_.dir.clone(), output };
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    let metadata: Metadata =
        serde_json::from_slice(&output.stdout).map_err(|error| failed(error.to_string()))?;

    options.input(metadata.workspace_root.join("Cargo.toml").as_std_path());
    let mut names = BTreeSet::new();
    for package in metadata.packages.iter().filter(|package| package.source.is_none()) {
        names.insert(package.name.to_string());
        if let Some(dir) = package.manifest_path.parent() {
            options.input_tree(dir.as_std_path());
        }
    }
    Ok((metadata.workspace_root.into(), names))
}

/// Removes the build results of the crates with these names from the target directory, whichever
/// project they came from.
pub(crate) fn clean(
    crate_: &Crate,
    names: &BTreeSet<String>,
    target_dir: &Path,
    options: &Options<'_>,
) -> Result<(), Error> {
    let mut command = process::command("cargo");
    command
        .current_dir(&crate_.dir)
        .args(["clean", "--release", "--target", TARGET])
        .args(names.iter().flat_map(|name| ["--package", name]))
        .env("CARGO_TARGET_DIR", target_dir);
    let result = process::run(&mut command, options, |_| ()).map_err(run_error)?;
    if result.success {
        return Ok(());
    }
    Err(Error::Compile { dir: crate_.dir.clone(), output: result.output })
}

/// Converts a failure to start Cargo. A missing program becomes [`Error::NoCargo`].
fn run_error(error: std::io::Error) -> Error {
    match error.kind() {
        std::io::ErrorKind::NotFound => Error::NoCargo,
        _ => Error::io("failed to run", "cargo", error),
    }
}

/// Builds one or more crates of a workspace for WebAssembly, and returns the path of each one's
/// library. `crates` must not be empty.
pub(crate) fn build(
    crates: &[Crate],
    toolchain: &Toolchain,
    target_dir: &Path,
    options: &Options<'_>,
) -> Result<Vec<PathBuf>, Error> {
    let dir = &crates[0].dir;
    let mut command = process::command("cargo");
    if crates.len() == 1 {
        // Builds only the `cdylib`: Cargo silently skips link-time optimization if the library is also an `rlib`, which its
        // integration tests need. The crate is selected by its directory, since a dependency may have the same name.
        command.args(["rustc", "--crate-type", "cdylib"]);
    } else {
        command.arg("build").args(crates.iter().flat_map(|crate_| ["--package", &crate_.name]));
    }
    command
        .current_dir(dir)
        .args(["--release", "--lib", "--target", TARGET])
        .arg("--message-format=json-render-diagnostics")
        .env("CARGO_TARGET_DIR", target_dir)
        .envs(PROFILE);
    if !options.rustflags.is_empty() {
        command.env("CARGO_ENCODED_RUSTFLAGS", options.rustflags.join("\x1f"));
    }
    toolchain.apply(&mut command);

    let mut library_by_manifest = BTreeMap::<PathBuf, PathBuf>::new();
    let result = process::run(&mut command, options, |line| {
        if let Ok(Message::CompilerArtifact(artifact)) = serde_json::from_str(line)
            && let Some(file) =
                artifact.filenames.iter().find(|file| file.extension() == Some("wasm"))
        {
            library_by_manifest.insert(artifact.manifest_path.into(), file.into());
        }
    });
    let result = result.map_err(run_error)?;
    // A crate without a library gets the more helpful error below.
    if !result.success && !result.output.contains("no library targets found") {
        return Err(Error::Compile { dir: dir.clone(), output: result.output });
    }

    let mut libraries = Vec::new();
    for crate_ in crates {
        let Some(library) = library_by_manifest.get(&crate_.manifest) else {
            let what = r#"builds no cdylib; add `[lib]` with `crate-type = ["cdylib"]`"#;
            return Err(Error::not_module(&crate_.manifest, what));
        };
        libraries.push(library.clone());
    }
    Ok(libraries)
}

/// Runs `text`, the `build` command of the module named `module`, with `sh -c` in `dir`.
pub(crate) fn run_build_command(
    module: &str,
    text: &str,
    dir: &Path,
    options: &Options<'_>,
) -> Result<(), Error> {
    let mut command = process::command("sh");
    command.args(["-c", text]).current_dir(dir);
    let result = process::run(&mut command, options, |_| ())
        .map_err(|error| Error::io("failed to run a build command in", dir, error))?;
    if result.success {
        return Ok(());
    }
    let module = module.to_owned();
    let command = text.to_owned();
    Err(Error::BuildCommand { module, command, output: result.output })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_without_a_crate_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let error = Crate::find(dir.path()).unwrap_err();
        assert!(error.to_string().contains("has no Cargo.toml"), "{error}");
        for (manifest, text) in [
            ("[workspace]\nmembers = []", "has no [package] with a name"),
            ("[package", "is not a manifest"),
        ] {
            fs::write(dir.path().join("Cargo.toml"), manifest).unwrap();
            let error = Crate::find(dir.path()).unwrap_err();
            assert!(error.to_string().contains(text), "{error}");
        }
    }

    #[test]
    fn crates_with_the_same_name_have_different_components() {
        let crate_ = |dir: &str| Crate {
            dir: dir.into(),
            manifest: PathBuf::new(),
            name: "router".to_owned(),
        };
        assert_ne!(crate_("/a").component_name(), crate_("/b").component_name());
        assert!(crate_("/a").component_name().starts_with("router-"));
    }
}
