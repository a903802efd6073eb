//! The hosts to which a deployment's module may send HTTP requests, and the secrets that it may use
//! in them.

use serde::{Deserialize, Serialize};

use crate::RepeatRule;

/// The hosts and secrets that a consumer's module may use in HTTP requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The rules for repeating unsafe calls, each with one of the hosts. A host without a rule gets
    /// no unsafe call.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repeat: Vec<(String, RepeatRule)>,
    /// The [hosts with the assumed rule](Self::assumed_hosts). `None`, as in a version that was stored
    /// before there were rules, stands for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assumed: Option<Vec<String>>,
}

impl Default for HttpGrants {
    fn default() -> Self {
        Self::NONE
    }
}

impl HttpGrants {
    /// The grants of a module that makes no requests.
    pub const NONE: Self = Self {
        hosts: Vec::new(),
        allow_private: false,
        secrets: Vec::new(),
        has_unapproved_hosts: false,
        repeat: Vec::new(),
        assumed: Some(Vec::new()),
    };

    /// Returns the hosts that were granted before there were rules for repeating calls, and that have
    /// the [assumed one](RepeatRule::assumed) until a user states theirs.
    pub fn assumed_hosts(&self) -> &[String] {
        self.assumed.as_ref().unwrap_or(&self.hosts)
    }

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
