//! The options of a build.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The environment variable that forbids builds to install anything, if it is set to `1`.
pub const NO_INSTALL_VARIABLE: &str = "LOGMILL_NO_INSTALL";

/// An event that a build reports to [`Options::progress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress<'a> {
    /// A message for the user, such as what is about to be installed. It is meant for stderr.
    Note(&'a str),
    /// A line of the output of Cargo or another tool, for a progress bar. If the build fails, its
    /// error repeats the important lines.
    Output(&'a str),
    /// A path that the result depends on: a file, which may be missing, or a directory, of which
    /// only the names of its entries matter. A build that fails still reports the inputs that it
    /// has found.
    Input(&'a Path),
    /// A directory of sources, any of which the result may depend on: a package or a local
    /// dependency.
    InputTree(&'a Path),
}

/// The options of a build.
#[derive(derive_more::Debug)]
pub struct Options<'a> {
    /// Cargo's target directory. With `None`, it is `target/guests` in the Logmill repository that
    /// contains the project, or else a directory in the user's cache.
    ///
    /// All modules share this directory and its standard library, which may have to be built first.
    /// Only a project's own crates are built separately. The components of Python, TypeScript and
    /// JavaScript modules are cached there too.
    pub target_dir: Option<PathBuf>,
    /// The `PATH` in which Python, Node.js and npm are looked up, or `None` for this process's
    /// `PATH`.
    pub search_path: Option<OsString>,
    /// Flags for each run of `rustc`, such as `--remap-path-prefix`. If there are any, they replace the
    /// `rustflags` of Cargo's configuration. Default: none.
    pub rustflags: Vec<String>,
    /// Whether the build may install toolchains and dependencies. The default is true, unless
    /// [`NO_INSTALL_VARIABLE`] is `1`.
    pub install: bool,
    /// Decides whether system packages may be installed, given the command that would install them.
    /// The default denies it. The `logmill` command prompts the user if it runs in a terminal.
    #[debug(skip)]
    pub may_install: &'a dyn Fn(&str) -> bool,
    /// Receives the events of the build. The default ignores them.
    #[debug(skip)]
    pub progress: &'a dyn Fn(Progress<'_>),
}

impl Default for Options<'_> {
    fn default() -> Self {
        Self {
            target_dir: None,
            search_path: None,
            rustflags: Vec::new(),
            install: std::env::var_os(NO_INSTALL_VARIABLE).is_none_or(|value| value != "1"),
            may_install: &|_| false,
            progress: &|_| (),
        }
    }
}

impl Options<'_> {
    /// Reports a message for the user.
    pub(crate) fn note(&self, text: &str) {
        (self.progress)(Progress::Note(text));
    }

    /// Reports a line of a tool's output.
    pub(crate) fn output(&self, line: &str) {
        (self.progress)(Progress::Output(line));
    }

    /// Reports a path that the result of the build depends on.
    pub(crate) fn input(&self, path: &Path) {
        (self.progress)(Progress::Input(path));
    }

    /// Reports that the result of the build depends on everything below the directory `path`. If
    /// `path` is not a directory, it is reported as a single input.
    pub(crate) fn input_tree(&self, path: &Path) {
        match path.canonicalize() {
            Ok(dir) if dir.is_dir() => (self.progress)(Progress::InputTree(&dir)),
            _ => self.input(path),
        }
    }
}
