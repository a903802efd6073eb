//! Converts a Python lock file to constraints for pip, since `pip install` reads neither `uv.lock`
//! nor `pylock.toml` (PEP 751).

use serde::Deserialize;
use serde::de::IgnoredAny;

/// The names of the supported lock files. If several exist, the first applies.
pub(super) const NAMES: &[&str] = &["uv.lock", "pylock.toml"];

/// The part of `uv.lock` or `pylock.toml` that lists the locked packages.
#[derive(Deserialize)]
struct LockFile {
    #[serde(default, alias = "package")]
    packages: Vec<Package>,
}

/// A locked package, with the fields of both formats.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Package {
    name: String,
    version: Option<String>,
    /// Where the package comes from. Only `uv.lock` has this field.
    source: Option<Source>,
    /// The environment markers of which any one selects this version, if the version depends on the
    /// environment. Only `uv.lock` has this field.
    #[serde(default)]
    resolution_markers: Vec<String>,
    /// The environment marker under which this version applies. Only `pylock.toml` has this field.
    marker: Option<String>,
    /// Present if the package comes from a directory, a repository or an archive, rather than an
    /// index. Only `pylock.toml` has this field.
    #[serde(alias = "vcs", alias = "archive")]
    directory: Option<IgnoredAny>,
}

/// The source of a package in `uv.lock`. It has a `registry` if the package comes from an index.
#[derive(Deserialize)]
struct Source {
    registry: Option<IgnoredAny>,
}

/// Converts the `text` of a lock file to a constraints file that pins the version of each package
/// from an index.
pub(super) fn constraints(text: &str) -> Result<String, toml::de::Error> {
    let LockFile { packages } = toml::from_str(text)?;
    let mut constraints = String::new();
    for package in &packages {
        let Package { name, version, source, resolution_markers, marker, directory } = package;
        let Some(version) = version else { continue };
        let is_indexed =
            directory.is_none() && source.as_ref().is_none_or(|source| source.registry.is_some());
        if !is_indexed {
            continue;
        }
        constraints.push_str(&format!("{name}=={version}"));

        // A marker may have variables that pip rejects, so it is kept only if it chooses among several versions.
        let has_other_versions = packages.iter().filter(|other| other.name == *name).count() > 1;
        let markers = resolution_markers.iter().chain(marker);
        let markers: Vec<_> = markers.map(|marker| format!("({marker})")).collect();
        if has_other_versions && !markers.is_empty() {
            constraints.push_str(&format!(" ; {}", markers.join(" or ")));
        }
        constraints.push('\n');
    }
    Ok(constraints)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uv_lock_pins_packages_from_a_registry() {
        let text = r#"
            version = 1
            package = [
                { name = "m", version = "0.1.0", source = { virtual = "." } },
                { name = "sdk", version = "0.1.0", source = { editable = "sdk" } },
                { name = "a", version = "1.0", source = { registry = "r" } },
                { name = "b", version = "1", source = { registry = "r" }, resolution-markers = ["x", "y"] },
                { name = "b", version = "2", source = { registry = "r" }, resolution-markers = ["z"] },
            ]
        "#;
        assert_eq!(constraints(text).unwrap(), "a==1.0\nb==1 ; (x) or (y)\nb==2 ; (z)\n");
    }

    #[test]
    fn pylock_toml_pins_packages_from_an_index() {
        let text = r#"
            lock-version = "1.0"
            packages = [
                { name = "a", version = "1.0", marker = "'dev' in dependency_groups" },
                { name = "b", version = "2", archive = { url = "u" } },
                { name = "c", directory = { path = "c" } },
            ]
        "#;
        assert_eq!(constraints(text).unwrap(), "a==1.0\n");
    }
}
