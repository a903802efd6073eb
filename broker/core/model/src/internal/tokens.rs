//! The records of the internal topic `_tokens`: access tokens and their rights.
//!
//! The *anonymous token* has no secret. It holds the rights of clients that present no token.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use super::{Kind, key_parts};
use crate::{Error, Owner, Record, Rights, SealedSecret, Timestamp, TokenName};

const TOKEN: Kind = Kind(28, "token");

/// An access token as the broker stores it: with the means to verify its secret, but not the secret
/// itself.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The SHA-256 hash of the token's secret, or `None` for the anonymous token.
    pub hash: Option<[u8; 32]>,
    /// The token's rights.
    pub rights: Rights,
    /// When the token was created.
    pub created_ts: Timestamp,
    /// When the token expires, if ever.
    pub expires_ts: Option<Timestamp>,
    /// The token's access key for AWS-style request signing, if it has one.
    pub access_key: Option<AccessKeyRecord>,
    /// The project and environment that created the token, if any.
    pub owner: Option<Owner>,
    /// The verifiers with which clients authenticate by SCRAM, or `None` for the anonymous token.
    pub scram: Option<Box<ScramVerifiers>>,
}

impl TokenRecord {
    /// Returns whether the token has not expired at the time `now`.
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        self.expires_ts.is_none_or(|end| now < end)
    }
}

/// The verifiers of a token's secret for each SCRAM mechanism.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScramVerifiers {
    /// The verifier for SCRAM-SHA-256.
    pub sha256: ScramVerifier,
    /// The verifier for SCRAM-SHA-512.
    pub sha512: ScramVerifier,
}

/// The keys that a SCRAM server stores instead of a password (RFC 5802), in Base64. No API returns
/// them.
#[derive(derive_more::Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[debug("ScramVerifier(..)")]
pub struct ScramVerifier {
    /// SCRAM's `StoredKey`, which verifies the client's proof.
    pub stored_key: String,
    /// SCRAM's `ServerKey`, which signs the broker's final message.
    pub server_key: String,
}

/// An AWS-style access key, with which SQS and SNS clients sign their requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKeyRecord {
    /// The access key ID, which the client sends with each request.
    pub id: String,
    /// The secret access key, encrypted.
    pub secret: SealedSecret,
}

/// A decoded record of `_tokens`: the name of a token, and the token or `None` if it was revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokensRecord(pub TokenName, pub Option<TokenRecord>);

impl TokensRecord {
    /// Encodes the record for appending to `_tokens`.
    pub fn encode(&self) -> Record {
        TOKEN.record(format!("token/{}", self.0), self.1.as_ref())
    }

    /// Decodes the key and value of a record of `_tokens`.
    ///
    /// # Errors
    /// If the key is not `token/NAME` with a valid name, or the value is invalid.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        match key_parts(key, 2)[..] {
            ["token", name] => Ok(Self(name.parse()?, TOKEN.decode(value)?)),
            _ => Err(TOKEN.bad("unknown key")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_has_golden_bytes() {
        let token = TokenRecord {
            hash: None,
            rights: Rights::all(),
            created_ts: Timestamp(5),
            expires_ts: None,
            access_key: None,
            owner: None,
            scram: None,
        };
        let record = TokensRecord("anonymous".parse().unwrap(), Some(token.clone()));
        let Record { key, value, .. } = record.encode();
        assert_eq!(key.as_deref(), Some(&b"token/anonymous"[..]));
        let expected =
            b"\x1c\x01\xa2\x66rights\xa2\x65allow\x81\x65admin\x65topic\x61*\x6acreated_ts\x05";
        assert_eq!(value.as_deref(), Some(&expected[..]));
        assert_eq!(TokensRecord::decode(key.as_deref(), value.as_deref()), Ok(record));
        let token = TokenRecord { hash: Some([7; 32]), scram: Some(Box::default()), ..token };
        let hashed = TokensRecord("a".parse().unwrap(), Some(token));
        let Record { key, value, .. } = hashed.encode();
        assert_eq!(TokensRecord::decode(key.as_deref(), value.as_deref()), Ok(hashed));
        assert!(TokensRecord::decode(Some(b"other/a"), None).is_err());
    }
}
