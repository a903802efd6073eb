//! The server side of SCRAM (RFC 5802 and RFC 7677), without channel binding.
//!
//! The salt is a function of the user name alone. A challenge therefore needs no lookup, is the same from
//! every broker, and reveals nothing about tokens. A predictable salt is safe here because a secret is
//! 256 random bits, for which no table can be precomputed.

use std::num::NonZeroU32;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use logmill_model::internal::{ScramVerifier, ScramVerifiers};
use logmill_wire::{ErrorCode, Fault};
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq as _;
use tokio::time::{Instant, sleep};

use crate::caller::Caller;
use crate::peer::Peer;
use crate::shard::Shard;
use crate::token::random_token;
use crate::{Result, limits};

/// The PBKDF2 iteration count, which is the minimum that clients accept. Changing it would
/// invalidate all stored verifiers.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).expect("it is not zero");

/// Derives the salt from a user name. Changing this function would invalidate all stored verifiers.
fn salt(name: &str) -> Vec<u8> {
    digest::digest(&digest::SHA256, format!("logmill-scram/{name}").as_bytes()).as_ref().to_vec()
}

/// Derives the values that the broker stores to verify SCRAM proofs of a new token, for both hash
/// functions.
pub(crate) fn scram_verifiers(name: &str, secret: &str) -> ScramVerifiers {
    let salt = salt(name);
    ScramVerifiers {
        sha256: ScramHash::Sha256.derive(secret, &salt),
        sha512: ScramHash::Sha512.derive(secret, &salt),
    }
}

/// The hash function of a SCRAM mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScramHash {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl ScramHash {
    fn algorithms(self) -> (hmac::Algorithm, pbkdf2::Algorithm) {
        match self {
            Self::Sha256 => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
            Self::Sha512 => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
        }
    }

    fn digest(self, bytes: &[u8]) -> digest::Digest {
        digest::digest(self.algorithms().0.digest_algorithm(), bytes)
    }

    fn sign(self, key: &[u8], text: &str) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(self.algorithms().0, key), text.as_bytes())
    }

    fn derive(self, secret: &str, salt: &[u8]) -> ScramVerifier {
        let (mac, derivation) = self.algorithms();
        let mut salted = vec![0; mac.digest_algorithm().output_len()];
        pbkdf2::derive(derivation, ITERATIONS, salt, secret.as_bytes(), &mut salted);
        ScramVerifier {
            stored_key: BASE64.encode(self.digest(self.sign(&salted, "Client Key").as_ref())),
            server_key: BASE64.encode(self.sign(&salted, "Server Key")),
        }
    }
}

/// A SCRAM exchange in which the broker has made its challenge, and waits for the client's proof.
pub struct ScramExchange {
    hash: ScramHash,
    name: String,
    /// The client's GS2 header in Base64, which its final message must repeat.
    binding: String,
    /// The client's nonce, followed by the broker's.
    nonce: String,
    /// The client's first message, without the GS2 header.
    first: String,
    challenge: String,
}

impl ScramExchange {
    /// Parses the client's first message, `n,[a=NAME],n=NAME,r=NONCE[,EXTENSIONS]`, and prepares
    /// the challenge. Returns `None` if the message is invalid. Token names have no characters that
    /// need escaping.
    fn parse(
        hash: ScramHash,
        message: &str,
        own_nonce: &str,
        salt_for: impl FnOnce(&str) -> Vec<u8>,
    ) -> Option<Self> {
        let rest = message.strip_prefix("n,").or_else(|| message.strip_prefix("y,"))?;
        let (identity, first) = rest.split_once(',')?;
        let mut attributes = first.split(',');
        let name = attributes.next()?.strip_prefix("n=")?;
        let client_nonce = attributes.next()?.strip_prefix("r=")?;
        if !identity.is_empty() && identity.strip_prefix("a=") != Some(name) {
            return None;
        }

        let nonce = format!("{client_nonce}{own_nonce}");
        Some(Self {
            hash,
            name: name.to_owned(),
            binding: BASE64.encode(message.strip_suffix(first)?),
            challenge: format!("r={nonce},s={},i={ITERATIONS}", BASE64.encode(salt_for(name))),
            nonce,
            first: first.to_owned(),
        })
    }

    /// The user name that the client claims.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The broker's first message, with the nonce, salt and iteration count.
    #[must_use]
    pub fn challenge(&self) -> &str {
        &self.challenge
    }

    /// Verifies the client's final message, `c=BINDING,r=NONCE[,EXTENSIONS],p=PROOF`. Returns the
    /// broker's final message, or `None` if the proof is invalid.
    fn verify(&self, message: &str, verifiers: &ScramVerifiers) -> Option<String> {
        let (unsigned, proof) = message.rsplit_once(",p=")?;
        let mut attributes = unsigned.split(',');
        let binding = attributes.next()?.strip_prefix("c=")?;
        // Older versions of librdkafka repeat their own nonce in front, which Kafka accepts too.
        let has_nonce = attributes.next()?.strip_prefix("r=")?.ends_with(&self.nonce);

        let verifier = match self.hash {
            ScramHash::Sha256 => &verifiers.sha256,
            ScramHash::Sha512 => &verifiers.sha512,
        };
        let stored_key = BASE64.decode(&verifier.stored_key).ok()?;
        let proof = BASE64.decode(proof).ok()?;
        let signed = format!("{},{},{unsigned}", self.first, self.challenge);
        let signature = self.hash.sign(&stored_key, &signed);
        let client_key: Vec<u8> =
            proof.iter().zip(signature.as_ref()).map(|(left, right)| left ^ right).collect();
        let digest = self.hash.digest(&client_key);
        let is_proven = bool::from(stored_key.as_slice().ct_eq(digest.as_ref()));
        if !is_proven || !has_nonce || binding != self.binding || proof.len() != stored_key.len() {
            return None;
        }

        let server_key = BASE64.decode(&verifier.server_key).ok()?;
        Some(format!("v={}", BASE64.encode(self.hash.sign(&server_key, &signed))))
    }
}

