//! Fingerprints of certificates.

use std::fmt;
use std::str::FromStr;

use logmill_model::ModuleDigest;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::Error;

/// The SHA-256 of a certificate's DER bytes, shown as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
#[serde(try_from = "String")]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// Computes the fingerprint of a certificate from its DER encoding.
    #[must_use]
    pub fn from_certificate(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }
}

impl FromStr for Fingerprint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        // A module's digest is a SHA-256 in the same format.
        text.parse().map(|ModuleDigest(bytes)| Self(bytes)).map_err(|_| {
            Error::Options(format!("invalid fingerprint {text:?}; must be 64 hexadecimal digits"))
        })
    }
}

impl TryFrom<String> for Fingerprint {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ModuleDigest(self.0).fmt(f)
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_round_trips() {
        let fingerprint = Fingerprint::from_certificate(b"certificate");
        let text = fingerprint.to_string();
        assert_eq!(text.parse::<Fingerprint>(), Ok(fingerprint));
        assert_eq!(text.to_uppercase().parse::<Fingerprint>(), Ok(fingerprint));
        for bad in
            ["", &text[1..], &format!("{text}0"), &format!("+{}", &text[1..]), &"é".repeat(32)]
        {
            assert!(bad.parse::<Fingerprint>().is_err(), "{bad}");
        }
    }
}
