//! `_tokens`: tokens and their rights.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use super::{Kind, key_parts};
use crate::{Error, Owner, Record, Rights, SealedSecret, Timestamp, TokenName};

const TOKEN: Kind = Kind(28, "token");

/// A token.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// Its SHA-256; None for the rights of clients without a token.
    pub hash: Option<[u8; 32]>,
    /// The token's rights.
    pub rights: Rights,
    /// When it was created.
    pub created_ts: Timestamp,
    /// When the token expires, if ever.
    pub expires_ts: Option<Timestamp>,
    /// The access key for AWS-style request signing.
    pub access_key: Option<AccessKeyRecord>,
    /// The project and environment that created it, if any.
    pub owner: Option<Owner>,
    /// None for the anonymous token.
    pub scram: Option<Box<ScramVerifiers>>,
}

impl TokenRecord {
    /// Whether it has not expired at this time.
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        self.expires_ts.is_none_or(|end| now < end)
    }
}

/// The verifiers of a token's secret for each SCRAM mechanism.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScramVerifiers {
    /// For SCRAM-SHA-256.
    pub sha256: ScramVerifier,
    /// For SCRAM-SHA-512.
    pub sha512: ScramVerifier,
}

/// The keys that a server stores according to RFC 5802, in Base64. No API returns them.
#[derive(derive_more::Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[debug("ScramVerifier(..)")]
pub struct ScramVerifier {
    /// Verifies the client's proof.
    pub stored_key: String,
    /// Signs the broker's final message.
    pub server_key: String,
}

/// A key that signs requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKeyRecord {
    /// The access key id, sent with each request.
    pub id: String,
    /// The secret access key.
    pub secret: SealedSecret,
}

/// A record of `_tokens`; None if the token was revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokensRecord(pub TokenName, pub Option<TokenRecord>);

impl TokensRecord {
    /// Encodes the record to append.
    pub fn encode(&self) -> Record {
        TOKEN.record(format!("token/{}", self.0), self.1.as_ref())
    }

    /// Decodes a record of `_tokens`.
    ///
    /// # Errors
    /// [`Error::Layout`].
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
