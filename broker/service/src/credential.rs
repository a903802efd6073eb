//! The credential with which a client has authenticated, and its revocation.
//!
//! A client's *home* is the shard that authenticated it, whose copy of the stored tokens decides
//! whether the credential is still valid.

use logmill_engine::{Principal, Token};
use logmill_model::TopicName;
use logmill_wire::{ErrorCode, Fault};
use serde::{Deserialize, Serialize};
use subtle::{Choice, ConstantTimeEq as _};

use crate::Result;
use crate::admission::Account;
use crate::service::Service;
use crate::shard::Shard;
use crate::token::TokenHash;

/// The credential with which a client has authenticated.
#[derive(Clone)]
pub(crate) enum Credential {
    /// An operator token, which is configured on a broker and has all rights.
    Operator(TokenHash),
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

    pub(crate) fn account(&self) -> Account {
        match self {
            Self::Operator(hash) => Account::Operator(*hash),
            Self::Token(token) if token.rights().is_administrator() => {
                Account::Administrator(token.name().clone())
            }
            Self::Token(token) => Account::Token(token.name().clone()),
            Self::Signature(_, topic) => Account::Webhook(topic.clone()),
        }
    }

    pub(crate) fn proof(&self) -> Proof {
        match self {
            Self::Operator(hash) => Proof::Token(Some(*hash)),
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
            Self::Operator(hash) => {
                let mut reloads = service.operator_tokens.subscribe();
                while service.accepts(hash) && reloads.changed().await.is_ok() {}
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
    /// Whether `hash` belongs to an operator token of any broker of the cluster. Compares in
    /// constant time.
    pub(crate) fn accepts(&self, hash: &TokenHash) -> bool {
        let found = self
            .operator_tokens
            .borrow()
            .iter()
            .fold(Choice::from(0), |found, known| found | known.ct_eq(hash));
        found.into() || self.cluster.as_ref().is_some_and(|cluster| cluster.accepts(hash))
    }
}
