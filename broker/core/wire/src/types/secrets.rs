//! The use of the *secrets keys*, with which a broker encrypts the secrets in its log.

use serde::{Deserialize, Serialize};

/// A secrets key that the broker has, or that a stored secret was encrypted with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretsKeyUse {
    /// A hash of the key in 16 hexadecimal digits, which does not reveal it.
    pub id: String,
    /// The line of the key among those in the broker's key file, from 1. The first key encrypts new
    /// secrets. `None` if the file lacks the key, so that its secrets cannot be read.
    pub position: Option<u32>,
    /// The number of stored secrets that are encrypted with the key.
    pub secrets: u64,
    /// The first 20 resources with such secrets, such as `topic orders`.
    pub used_by: Vec<String>,
}

impl SecretsKeyUse {
    /// The most resources in [`used_by`](Self::used_by).
    pub const USED_BY_MAX: usize = 20;

    /// Returns whether any secret needs this key although it is not the one that encrypts.
    #[must_use]
    pub fn is_needed_besides_the_first(&self) -> bool {
        self.secrets > 0 && self.position != Some(1)
    }
}
