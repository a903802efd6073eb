//! The public functions that build modules into WebAssembly components.
//!
//! A module's *world* is its kind: consumer, router or filter. A module with an `entry` is written
//! in Python, TypeScript or JavaScript, and its *package* is the enclosing directory that has its
//! `pyproject.toml` or `package.json`.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use logmill_model::World;
use wit_component::{ComponentEncoder, DecodedWasm};

use crate::digest::digest_bytes;
use crate::own_crates::BuiltFrom;
use crate::project::{Module, Source};
use crate::{Error, Options, cargo, package, target_dir, toolchain};

/// The prefix of the names of the WIT interfaces that modules export.
const PACKAGE: &str = "logmill:module/";

/// A WebAssembly component that a build has produced or read.
#[derive(derive_more::Debug, Clone, PartialEq, Eq)]
pub struct Built {
    /// The file that holds the component. Another build may replace or remove it at any time, so
    /// use `content` instead of reading it.
    pub path: PathBuf,
    /// The bytes of the component.
    #[debug(skip)]
    pub content: Vec<u8>,
    /// The size of the component, in bytes.
    pub bytes: u64,
    /// The SHA-256 of the component, in hexadecimal.
    pub digest: String,
    /// The module worlds that the component exports. It is empty if the file is not a Logmill
    /// module; the broker then reports why.
    pub worlds: Vec<World>,
}

impl Built {
    fn new(path: PathBuf, content: Vec<u8>) -> Self {
        let bytes = content.len() as u64;
        let worlds = exported_worlds(&content);
        let digest = digest_bytes(&content);
        Self { path, content, bytes, digest, worlds }
    }

    /// Checks that this component can serve as `module`. Use it for modules that share one build.
    ///
    /// # Errors
    /// [`Error::OtherWorld`] if the project file names a world that the component does not export.
    pub fn check_world(&self, module: &Module) -> Result<(), Error> {
        match module.world {
            Some(world) if !self.worlds.is_empty() && !self.worlds.contains(&world) => {
                let module = module.name.clone();
                Err(Error::OtherWorld { module, world, exported: self.worlds.clone() })
            }
            _ => Ok(()),
        }
    }
}

/// Builds a module of a project, in any language.
///
/// # Errors
/// The errors of [`build`] and [`install_dependencies`]; [`Error::Builder`] or
/// [`Error::BuildCommand`] if the build fails; and [`Error::OtherWorld`] if the project file names
/// a world that the component does not export.
pub fn build_module(module: &Module, options: &Options<'_>) -> Result<Built, Error> {
    let built = match &module.source {
        Source::Cargo => build(&module.dir, options)?,
        Source::Entry(entry) => package::build(&module.dir, entry, options)?,
        // Not reported as an input: the command of another module may write it in every build.
        Source::Component(path) => read(path)?,
        Source::Command { command, component } => {
            options.input_tree(&module.dir);
            cargo::run_build_command(&module.name, command, &module.dir, options)?;
            read(component)?
        }
    };
    built.check_world(module)?;
    Ok(built)
}

/// Installs the toolchain and the dependencies of a module with an `entry` into its package, unless
/// they are current. [`build_module`] does this as well. Other modules need nothing in advance.
///
/// # Errors
/// [`Error::NotModule`] if the file or its manifest is missing or invalid; [`Error::NoInterpreter`],
/// [`Error::OldInterpreter`], [`Error::NoEnsurepip`], [`Error::NotInstalled`], [`Error::Install`].
pub fn install_dependencies(module: &Module, options: &Options<'_>) -> Result<(), Error> {
    match &module.source {
        Source::Entry(entry) => package::install(&module.dir, entry, options),
        Source::Cargo | Source::Component(_) | Source::Command { .. } => Ok(()),
    }
}

/// Installs the Rust target `wasm32-unknown-unknown` for the toolchain that is active in `dir`, unless
/// it is present. [`build`] does this as well.
///
/// # Errors
/// [`Error::NoCargo`] if Rust is not installed; [`Error::NoTarget`] if the installation fails, or if
/// `options` do not allow it.
pub fn install_rust_target(dir: &Path, options: &Options<'_>) -> Result<(), Error> {
    let target_dir = target_dir::choose(dir, options)?;
    let _lock = target_dir::BuildLock::take(&target_dir, options)?;
    toolchain::find(dir, options)?;
    Ok(())
}

/// Builds the Rust crate in `dir` from its current files, regardless of earlier builds. Concurrent
/// calls from several processes are serialized by a lock.
///
/// # Errors
/// Any variant of [`Error`] that is not about project files. The message suggests a fix.
pub fn build(dir: &Path, options: &Options<'_>) -> Result<Built, Error> {
    let mut built = build_all(&[dir], options)?;
    Ok(built.remove(0))
}

