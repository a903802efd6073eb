//! The hosts to which a deployment's module may send HTTP requests, and the secrets that it may use
//! in them.

use serde::{Deserialize, Serialize};

/// The hosts and secrets that a consumer's module may use in HTTP requests.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HttpGrants {
    /// The hosts that the module may send requests to, as `HOST` or `HOST:PORT`. A host without a
    /// port allows ports 80 and 443.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// Whether the hosts may resolve to private, loopback or link-local addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_private: bool,
    /// The secrets that the module may put in request headers, as pairs of a name and the source
    /// from which the broker reads the value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<(String, String)>,
    /// Whether a token without admin rights added one of the hosts. Until an administrator sets the
    /// list of hosts, they get neither secrets nor access to private networks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unapproved_hosts: bool,
}

impl HttpGrants {
    /// Returns whether the grants include secrets or private addresses, which only an administrator
    /// can grant.
    pub fn is_privileged(&self) -> bool {
        self.allow_private || !self.secrets.is_empty()
    }

    /// Returns whether nothing is granted.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
