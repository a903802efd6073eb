//! Encrypts the secrets that internal topics hold, so that neither the log nor its backups reveal
//! them. An encrypted secret is called *sealed*.
//!
//! | at | bytes | a sealed secret, version 1 |
//! |---:|---:|---|
//! | 0 | 1 | version, 1 |
//! | 1 | 12 | random nonce |
//! | 13 | | the secret, encrypted with ChaCha20-Poly1305, and its tag of 16 bytes |
//!
//! Each secret has a *purpose*, a text that names the resource it belongs to. The purpose is
//! authenticated too, so a secret that was sealed for one topic cannot be used for another.
//!
//! A broker encrypts with one key. It may have *other keys*, which only decrypt: earlier ones, and
//! the next one while a cluster is rotating to it.

use std::sync::Arc;

use logmill_model::{SealedSecret, Secret};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use sha2::{Digest as _, Sha256};

const VERSION: u8 = 1;
/// The length of a key's ID, which is a truncated hash of the key, in bytes.
const ID_BYTES: usize = 8;
const ID_DOMAIN: &[u8] = b"logmill secrets key";
const DERIVATION_DOMAIN: &[u8] = b"logmill derived secrets";

/// The reason why a secret cannot be encrypted or decrypted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretsKeyError {
    /// The broker was started without a secrets key.
    #[error(
        "cannot store secret: this broker has no secrets key; start all brokers of the cluster with the same `--secrets-key FILE`"
    )]
    Missing,
    /// The secret was encrypted with another key than the broker's.
    #[error(
        "cannot decrypt secret: it was encrypted with secrets key {sealed}, and this broker has {own}; add the key that belongs to this log to its `--secrets-key FILE`, or set the secret again"
    )]
    Other {
        /// The ID of the key that the secret was encrypted with.
        sealed: String,
        /// The ID of the broker's key.
        own: String,
    },
    /// The secret was modified, or sealed for another purpose.
    #[error("cannot decrypt secret: it is corrupt or was stored for another purpose; set it again")]
    Damaged,
    /// The system's random number generator failed.
    #[error("cannot store secret: the system random number generator failed; try again")]
    NoRandom,
}

/// The key with which a broker encrypts and decrypts the secrets in its log.
#[derive(derive_more::Debug)]
#[debug("SecretsKey({id})")]
pub struct SecretsKey {
    id: String,
    key: LessSafeKey,
    /// The key for [`derive`](Self::derive), which is itself derived from the same bytes as `key`.
    derivation: hmac::Key,
    /// The keys that only decrypt.
    others: Vec<Arc<Self>>,
}

impl SecretsKey {
    /// The length of a key, in bytes.
    pub const BYTES: usize = 32;

    /// Creates a key from its bytes.
    ///
    /// # Panics
    /// Never: each value of this length is a valid key.
    #[must_use]
    pub fn new(bytes: &[u8; Self::BYTES]) -> Self {
        let hash = Sha256::new().chain_update(ID_DOMAIN).chain_update(bytes).finalize();
        let id = hex::encode(&hash[..ID_BYTES]);
        let key = UnboundKey::new(&CHACHA20_POLY1305, bytes).expect("the length is that of a key");
        let extracted = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, DERIVATION_DOMAIN), bytes);
        let derivation = hmac::Key::new(hmac::HMAC_SHA256, extracted.as_ref());
        Self { id, key: LessSafeKey::new(key), derivation, others: Vec::new() }
    }

    /// Returns this key with `others`, whose secrets it then also decrypts.
    #[must_use]
    pub fn with_others(self, others: impl IntoIterator<Item = Self>) -> Self {
        Self { others: others.into_iter().map(Arc::new).collect(), ..self }
    }

    /// Returns the keys that only decrypt.
    #[must_use]
    pub fn others(&self) -> &[Arc<Self>] {
        &self.others
    }

    /// Returns a short hash, in hexadecimal, that identifies the key without revealing it.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Derives a secret of [`BYTES`](Self::BYTES) bytes that depends only on this key and the
    /// purpose, and so need not be stored. It reveals neither the key nor the secrets of other
    /// purposes.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> Secret {
        Secret::new(hmac::sign(&self.derivation, purpose.as_bytes()).as_ref().to_vec())
    }

    /// Encrypts a secret for one purpose, such as `webhook/orders`.
    ///
    /// # Errors
    /// [`SecretsKeyError::NoRandom`] if no nonce can be generated.
    pub fn seal(&self, purpose: &str, secret: &Secret) -> Result<SealedSecret, SecretsKeyError> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(|_| SecretsKeyError::NoRandom)?;
        let mut text = secret.expose().to_vec();
        let aad = Aad::from(purpose);
        let unique = Nonce::assume_unique_for_key(nonce);
        let sealed = self.key.seal_in_place_append_tag(unique, aad, &mut text);
        sealed.map_err(|_| SecretsKeyError::Damaged)?;
        let sealed = [&[VERSION][..], &nonce, &text].concat().into();
        Ok(SealedSecret { key_id: self.id.clone(), sealed })
    }

    /// Decrypts a secret that was sealed for this purpose.
    ///
    /// # Errors
    /// [`SecretsKeyError::Other`] if it was sealed with an unknown key; [`SecretsKeyError::Damaged`]
    /// if it was modified, or sealed for another purpose.
    pub fn open(&self, purpose: &str, secret: &SealedSecret) -> Result<Secret, SecretsKeyError> {
        if let Some(other) = self.others.iter().find(|other| other.id == secret.key_id) {
            return other.open(purpose, secret);
        }
        if secret.key_id != self.id {
            let sealed = secret.key_id.clone();
            let own = self.id.clone();
            return Err(SecretsKeyError::Other { sealed, own });
        }
        let Some((&[VERSION], rest)) = secret.sealed.split_first_chunk() else {
            return Err(SecretsKeyError::Damaged);
        };
        let Some((nonce, text)) = rest.split_first_chunk::<NONCE_LEN>() else {
            return Err(SecretsKeyError::Damaged);
        };
        let mut text = text.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let opened = self.key.open_in_place(nonce, Aad::from(purpose), &mut text);
        Ok(Secret::new(opened.map_err(|_| SecretsKeyError::Damaged)?.to_vec()))
    }
}

