//! Administration of access tokens, and queries about the brokers of a cluster.

use std::time::Duration;

use logmill_model::{Rights, TokenDescription, TokenName, as_ms};
use logmill_wire::{ClusterDescription, ops};

use crate::{Admin, Error};

/// The secrets of a new token that also has an AWS-style access key, for the SQS API.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("AwsToken({access_key})")]
#[non_exhaustive]
pub struct AwsToken {
    /// The bearer token for Logmill clients. It is empty for the token named `anonymous`.
    pub token: String,
    /// The AWS access key ID.
    pub access_key: String,
    /// The AWS secret access key.
    pub secret_key: String,
}

impl Admin {
    /// Creates a token that expires after `ttl`, or never if that is `None`, and returns its
    /// secret. With `replace`, revokes an existing token of the same name. The name `anonymous`
    /// stands for clients without a token; its secret is empty.
    ///
    /// # Errors
    /// [`Error::Rejected`] if there are too many tokens, or if the name is in use and `replace` is
    /// false.
    pub async fn create_token(
        &self,
        name: TokenName,
        rights: Rights,
        ttl: Option<Duration>,
        replace: bool,
    ) -> Result<String, Error> {
        let request = ops::TokenCreate {
            name,
            rights,
            read_state: Vec::new(),
            ttl_ms: ttl.map(as_ms),
            aws: false,
            replace,
            owner: None,
        };
        Ok(self.call(request).await?.token)
    }

    /// Creates a token that also has an access key, for clients of the broker's SQS API.
    ///
    /// # Errors
    /// The same as for [`create_token`](Self::create_token).
    pub async fn create_aws_token(
        &self,
        name: TokenName,
        rights: Rights,
        ttl: Option<Duration>,
        replace: bool,
    ) -> Result<AwsToken, Error> {
        let request = ops::TokenCreate {
            name,
            rights,
            read_state: Vec::new(),
            ttl_ms: ttl.map(as_ms),
            aws: true,
            replace,
            owner: None,
        };
        let ops::CreatedToken { token, access_key, secret_key, .. } = self.call(request).await?;
        Ok(AwsToken {
            token,
            access_key: access_key.unwrap_or_default(),
            secret_key: secret_key.unwrap_or_default(),
        })
    }

    /// Lists the tokens, by name, without their secrets. A client that is not an administrator gets
    /// only its own token.
    pub async fn tokens(&self) -> Result<Vec<TokenDescription>, Error> {
        self.call(ops::TokenLs).await
    }

    /// Describes the brokers of the cluster.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the broker is not part of a cluster.
    pub async fn cluster(&self) -> Result<ClusterDescription, Error> {
        self.call(ops::ClusterStatus).await
    }

    /// Returns the name of the token that this client uses, or `None` if it connects as the
    /// broker's operator.
    #[must_use]
    pub fn token_name(&self) -> Option<&TokenName> {
        self.client.welcome().token_name.as_ref()
    }

    /// Whether the broker belongs to a cluster of several shards.
    #[must_use]
    pub fn has_several_shards(&self) -> bool {
        !self.client.welcome().shards.is_empty()
    }

    /// Revokes a token immediately.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the token does not exist.
    pub async fn revoke_token(&self, name: TokenName) -> Result<(), Error> {
        self.call(ops::TokenRevoke { name, owner: None }).await
    }
}
