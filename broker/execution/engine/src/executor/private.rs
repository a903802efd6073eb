//! Deletes the private queues, and the bindings to them, that their tokens may no longer have.
//!
//! **Each exists only while its token is valid and could declare it.** That depends only on the current tokens
//! and catalog, so the maintenance also deletes those that a crash or a concurrent declaration has left.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::planner::Command;
use logmill_catalog::planner::private::{Creator, find_orphans};
use logmill_model::{Offset, PrivateName, Timestamp, TokenName};
use logmill_state::views::tokens::Tokens;
use logmill_wire::Mode;

use crate::executor::Executor;
use crate::{CatalogError, Error, Principal, Token};

/// What the previous check has found.
#[derive(Default)]
pub(super) struct KnownCreators {
    /// The tokens of the private names. Finding one takes a hash per token.
    by_name: HashMap<String, TokenName>,
    /// If there were no orphans: the ends of the catalog and of `_tokens`, and the number of valid tokens.
    clean_at: Option<(Offset, Offset, usize)>,
}

fn creator(tokens: &Tokens, name: &TokenName, now: Timestamp) -> Creator {
    let valid = tokens.by_name.get(name).filter(|token| token.is_valid_at(now));
    valid.map_or(Creator::Gone, |token| {
        Creator::Valid(Principal::Token(Token { name: name.clone(), token: Arc::clone(token) }))
    })
}

impl Executor {
    /// Deletes the private resources that one token may no longer have at this time.
    pub(crate) async fn delete_private_orphans_of(
        &self,
        token: &TokenName,
        now: Timestamp,
    ) -> Result<(), Error> {
        let (tokens_end, orphans) = self.find_private_orphans(|tokens, _, private| {
            if private.belongs_to(token) { creator(tokens, token, now) } else { Creator::Exempt }
        });
        self.delete_orphans(tokens_end, orphans).await
    }

    /// Deletes the private resources that their tokens may no longer have. With `allow_anonymous`, those of
    /// anonymous clients need no stored token.
    pub(super) async fn delete_private_orphans(
        &self,
        known: &mut KnownCreators,
        allow_anonymous: bool,
    ) {
        // Lost tokens may still be valid.
        if self.db.quarantine.tokens().is_some() {
            return;
        }
        let now = self.db.clock.confirmed_now();
        let tokens = self.db.views.tokens();
        let valid = tokens.by_name.values().filter(|token| token.is_valid_at(now)).count();
        let current = Some((self.db.views.catalog().end(), tokens.end(), valid));
        if known.clean_at == current {
            return;
        }
        let anonymous = TokenName::anonymous();
        let previous = std::mem::take(&mut known.by_name);
        let (tokens_end, orphans) = self.find_private_orphans(|tokens, name, private| {
            let stored = || tokens.by_name.keys().find(|token| private.belongs_to(token));
            if let Some(token) = previous.get(name) {
                known.by_name.insert(name.to_owned(), token.clone());
                creator(tokens, token, now)
            } else if private.belongs_to_operator() {
                Creator::Exempt
            } else if let Some(token) = stored() {
                known.by_name.insert(name.to_owned(), token.clone());
                creator(tokens, token, now)
            } else if allow_anonymous && private.belongs_to(&anonymous) {
                // A single-user broker stores no token for its clients.
                Creator::Exempt
            } else {
                Creator::Gone
            }
        });
        known.clean_at = current.filter(|_| orphans.is_empty());
        match self.delete_orphans(tokens_end, orphans).await {
            Ok(()) => {}
            // The topic remains for as long as another deployment uses it.
            Err(error @ Error::Catalog(CatalogError::TopicInUse { .. })) => {
                tracing::debug!(%error, "kept the topic of a private queue");
            }
            Err(error) => tracing::warn!(%error, "failed to delete a private queue; retrying"),
        }
    }

    /// The end offset of `_tokens`, and the orphans according to the tokens up to that offset.
    fn find_private_orphans(
        &self,
        mut find_creator: impl FnMut(&Tokens, &str, PrivateName<'_>) -> Creator,
    ) -> (Offset, Vec<Command>) {
        // In this order, so that no queue is newer than the tokens.
        let catalog = self.db.views.catalog();
        let copy = self.db.views.tokens();
        let tokens: &Tokens = &copy;
        (copy.end(), find_orphans(&catalog, |name, private| find_creator(tokens, name, private)))
    }

    /// Continues after an error, and returns the first one. Stops if the tokens have changed since `tokens_end`.
    async fn delete_orphans(&self, tokens_end: Offset, orphans: Vec<Command>) -> Result<(), Error> {
        let mut result = Ok(());
        for orphan in orphans {
            if self.db.views.tokens().end() != tokens_end {
                break;
            }
            match self.apply_one(&Principal::Operator, orphan, Mode::Force).await {
                Ok(_) | Err(Error::Catalog(CatalogError::UnknownTopic(_))) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }
}