/// Builds several Rust crates of one Cargo workspace, and returns their components in the same
/// order.
///
/// One run of Cargo compiles them in parallel. Cargo unifies the features of their dependencies, so
/// a component may differ from the one that [`build`] returns. If there are several crates, each
/// must declare `cdylib` as its only crate type.
///
/// # Errors
/// The errors of [`build`], and [`Error::Compile`] if a crate is not in the workspace of the first
/// one.
pub fn build_all(dirs: &[impl AsRef<Path>], options: &Options<'_>) -> Result<Vec<Built>, Error> {
    let mut crates = Vec::new();
    for dir in dirs {
        options.input_tree(dir.as_ref());
        crates.push(cargo::Crate::find(dir.as_ref())?);
    }
    let Some(first) = crates.first() else { return Ok(Vec::new()) };

    let target_dir = target_dir::choose(&first.dir, options)?;
    let _lock = target_dir::BuildLock::take(&target_dir, options)?;
    let toolchain = toolchain::find(&first.dir, options)?;
    let built_from = BuiltFrom::check(first, &target_dir, options)?;
    let libraries = cargo::build(&crates, &toolchain, &target_dir, options)?;
    built_from.save(&libraries, &target_dir);

    let mut components = Vec::new();
    for (crate_, library) in crates.iter().zip(&libraries) {
        components.push(store_component(crate_, library, &target_dir)?);
    }
    Ok(components)
}

/// Converts the compiled library of a crate to a component, and writes it to the target directory.
fn store_component(
    crate_: &cargo::Crate,
    library: &Path,
    target_dir: &Path,
) -> Result<Built, Error> {
    let component = encode(library, &crate_.dir)?;
    let built = Built::new(
        target_dir.join(target_dir::COMPONENTS).join(crate_.component_name()),
        component,
    );
    if built.worlds.is_empty() {
        let what = "exports no consumer, router or filter; write `logmill_module::consumer!(YourType);` (or stream!, router!, filter!) in it";
        return Err(Error::not_module(&crate_.dir, what));
    }
    write(&built.path, &built.content)?;
    target_dir::limit_components(&built.path)?;
    Ok(built)
}

/// Wraps the core WebAssembly module in the file `library` as a component. `dir` is the crate's
/// directory, for the error message.
fn encode(library: &Path, dir: &Path) -> Result<Vec<u8>, Error> {
    let bytes = fs::read(library).map_err(|error| Error::io("failed to read", library, error))?;
    let encoded = ComponentEncoder::default()
        .validate(true)
        .module(&bytes)
        .and_then(|mut encoder| encoder.encode());
    encoded.map_err(|error| {
        Error::not_module(dir, format!("cannot be converted to a component: {error:#}"))
    })
}

/// Writes a file atomically, so that readers get either the old or the new content. Creates its
/// directory if necessary.
pub(crate) fn write(path: &Path, content: &[u8]) -> Result<(), Error> {
    let failed = |error| Error::io("failed to write", path, error);
    let directory = path.parent().unwrap_or_else(|| Path::new("."));
    fs::create_dir_all(directory).map_err(failed)?;

    // Unlike `NamedTempFile::new_in`, this gives the file the default permissions.
    let created = tempfile::Builder::new().make_in(directory, |random| File::create_new(random));
    let mut temporary = created.map_err(failed)?;
    temporary.as_file_mut().write_all(content).map_err(failed)?;
    temporary.persist(path).map_err(|error| failed(error.error))?;
    Ok(())
}

/// Reads an existing component from a file.
pub(crate) fn read(path: &Path) -> Result<Built, Error> {
    let bytes = fs::read(path).map_err(|error| Error::io("failed to read", path, error))?;
    Ok(Built::new(path.to_owned(), bytes))
}

/// Returns the module worlds that a component exports. The result is empty if the bytes are not a component.
fn exported_worlds(component: &[u8]) -> Vec<World> {
    let Ok(DecodedWasm::Component(resolve, world)) = wit_component::decode(component) else {
        return Vec::new();
    };
    let exports = &resolve.worlds[world].exports;
    let export_names: Vec<String> = exports.keys().map(|key| resolve.name_world_key(key)).collect();

    // The name of an export is `logmill:module/INTERFACE@VERSION`.
    let is_exported = |world: &World| {
        export_names.iter().any(|name| {
            let interface = name.strip_prefix(PACKAGE).and_then(|rest| rest.split('@').next());
            interface == Some(world.as_str())
        })
    };
    World::MODULE_WORLDS.into_iter().filter(is_exported).collect()
}
