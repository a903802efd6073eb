//! Converts a lock file to constraints, since `pip install` reads neither uv.lock nor pylock.toml (PEP 751).

use serde::Deserialize;
use serde::de::IgnoredAny;

/// Their names. If several exist, the first applies.
pub(super) const NAMES: &[&str] = &["uv.lock", "pylock.toml"];

#[derive(Deserialize)]
struct LockFile {
    #[serde(default, alias = "package")]
    packages: Vec<Package>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Package {
    name: String,
    version: Option<String>,
    /// In uv.lock.
    source: Option<Source>,
    /// In uv.lock, if the version depends on the environment. Any of them selects this one.
    #[serde(default)]
    resolution_markers: Vec<String>,
    /// In pylock.toml.
    marker: Option<String>,
    /// In pylock.toml, if it is not from an index.
    #[serde(alias = "vcs", alias = "archive")]
    directory: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Source {
    registry: Option<IgnoredAny>,
}

/// Returns the text of a constraints file with the version of each package from an index.
pub(super) fn constraints(text: &str) -> Result<String, toml::de::Error> {
    let LockFile { packages } = toml::from_str(text)?;
    let constraint = |package: &Package| {
        let Package { name, version, source, resolution_markers, marker, directory } = package;
        let is_indexed =
            directory.is_none() && source.as_ref().is_none_or(|source| source.registry.is_some());
        let version = version.as_ref().filter(|_| is_indexed)?;
        // A marker may have variables that pip rejects, so only one that selects a version is kept.
        let has_others = packages.iter().filter(|other| other.name == *name).count() > 1;
        let markers = resolution_markers.iter().chain(marker).filter(|_| has_others);
        let markers: Vec<_> = markers.map(|marker| format!("({marker})")).collect();
        let separator = if markers.is_empty() { "" } else { " ; " };
        Some(format!("{name}=={version}{separator}{}\n", markers.join(" or ")))
    };
    Ok(packages.iter().filter_map(constraint).collect())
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
