//! Generates and hashes tokens, the secrets with which clients authenticate.

use logmill_wire::{ErrorCode, Fault};
use sha2::{Digest as _, Sha256};

use crate::{Result, limits};

/// The SHA-256 of a token. The broker does not store tokens themselves.
pub type TokenHash = [u8; 32];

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