impl Peer {
    /// Starts a SCRAM exchange with the client's first message.
    ///
    /// # Errors
    /// Unauthenticated, if the message is invalid; internal.
    pub fn begin_scram(
        &self,
        shard: &Arc<Shard>,
        hash: ScramHash,
        message: &str,
    ) -> Result<ScramExchange> {
        let nonce = random_token()?;
        if message.len() <= limits::HANDSHAKE_BYTES_MAX
            && let Some(exchange) = ScramExchange::parse(hash, message, &nonce, salt)
        {
            return Ok(exchange);
        }

        self.authentication_failed(shard);
        let text = "invalid SCRAM message; channel binding and an authorization identity other than the username are not supported";
        Err(Fault::new(ErrorCode::Unauthenticated, text))
    }

    /// Authenticates the client by the proof in its final message. Returns its caller, and the
    /// broker's final message.
    ///
    /// # Errors
    /// Unauthenticated, with the same text for every cause.
    pub async fn finish_scram(
        &self,
        shard: &Arc<Shard>,
        exchange: &ScramExchange,
        message: &str,
    ) -> Result<(Caller, String)> {
        let denial = || {
            let text = "unknown token; use a token's name as the username and its secret as the password. Operator tokens work only with the mechanism PLAIN";
            Fault::new(ErrorCode::Unauthenticated, text)
        };

        // A new token takes a moment to reach the other shards.
        let deadline = Instant::now() + limits::TOKEN_WAIT;
        loop {
            let known = shard.engine.tokens().scram_verifiers(&exchange.name);
            if known.is_empty() {
                // An unknown name takes about as long as a wrong secret.
                std::hint::black_box(exchange.verify(message, &ScramVerifiers::default()));
            }
            let proven = known
                .iter()
                .find_map(|(hash, verifiers)| Some((*hash, exchange.verify(message, verifiers)?)));
            if let Some((hash, last)) = proven {
                // The client has the secret. Whether that is still valid is decided as for any protocol.
                let caller = self.authenticate_hash(shard, Some(exchange.name()), Some(hash)).await;
                return Ok((caller.map_err(|_| denial())?, last));
            }

            if shard.engine.require_controller().is_ok() || Instant::now() >= deadline {
                self.authentication_failed(shard);
                return Err(denial());
            }
            sleep(limits::TOKEN_WAIT / 10).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    const OWN_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";
    const LAST: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    fn begin(first: &str, own_nonce: &str) -> Option<ScramExchange> {
        ScramExchange::parse(ScramHash::Sha256, first, own_nonce, |_| BASE64.decode(SALT).unwrap())
    }

    fn verifiers(secret: &str) -> ScramVerifiers {
        let sha256 = ScramHash::Sha256.derive(secret, &BASE64.decode(SALT).unwrap());
        ScramVerifiers { sha256, ..ScramVerifiers::default() }
    }

    #[test]
    fn the_exchange_of_rfc_7677_succeeds() {
        let exchange = begin(FIRST, OWN_NONCE).unwrap();
        let challenge = format!("r=rOprNGfwEbeRWgbNEkqO{OWN_NONCE},s={SALT},i=4096");
        assert_eq!(exchange.challenge(), challenge);
        let last = exchange.verify(LAST, &verifiers("pencil")).unwrap();
        assert_eq!(last, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    #[test]
    fn a_proof_holds_only_for_its_secret_and_exchange() {
        let right = verifiers("pencil");
        let exchange = begin(FIRST, OWN_NONCE).unwrap();
        assert_eq!(exchange.verify(LAST, &verifiers("pen")), None);
        assert_eq!(exchange.verify(LAST, &ScramVerifiers::default()), None);
        assert_eq!(begin(FIRST, "other").unwrap().verify(LAST, &right), None);
        let other_header = FIRST.replacen('n', "y", 1);
        assert_eq!(begin(&other_header, OWN_NONCE).unwrap().verify(LAST, &right), None);
        assert_eq!(exchange.verify(&LAST.replace("VQ=", "VQA"), &right), None);
        for end in 0..LAST.len() {
            assert_eq!(exchange.verify(&LAST[..end], &right), None);
        }
    }

    #[test]
    fn unsupported_first_messages_are_rejected() {
        assert!(begin("n,a=user,n=user,r=1,key=value", "2").is_some());
        for first in [
            "",
            "n,,n=user",
            "p=tls-unique,,n=user,r=1",
            "n,a=root,n=user,r=1",
            "n,,m=x,n=user,r=1",
        ] {
            assert!(begin(first, "2").is_none(), "{first}");
        }
    }

    #[test]
    fn stored_verifiers_stay_valid() {
        let verifiers = scram_verifiers("app", "secret");
        assert_eq!(verifiers.sha256.stored_key, "PS8UxyQYZru50EvyEtfvRWHYGn9U9+VueiOvFZhQeWs=");
        assert_eq!(
            verifiers.sha512.stored_key,
            "6VqQxc/+YGLcUjzrU1JLDKZrOVDdcZmaF/szcM9el+IstHZscUcT8q81/3ZaGmrZlkGCWF8Smk3wg1rUm1RX9A=="
        );
    }
}
