//! The credential with which a client has authenticated, and its revocation.
//!
//! A client's *home* is the shard that authenticated it, whose copy of the stored tokens decides
//! whether the credential is still valid.

use logmill_engine::{Principal, Token};
use logmill_model::TopicName;
use logmill_wire::{ErrorCode, Fault};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;

use crate::Result;
use crate::admission::Account;
use crate::service::Service;
use crate::shard::Shard;
use crate::token::{OperatorToken, TokenHash};

/// The credential with which a client has authenticated.
#[derive(Clone)]
pub(crate) enum Credential {
    /// An operator token, which is configured on a broker and has all rights.
    Operator(OperatorToken),
    /// A stored token, or anonymous access.
    Token(Token),
    /// A verified signature, which is valid for one request to this topic. The token is not stored,
    /// and only lists the request's rights.
    Signature(Token, TopicName),
}

impl Credential {
    pub(crate) fn principal(&self) -> Principal {
        match self {
            Self::Operator(_) => Principal::Operator,
            Self::Token(token) | Self::Signature(token, _) => Principal::Token(token.clone()),
        }
    }

    /// Returns the name under which the client's requests are audited.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Operator(token) => token.principal(),
            Self::Token(token) | Self::Signature(token, _) => token.name().as_str(),
        }
    }

    pub(crate) fn account(&self) -> Account {
        match self {
            Self::Operator(token) => Account::Operator(token.hash),
            Self::Token(token) if token.rights().is_administrator() => {
                Account::Administrator(token.name().clone())
            }
            Self::Token(token) => Account::Token(token.name().clone()),
            Self::Signature(_, topic) => Account::Webhook(topic.clone()),
        }
    }

    pub(crate) fn proof(&self) -> Proof {
        match self {
            Self::Operator(token) => Proof::Token(Some(token.hash)),
            Self::Token(token) => Proof::Token(token.hash()),
            Self::Signature(_, topic) => Proof::Signature(topic.clone()),
        }
    }

    /// Fails if the credential is a stored token that was revoked or altered, or has expired, or if
    /// `home` is stopping and can no longer tell.
    pub(crate) fn verify(&self, home: &Shard) -> Result<()> {
        match self {
            // A stopping shard's copy of the tokens is no longer updated.
            Self::Token(_) if home.is_stopping() => Err(Fault::shutting_down()),
            Self::Token(token) if !home.engine.tokens().is_valid(token) => {
                Err(self.invalidated(home))
            }
            // A connection outlives the broker that issued its operator token.
            Self::Operator(_) | Self::Token(_) | Self::Signature(..) => Ok(()),
        }
    }

    /// Waits until the credential is no longer valid, and returns the fault for the client. Never
    /// resolves for a signature.
    pub(crate) async fn revoked(&self, service: &Service, home: &Shard) -> Fault {
        match self {
            Self::Operator(token) => {
                let mut reloads = service.operator_tokens.subscribe();
                while service.operator_token(&token.hash).is_some()
                    && reloads.changed().await.is_ok()
                {}
            }
            Self::Token(token) => home.engine.tokens().token_invalidated(token).await,
            Self::Signature(..) => std::future::pending().await,
        }
        self.invalidated(home)
    }

    /// The fault for a credential that is no longer valid. If its token was only altered, the fault
    /// makes the client retry, and so get the token's new rights.
    fn invalidated(&self, home: &Shard) -> Fault {
        if matches!(self, Self::Token(token) if home.engine.tokens().accepts_secret(token)) {
            return Fault::new(ErrorCode::RightsChanged, "this token was altered");
        }
        Fault::new(ErrorCode::Unauthenticated, "this token was revoked or has expired")
    }
}

/// A [`Credential`] as one broker presents it to another.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Proof {
    /// The hash with which the receiver finds the client's token, or `None` for anonymous access.
    Token(Option<TokenHash>),
    /// The sender has verified a webhook signature for this topic.
    Signature(TopicName),
}

impl Service {
    /// Returns the operator token with this hash, if any broker of the cluster has it. Compares the
    /// hashes in constant time.
    pub(crate) fn operator_token(&self, hash: &TokenHash) -> Option<OperatorToken> {
        let own = self.operator_tokens.borrow();
        if let Some(token) = own.iter().find(|token| token.hash.ct_eq(hash).into()) {
            return Some(token.clone());
        }
        drop(own);

        // The other brokers share only the tokens that they have created, which have no names.
        let is_shared = self.cluster.as_ref().is_some_and(|cluster| cluster.accepts(hash));
        is_shared.then(|| OperatorToken::from(*hash))
    }
}
