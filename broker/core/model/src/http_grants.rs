//! Where the modules of a deployment may send HTTP requests.

use serde::{Deserialize, Serialize};

/// The hosts and secrets for the requests of a consumer's module.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HttpGrants {
    /// `HOST` or `HOST:PORT`; without a port, those of http and https.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// Whether the hosts may resolve to private, loopback or link-local addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_private: bool,
    /// Secrets for headers: the name, and where the broker reads the value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<(String, String)>,
    /// Whether a token without admin rights added one of the hosts. Until an admin names the hosts,
    /// they get neither secrets nor private-network access.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unapproved_hosts: bool,
}

impl HttpGrants {
    /// Whether it includes secrets or private addresses, which only an admin can grant.
    pub fn is_privileged(&self) -> bool {
        self.allow_private || !self.secrets.is_empty()
    }

    /// Whether nothing is granted.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
