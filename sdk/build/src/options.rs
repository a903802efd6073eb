//! The options of a build.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The environment variable that, set to `1`, forbids installing anything.
pub const NO_INSTALL_VARIABLE: &str = "LOGMILL_NO_INSTALL";

/// The progress of a build.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress<'a> {
    /// A message for the user, such as what is about to be installed. For stderr.
    Note(&'a str),
    /// A line of cargo's or another tool's output, for a progress bar. Errors repeat the important
    /// ones.
    Output(&'a str),
    /// A path that the result depends on: a file, which may be missing, or a directory, of which
    /// the names of its entries count. A build that fails reports the inputs that it has found.
    Input(&'a Path),
    /// A directory of sources, any of which the result may depend on: a package or a local dependency.
    InputTree(&'a Path),
}

/// The options of a build.
#[derive(derive_more::Debug)]
pub struct Options<'a> {
    /// Cargo's target directory. None: `target/guests` of the Logmill repository that contains the
    /// project, else the user's cache. All modules share it and its standard library, which may
    /// have to be built first. Only a project's own crates are built separately. The components of
    /// modules with an `entry` are cached there too.
    pub target_dir: Option<PathBuf>,
    /// The `PATH` in which Python, Node.js and npm are found. None: that of this process.
    pub search_path: Option<OsString>,
    /// Flags for each run of `rustc`, such as `--remap-path-prefix`. If there are any, they replace the
    /// `rustflags` of Cargo's configuration. Default: none.
    pub rustflags: Vec<String>,
    /// Whether anything may be installed. Default: yes, unless [`NO_INSTALL_VARIABLE`] is `1`.
    pub install: bool,
    /// Decides whether system packages may be installed, given the command that would install them.
    /// The default denies it. The `logmill` command prompts the user if it runs in a terminal.
    #[debug(skip)]
    pub may_install: &'a dyn Fn(&str) -> bool,
    /// Receives the progress. Default: ignored.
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
    pub(crate) fn note(&self, text: &str) {
        (self.progress)(Progress::Note(text));
    }

    pub(crate) fn output(&self, line: &str) {
        (self.progress)(Progress::Output(line));
    }

    pub(crate) fn input(&self, path: &Path) {
        (self.progress)(Progress::Input(path));
    }

    /// Reports a directory with everything below it, or else a single path.
    pub(crate) fn input_tree(&self, path: &Path) {
        match path.canonicalize() {
            Ok(dir) if dir.is_dir() => (self.progress)(Progress::InputTree(&dir)),
            _ => self.input(path),
        }
    }
}
