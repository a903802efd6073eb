//! What a gateway stores with a topic that one of its clients has created.
//!
//! A *gateway* serves the API of another product, such as Amazon SNS, on top of Logmill's topics and deployments.

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::Error;

/// The maximum size of the name and the settings of a [`GatewayTopic`] together, in bytes.
const BYTES_MAX: usize = 16 * 1024;

/// The name and the protocol-specific settings of a topic that a gateway's client has created. The engine stores them,
/// but only the gateway interprets them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct GatewayTopic {
    /// The name that the client has chosen. The topic's own name is derived from it, by a mapping that may not be reversible.
    pub name: String,
    /// The gateway's own settings type as JSON. `None` if all settings have their defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<String>,
}

crate::strict_fields!(GatewayTopic);

impl GatewayTopic {
    /// Describes the topic that clients call `name`, with default settings.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), settings: None }
    }

    /// Describes the topic that clients call `name`, with the gateway's `settings`.
    ///
    /// # Panics
    /// If `T` has no JSON representation, such as a map whose keys are not strings.
    pub fn with_settings<T>(name: impl Into<String>, settings: &T) -> Self
    where
        T: Serialize + Default + PartialEq,
    {
        let mut topic = Self::new(name);
        if !crate::is_default(settings) {
            topic.settings = Some(serde_json::to_string(settings).expect("the settings are JSON"));
        }
        topic
    }

    /// Decodes the gateway's settings. Returns the defaults if there are none.
    ///
    /// # Errors
    /// [`Error::GatewaySettings`] if they are not valid for `T`, as after a mistake in a project file.
    pub fn decode_settings<T: DeserializeOwned + Default>(&self) -> Result<T, Error> {
        let Some(json) = &self.settings else { return Ok(T::default()) };
        serde_json::from_str(json).map_err(|error| Error::GatewaySettings(error.to_string()))
    }

    /// Checks the size limit, and that the settings are JSON.
    ///
    /// # Errors
    /// [`Error::GatewayTopicSize`] if the name and the settings together exceed 16 KiB;
    /// [`Error::GatewaySettings`] if the settings are not valid JSON.
    pub fn check(&self) -> Result<(), Error> {
        let bytes = self.name.len() + self.settings.as_ref().map_or(0, String::len);
        if bytes > BYTES_MAX {
            return Err(Error::GatewayTopicSize { bytes, max: BYTES_MAX });
        }
        self.decode_settings::<IgnoredAny>()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_differ_from_their_defaults_are_stored() {
        assert_eq!(GatewayTopic::with_settings("t", &0_u32), GatewayTopic::new("t"));
        assert_eq!(GatewayTopic::with_settings("t", &7_u32).decode_settings::<u32>().unwrap(), 7);
    }

    #[test]
    fn settings_of_another_type_are_an_error() {
        let decoded = GatewayTopic::with_settings("t", &true).decode_settings::<u32>();
        assert!(matches!(decoded, Err(Error::GatewaySettings(_))));
    }

    #[test]
    fn settings_that_are_not_json_are_rejected() {
        let topic = GatewayTopic { name: "t".to_owned(), settings: Some("{".to_owned()) };
        assert!(matches!(topic.check(), Err(Error::GatewaySettings(_))));
    }

    #[test]
    fn the_name_and_the_settings_share_a_limit() {
        assert!(GatewayTopic::new("x".repeat(BYTES_MAX)).check().is_ok());
        assert!(GatewayTopic::with_settings("x".repeat(BYTES_MAX), &7_u32).check().is_err());
    }
}
