//! Secrets that the broker must be able to read back, such as signing keys, and their stored form.
//!
//! Tokens are not among them: only their hashes are stored.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A secret in plain text. Its `Debug` output is redacted, to keep it out of logs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(transparent)]
#[debug("Secret(…)")]
pub struct Secret(Bytes);

impl Secret {
    /// Wraps these bytes as a secret.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self(bytes.into())
    }

    /// Returns the bytes of the secret. Never print or log them.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }
}

/// An encrypted secret, such as a signing key or an access key, in the form in which internal
/// topics store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedSecret {
    /// The ID of the broker's encryption key that decrypts the secret.
    pub key_id: String,
    /// The ciphertext. Only the engine knows its layout.
    pub sealed: Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_not_printed() {
        let secret = Secret::new("hunter2");
        assert_eq!(format!("{secret:?} {:?}", Some(&secret)), "Secret(…) Some(Secret(…))");
        assert_eq!(secret.expose(), b"hunter2");
    }

    #[test]
    fn a_sealed_secret_has_golden_bytes() {
        let sealed =
            SealedSecret { key_id: "0a1b".into(), sealed: Bytes::from_static(b"\x01\x02") };
        let bytes = minicbor_serde::to_vec(&sealed).unwrap();
        assert_eq!(bytes, b"\xa2\x66key_id\x640a1b\x66sealed\x42\x01\x02");
        assert_eq!(minicbor_serde::from_slice::<SealedSecret>(&bytes).unwrap(), sealed);
    }
}