/// The broker's [`SecretsKey`]; `None` if it was started without one, so that it cannot store
/// secrets.
#[derive(Clone)]
pub struct Secrets(pub Option<Arc<SecretsKey>>);

impl Secrets {
    /// Encrypts a secret for storage in the log. `purpose` names the resource that it belongs to.
    ///
    /// # Errors
    /// [`SecretsKeyError::Missing`] if the broker has no key; otherwise as for
    /// [`SecretsKey::seal`].
    pub fn seal(&self, purpose: &str, secret: &Secret) -> Result<SealedSecret, SecretsKeyError> {
        self.key()?.seal(purpose, secret)
    }

    /// Decrypts a secret from the log.
    ///
    /// # Errors
    /// [`SecretsKeyError::Missing`] if the broker has no key; otherwise as for
    /// [`SecretsKey::open`].
    pub fn unseal(&self, purpose: &str, secret: &SealedSecret) -> Result<Secret, SecretsKeyError> {
        self.key()?.open(purpose, secret)
    }

    /// Returns the ID of the key that encrypts, and then those of the keys that only decrypt.
    #[must_use]
    pub fn ids(&self) -> Vec<String> {
        let keys = self.0.iter().flat_map(|key| std::iter::once(key).chain(key.others()));
        keys.map(|key| key.id.clone()).collect()
    }

    /// Returns the broker's secrets key.
    ///
    /// # Errors
    /// [`SecretsKeyError::Missing`] if it has none.
    pub fn key(&self) -> Result<&SecretsKey, SecretsKeyError> {
        self.0.as_deref().ok_or(SecretsKeyError::Missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sealed_secret_is_opened_only_with_its_key_and_for_its_purpose() {
        let key = SecretsKey::new(&[7; 32]);
        let other = SecretsKey::new(&[8; 32]);
        let secret = Secret::new("whsec");
        let sealed = key.seal("webhook/orders", &secret).unwrap();
        assert_eq!(key.open("webhook/orders", &sealed).unwrap(), secret);
        assert_eq!(key.open("webhook/bills", &sealed), Err(SecretsKeyError::Damaged));
        let error = other.open("webhook/orders", &sealed).unwrap_err();
        let text = error.to_string();
        assert!(text.contains(key.id()) && text.contains(other.id()), "{text}");
        assert!(text.contains("--secrets-key"), "{text}");
    }

    #[test]
    fn other_keys_only_decrypt() {
        let old = SecretsKey::new(&[7; 32]);
        let secret = Secret::new("whsec");
        let sealed = old.seal("p", &secret).unwrap();
        let new = SecretsKey::new(&[8; 32]).with_others([old]);
        assert_eq!(new.open("p", &sealed).unwrap(), secret);
        assert_eq!(new.seal("p", &secret).unwrap().key_id, new.id());
    }

    #[test]
    fn each_changed_byte_of_a_sealed_secret_is_detected() {
        let key = SecretsKey::new(&[7; 32]);
        let sealed = key.seal("p", &Secret::new("secret")).unwrap();
        for at in 0..sealed.sealed.len() {
            let mut bytes = sealed.sealed.to_vec();
            bytes[at] ^= 1;
            let key_id = sealed.key_id.clone();
            let cut = sealed.sealed.slice(..at);
            for sealed in [bytes.into(), cut] {
                let changed = SealedSecret { key_id: key_id.clone(), sealed };
                assert_eq!(key.open("p", &changed), Err(SecretsKeyError::Damaged), "{at}");
            }
        }
    }

    #[test]
    fn the_same_secret_is_never_sealed_to_the_same_bytes() {
        let key = SecretsKey::new(&[7; 32]);
        let seal = || key.seal("p", &Secret::new("secret")).unwrap().sealed;
        let one = seal();
        let two = seal();
        assert_ne!(one, two);
        assert!(!one.windows(6).any(|window| window == b"secret"));
    }

    #[test]
    fn a_key_is_identified_by_its_hash_and_not_printed() {
        let key = SecretsKey::new(&[7; 32]);
        assert_eq!(format!("{key:?}"), format!("SecretsKey({})", key.id()));
        assert!(key.id().len() == 16 && !key.id().contains("0707"));
    }
}
