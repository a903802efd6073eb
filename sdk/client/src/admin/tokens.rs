//! Tokens, and the brokers of a cluster.

use std::time::Duration;

use logmill_model::{Rights, TokenDescription, TokenName, as_ms};
use logmill_wire::{ClusterDescription, ops};

use crate::{Admin, Error};

/// The secrets of a new token with an access key.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("AwsToken({access_key})")]
#[non_exhaustive]
pub struct AwsToken {
    /// The bearer token for Logmill clients; empty for `anonymous`.
    pub token: String,
    /// The AWS access key ID.
    pub access_key: String,
    /// The AWS secret access key.
    pub secret_key: String,
}

impl Admin {
    /// Creates a token and returns its secret. With `replace`, revokes an existing token of the
    /// same name. The name `anonymous` stands for clients without a token; its secret is empty.
    ///
    /// # Errors
    /// [`Error::Rejected`]: bad request if there are too many; confirmation required if the name is in use.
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
    /// As [`create_token`](Self::create_token).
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

    /// Lists the tokens, by name, without their secrets. A token that is not an administrator gets
    /// only itself.
    pub async fn tokens(&self) -> Result<Vec<TokenDescription>, Error> {
        self.call(ops::TokenLs).await
    }

    /// Shows the brokers that share a log.
    ///
    /// # Errors
    /// [`Error::Rejected`]: bad request on a standalone broker.
    pub async fn cluster(&self) -> Result<ClusterDescription, Error> {
        self.call(ops::ClusterStatus).await
    }

    /// The name of the token that this client uses; None for an operator.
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
    /// [`Error::Rejected`]: bad request if the token does not exist.
    pub async fn revoke_token(&self, name: TokenName) -> Result<(), Error> {
        self.call(ops::TokenRevoke { name, owner: None }).await
    }
}
