//! Generates and hashes tokens, the secrets with which clients authenticate.

use std::sync::Arc;

use logmill_engine::Principal;
use logmill_wire::{ErrorCode, Fault};
use sha2::{Digest as _, Sha256};

use crate::{Result, limits};

/// The SHA-256 of a token. The broker does not store tokens themselves.
pub type TokenHash = [u8; 32];

/// A token that is configured on a broker, and has all rights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorToken {
    /// The hash of the token's secret.
    pub hash: TokenHash,
    /// The principal in the audit log: `operator:NAME`, or `operator` if the token has no name. The
    /// name of a stored token has no colon, so it cannot pass for an operator's.
    pub(crate) principal: Arc<str>,
}

impl OperatorToken {
    /// Creates the token of the operator with this name.
    #[must_use]
    pub fn named(hash: TokenHash, name: &str) -> Self {
        Self { hash, principal: format!("{}:{name}", Principal::Operator.name()).into() }
    }

    /// Returns the name under which the token's requests are audited.
    #[must_use]
    pub fn principal(&self) -> &str {
        &self.principal
    }
}

impl From<TokenHash> for OperatorToken {
    /// Creates a token without a name.
    fn from(hash: TokenHash) -> Self {
        Self { hash, principal: Principal::Operator.name().into() }
    }
}

/// Returns the SHA-256 of a token's secret.
pub fn hash_token(token: &str) -> TokenHash {
    Sha256::digest(token).into()
}

/// Generates a token of 64 hexadecimal digits.
///
/// # Errors
/// Internal, if the operating system provides no random numbers.
pub fn random_token() -> Result<String> {
    let mut random = [0; limits::TOKEN_BYTES];
    getrandom::fill(&mut random)
        .map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
    Ok(hex::encode(random))
}
