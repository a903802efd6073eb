//! The key `entry` of a module that is written in Python, TypeScript or JavaScript.
//!
//! The *package* of such a module is the nearest directory at or above its source file that has a
//! *manifest*: `pyproject.toml` or `package.json`.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::Error;

/// A source file and, optionally, the class or export in it that is the module: `app.py`,
/// `app.py:Ledger` or `src/index.ts`. The extension selects the language.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryPoint {
    file: PathBuf,
    name: Option<String>,
    pub(crate) ecosystem: Ecosystem,
}

/// The language environment of an entry point, which determines its interpreter and its package
/// manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ecosystem {
    /// Python, with pip and a virtual environment.
    Python,
    /// TypeScript or JavaScript, with Node.js and npm.
    Node,
}

/// Why a text is not a valid [`EntryPoint`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidEntryPoint {
    /// The file's extension does not belong to a supported language.
    #[error(
        "the file of `entry` must end in .py, .ts, .mts, .js or .mjs; a Rust module needs no `entry`"
    )]
    Extension,
    /// The text after the colon is not an identifier.
    #[error("the colon in `entry` must be followed by the name of a class or an export")]
    Name,
}

impl Ecosystem {
    /// Returns the file name of the manifest that identifies the root of a package.
    pub(crate) fn manifest(self) -> &'static str {
        match self {
            Self::Python => "pyproject.toml",
            Self::Node => "package.json",
        }
    }
}

impl EntryPoint {
    /// Finds the package of this entry point, whose path is relative to the module's directory
    /// `dir`. Returns the canonical path of the package's root, and the entry point relative to
    /// that root.
    pub(crate) fn locate(&self, dir: &Path) -> Result<(PathBuf, Self), Error> {
        let file = std::path::absolute(dir.join(&self.file))
            .map_err(|error| Error::io("cannot find", &self.file, error))?;
        let parent = file.parent().and_then(|parent| parent.canonicalize().ok());
        let (Some(parent), Some(name), true) = (parent, file.file_name(), file.is_file()) else {
            let what = "does not exist or is not a file; correct `entry` in logmill.toml";
            return Err(Error::not_module(&file, what));
        };

        let manifest = self.ecosystem.manifest();
        let Some(root) = parent.ancestors().find(|dir| dir.join(manifest).is_file()) else {
            let what = format!(
                "has no {manifest} in or above its directory; copy one from a project that `logmill module new` creates"
            );
            return Err(Error::not_module(&file, what));
        };
        let file = parent.strip_prefix(root).expect("the root is an ancestor").join(name);
        Ok((root.to_owned(), Self { file, ..self.clone() }))
    }

    /// Returns the path of the source file, without the name of a class or export.
    pub(crate) fn file(&self) -> &Path {
        &self.file
    }
}

impl FromStr for EntryPoint {
    type Err = InvalidEntryPoint;

    fn from_str(text: &str) -> Result<Self, InvalidEntryPoint> {
        let (file, name) = match text.rsplit_once(':') {
            Some((file, name)) if is_identifier(name) => (file, Some(name.to_owned())),
            Some(_) => return Err(InvalidEntryPoint::Name),
            None => (text, None),
        };
        let file = PathBuf::from(file);
        let ecosystem = match file.extension().and_then(|extension| extension.to_str()) {
            Some("py") => Ecosystem::Python,
            Some("ts" | "mts" | "js" | "mjs") => Ecosystem::Node,
            _ => return Err(InvalidEntryPoint::Extension),
        };
        Ok(Self { file, name, ecosystem })
    }
}

impl fmt::Display for EntryPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.file.display())?;
        match &self.name {
            Some(name) => write!(f, ":{name}"),
            None => Ok(()),
        }
    }
}

fn is_identifier(text: &str) -> bool {
    text.starts_with(|first: char| !first.is_numeric())
        && text.chars().all(|letter| letter.is_alphanumeric() || matches!(letter, '_' | '$'))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_extension_selects_the_language() {
        for (text, ecosystem) in [
            ("app.py", Ecosystem::Python),
            ("shop/app.py:Ledger", Ecosystem::Python),
            ("src/index.ts:$ledger", Ecosystem::Node),
            ("a.mts", Ecosystem::Node),
            ("a.js", Ecosystem::Node),
            ("../a.mjs", Ecosystem::Node),
        ] {
            let entry: EntryPoint = text.parse().unwrap();
            assert_eq!((entry.ecosystem, entry.to_string().as_str()), (ecosystem, text));
        }
        for text in ["", "app", "src/lib.rs", "a.cjs", "app:Ledger"] {
            assert_eq!(text.parse::<EntryPoint>(), Err(InvalidEntryPoint::Extension), "{text}");
        }
        for text in ["app.py:", "app.py:1st", "app.py:a.b"] {
            assert_eq!(text.parse::<EntryPoint>(), Err(InvalidEntryPoint::Name), "{text}");
        }
    }

    #[test]
    fn the_package_root_is_the_nearest_directory_with_the_manifest_of_the_language() {
        let temporary = tempfile::tempdir().unwrap();
        let top = temporary.path().canonicalize().unwrap();
        fs::create_dir_all(top.join("a/b")).unwrap();
        let locate = |text: &str| {
            let located = text.parse::<EntryPoint>().unwrap().locate(&top.join("a"));
            located
                .map(|(root, entry)| (root, entry.to_string()))
                .map_err(|error| error.to_string())
        };
        assert!(locate("b/m.py").unwrap_err().contains("a/b/m.py does not exist"));
        fs::write(top.join("a/b/m.py"), "").unwrap();
        assert!(locate("b/m.py").unwrap_err().contains("has no pyproject.toml"));

        for file in ["pyproject.toml", "package.json", "a/package.json", "a/b/m.ts"] {
            fs::write(top.join(file), "").unwrap();
        }
        assert_eq!(locate("b/m.py:M"), Ok((top.clone(), "a/b/m.py:M".to_owned())));
        assert_eq!(locate("../a/b/m.ts"), Ok((top.join("a"), "b/m.ts".to_owned())));
    }
}
