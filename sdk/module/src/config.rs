//! The deployment's configuration for the module.

use std::str::FromStr;

use crate::{Context, Error, Result};

/// The configuration passed to `init`: from `logmill module deploy --config K=V` or
/// `[deploy.config]`.
///
/// ```
/// use logmill_module::Config;
///
/// let config = Config::from([("team", "core"), ("limit", "20")]);
/// assert_eq!(config.get("team"), Some("core"));
/// assert_eq!(config.parse("limit")?, Some(20));
/// assert_eq!(config.parse::<u32>("pages")?, None);
/// assert_eq!(
///     config.require("repository").unwrap_err().to_string(),
///     "the module needs the config \"repository\"; deploy with --config repository=VALUE"
/// );
/// # Ok::<(), logmill_module::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Config(Vec<(String, String)>);

impl Config {
    /// Returns the value of the setting `name`, or `None` if it is not set.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    /// Returns the value of the required setting `name`.
    ///
    /// # Errors
    /// If the setting is missing. The error explains how to set it, and fails the deployment if
    /// `init` returns it.
    #[track_caller]
    pub fn require(&self, name: &str) -> Result<&str> {
        self.get(name).context(format_args!(
            "the module needs the config {name:?}; deploy with --config {name}=VALUE"
        ))
    }

    /// Parses the setting `name` as a number or any other `T`. Returns `None` if it is not set.
    ///
    /// # Errors
    /// If the setting's value cannot be parsed.
    #[track_caller]
    pub fn parse<T: FromStr>(&self, name: &str) -> Result<Option<T>>
    where
        T::Err: std::fmt::Display,
    {
        let Some(text) = self.get(name) else { return Ok(None) };
        match text.parse() {
            Ok(value) => Ok(Some(value)),
            Err(error) => Err(Error::new(format!("invalid config {name}={text}: {error}"))),
        }
    }

    /// Iterates over the names and values of all settings, in the deployment's order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

impl<K: Into<String>, V: Into<String>> FromIterator<(K, V)> for Config {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(settings: I) -> Self {
        Self(settings.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }
}

impl<K: Into<String>, V: Into<String>, const N: usize> From<[(K, V); N]> for Config {
    fn from(settings: [(K, V); N]) -> Self {
        settings.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_setting_is_reported_with_its_name_and_value() {
        let config = Config::from([("limit", "many")]);
        assert_eq!(
            config.parse::<u32>("limit").unwrap_err().to_string(),
            "invalid config limit=many: invalid digit found in string"
        );
    }
}
