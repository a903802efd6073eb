//! The RSA key that signs SNS messages.
//!
//! It is derived from the secrets key, so all brokers of a cluster have the same one after every
//! restart, and the log has no copy. Another release may derive another key. Receivers then fetch
//! its certificate, because the file name changes with it.
//!
//! Two libraries hold the key. `ring` signs five times as fast as `rsa`, but can neither derive a
//! key nor sign with SHA-1, which SNS's default signature version 1 uses.
//!
//! The *secrets key* is the one with which a broker encrypts the secrets in its log.

use std::convert::Infallible;

use logmill_service::SecretsKey;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use rsa::PrivateKey;
use rsa::pkcs8::EncodePrivateKey as _;
use rsa::rand_core::{TryCryptoRng, TryRng};
use sha2::{Digest as _, Sha256};

/// The size of the RSA key in bits, as in AWS.
const KEY_BITS: usize = 2048;

/// The self-signed certificate of the key that signs SNS messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SigningCertificate {
    /// The last segment of the certificate's URL, `SimpleNotificationService-HASH.pem`.
    pub file_name: String,
    /// The X.509 certificate in PEM format.
    pub pem: String,
}

/// The hash function of a signature, which the topic's attribute `SignatureVersion` selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum SignatureHash {
    Sha1,
    Sha256,
}

impl SignatureHash {
    /// The `SignatureVersion` of a message that is signed with this hash function.
    pub(super) fn signature_version(self) -> &'static str {
        match self {
            Self::Sha1 => "1",
            Self::Sha256 => "2",
        }
    }
}

/// A failure to derive the RSA key, or to sign with it.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeyError {
    #[error("RSA failed: {0}")]
    Rsa(rsa::Error),
    #[error("the key is not usable with SHA-256: {0}")]
    Rejected(ring::error::KeyRejected),
    #[error("signing with SHA-256 failed")]
    Sha256,
    #[error("cannot encode the key: {0}")]
    Encoding(rsa::pkcs8::Error),
    #[error("cannot create the certificate: {0}")]
    Certificate(rcgen::Error),
}

/// The RSA key, once in the representation of each library, and its certificate.
pub(super) struct Signer {
    for_sha1: PrivateKey,
    for_sha256: RsaKeyPair,
    pub(super) certificate: SigningCertificate,
}

impl Signer {
    /// Derives the RSA key and its certificate from the broker's secrets key. Blocks for about a
    /// second.
    pub(super) fn derive(secrets: &SecretsKey) -> Result<Self, KeyError> {
        let mut stream = KeyStream { secrets, blocks: 0 };
        let key = PrivateKey::new(&mut stream, KEY_BITS).map_err(KeyError::Rsa)?;
        let encoded = key.to_pkcs8_der().map_err(KeyError::Encoding)?;
        let pair = KeyPair::try_from(encoded.as_bytes()).map_err(KeyError::Certificate)?;

        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::CommonName, "Logmill SNS");
        let pem = parameters.self_signed(&pair).map_err(KeyError::Certificate)?.pem();
        let hash = hex::encode(&Sha256::digest(&pem)[..16]);
        let file_name = format!("SimpleNotificationService-{hash}.pem");

        let for_sha256 = RsaKeyPair::from_pkcs8(encoded.as_bytes()).map_err(KeyError::Rejected)?;
        Ok(Self { for_sha1: key, for_sha256, certificate: SigningCertificate { file_name, pem } })
    }

    /// Returns the PKCS #1 v1.5 signature of `text`.
    pub(super) fn sign(&self, text: &[u8], hash: SignatureHash) -> Result<Vec<u8>, KeyError> {
        if hash == SignatureHash::Sha1 {
            return self.for_sha1.pkcs1v15_sign::<sha1::Sha1>(text).map_err(KeyError::Rsa);
        }
        let mut signature = vec![0; KEY_BITS / 8];
        let signed =
            self.for_sha256.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), text, &mut signature);
        signed.map_err(|_| KeyError::Sha256)?;
        Ok(signature)
    }
}

/// Pseudorandom bytes that depend only on the secrets key: a key derivation in counter mode.
struct KeyStream<'a> {
    secrets: &'a SecretsKey,
    /// The number of blocks derived so far, which is the counter of the next one.
    blocks: u64,
}

impl TryRng for KeyStream<'_> {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        let mut bytes = [0; 4];
        self.try_fill_bytes(&mut bytes).map(|()| u32::from_le_bytes(bytes))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        let mut bytes = [0; 8];
        self.try_fill_bytes(&mut bytes).map(|()| u64::from_le_bytes(bytes))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for chunk in bytes.chunks_mut(SecretsKey::BYTES) {
            let block = self.secrets.derive(&format!("sns-signing-key/{}", self.blocks));
            self.blocks += 1;
            chunk.copy_from_slice(&block.expose()[..chunk.len()]);
        }
        Ok(())
    }
}

impl TryCryptoRng for KeyStream<'_> {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_certificate_depends_only_on_the_secrets_key() {
        let derive = |byte: u8| Signer::derive(&SecretsKey::new(&[byte; 32])).unwrap().certificate;
        let first = derive(1);
        assert_eq!(first, derive(1));
        assert_ne!(first.file_name, derive(2).file_name);
    }
}
