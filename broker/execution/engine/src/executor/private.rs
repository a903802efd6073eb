//! Deletes orphaned private queues, and the bindings to them.
//!
//! A *private* queue belongs to the token that declared it, its *creator*, and its name contains a
//! hash of that token's name. **It may exist only while its creator is valid and could still
//! declare it.** Otherwise it is an *orphan*.
//!
//! That rule depends only on the current tokens and catalog, so the periodic check also deletes
//! orphans that a crash or a concurrent declaration has left behind.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::planner::Command;
use logmill_catalog::planner::private::{Creator, find_orphans};
use logmill_model::{Offset, PrivateName, Timestamp, TokenName};
use logmill_state::views::tokens::Tokens;
use logmill_wire::Mode;

use crate::executor::Executor;
use crate::{CatalogError, Error, Principal, Token};

/// The results of the previous check for orphans, which save work in the next one.
#[derive(Default)]
pub(super) struct KnownCreators {
    /// The creator of each private name. Finding a creator costs one hash per token.
    by_name: HashMap<String, TokenName>,
    /// The inputs of the previous check, if it found no orphans. No check is needed until they
    /// change.
    clean_at: Option<CheckInputs>,
}

/// Identifies the state of the catalog and the tokens on which a check for orphans is based.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CheckInputs {
    catalog_end: Offset,
    tokens_end: Offset,
    /// The number of valid tokens. It falls when a token expires, which writes no record.
    valid_tokens: usize,
}

/// Returns the token `name` as a creator, or [`Creator::Gone`] if it is revoked or expired at `now`.
fn creator(tokens: &Tokens, name: &TokenName, now: Timestamp) -> Creator {
    match tokens.by_name.get(name) {
        Some(token) if token.is_valid_at(now) => {
            Creator::Valid(Principal::Token(Token { name: name.clone(), token: Arc::clone(token) }))
        }
        _ => Creator::Gone,
    }
}

impl Executor {
    /// Deletes those private queues and bindings of `token` that are orphans at time `now`.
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

    /// Deletes the orphaned private queues and bindings of all tokens, and logs any failure. With
    /// `allow_anonymous`, the queues of anonymous clients need no stored token.
    pub(super) async fn delete_private_orphans(
        &self,
        known: &mut KnownCreators,
        allow_anonymous: bool,
    ) {
        // If records of `_tokens` were lost to corruption, a missing token may still be valid.
        if self.db.quarantine.tokens().is_some() {
            return;
        }

        let now = self.db.clock.confirmed_now();
        let tokens = self.db.views.tokens();
        let inputs = CheckInputs {
            catalog_end: self.db.views.catalog().end(),
            tokens_end: tokens.end(),
            valid_tokens: tokens.by_name.values().filter(|token| token.is_valid_at(now)).count(),
        };
        if known.clean_at == Some(inputs) {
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
        known.clean_at = orphans.is_empty().then_some(inputs);

        match self.delete_orphans(tokens_end, orphans).await {
            Ok(()) => {}
            // The topic remains for as long as another deployment uses it.
            Err(error @ Error::Catalog(CatalogError::TopicInUse { .. })) => {
                tracing::debug!(%error, "kept the topic of a private queue");
            }
            Err(error) => tracing::warn!(%error, "failed to delete a private queue; retrying"),
        }
    }

    /// Returns the end offset of the internal topic `_tokens`, and the commands that delete the
    /// orphans according to the tokens up to that offset. `find_creator` returns the creator of a
    /// private name.
    fn find_private_orphans(
        &self,
        mut find_creator: impl FnMut(&Tokens, &str, PrivateName<'_>) -> Creator,
    ) -> (Offset, Vec<Command>) {
        // Read the catalog first, so that no queue is newer than the tokens.
        let catalog = self.db.views.catalog();
        let copy = self.db.views.tokens();
        let tokens: &Tokens = &copy;
        (copy.end(), find_orphans(&catalog, |name, private| find_creator(tokens, name, private)))
    }

    /// Executes the commands that delete `orphans`. Continues after an error, and returns the first
    /// one. Stops early if `_tokens` no longer ends at `tokens_end`, since the list may then be
    /// wrong.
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
