//! Deletes the private queues, and the bindings to them, that their tokens may no longer have.
//!
//! **Each exists only while its token is valid and could declare it.** That depends only on the current tokens
//! and catalog, so the maintenance also deletes those that a crash or a concurrent declaration has left.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::planner::declarations::Binding;
use logmill_catalog::planner::{Command, Maintenance};
use logmill_catalog::{Catalog, DeploymentSet, TopicSet};
use logmill_model::{
    DeploymentSpec, Offset, OnFailure, PrivateName, Right, RouteTarget, Timestamp, TokenName,
    Unrouted, World,
};
use logmill_state::views::tokens::Tokens;
use logmill_wire::Mode;

use crate::executor::Executor;
use crate::{CatalogError, Error, Principal, Token};

/// The tokens of the private names that the previous check has found. Finding one takes a hash per token.
pub(super) type KnownCreators = HashMap<String, TokenName>;

/// The creator of a private name.
enum Creator {
    /// Its queues, bindings and topics are not checked.
    Exempt,
    /// Its token was revoked, or has expired.
    Gone,
    Valid(Principal),
}

impl Creator {
    fn from_token(tokens: &Tokens, name: &TokenName, now: Timestamp) -> Self {
        let valid = tokens.by_name.get(name).filter(|token| token.is_valid_at(now));
        valid.map_or(Self::Gone, |token| {
            Self::Valid(Principal::Token(Token { name: name.clone(), token: Arc::clone(token) }))
        })
    }
}

/// The deletions of the resources that the creators of private names may no longer have. The bindings come first, so that
/// no more records arrive even if a topic cannot be deleted.
fn find_orphans(
    catalog: &Catalog,
    mut find_creator: impl FnMut(&str, PrivateName<'_>) -> Creator,
) -> Vec<Command> {
    let mut is_orphan = |name: &str, is_allowed: &dyn Fn(&Principal) -> bool| {
        PrivateName::parse(name).is_some_and(|private| match find_creator(name, private) {
            Creator::Exempt => false,
            Creator::Gone => true,
            Creator::Valid(principal) => !(principal.owns(name) && is_allowed(&principal)),
        })
    };
    let mut orphans = Vec::new();
    let mut named = Vec::new();
    for (name, record) in catalog.deployments_in(DeploymentSet::Private) {
        let Some(version) = catalog.active_version(name) else { continue };
        let settings = &version.settings;
        let may_declare = |principal: &Principal| {
            let narrowed = with_narrowed_route(catalog, settings, principal);
            let settings = narrowed.as_ref().unwrap_or(settings);
            (settings.unrouted().and_then(Unrouted::alternate).is_none()
                && Binding::find(catalog, name)
                    .is_some_and(|binding| binding.subscribes_for(principal)))
                || principal.authorize_version(settings, Some(settings)).is_ok()
        };
        if record.world == World::Binding
            && !settings.out.is_empty()
            && settings.outputs().all(|output| is_orphan(output.as_str(), &may_declare))
        {
            orphans.push(Command::Maintain(name.clone(), Maintenance::Discard));
        } else if is_orphan(name.as_str(), &may_declare) {
            named.push(Command::Maintain(name.clone(), Maintenance::Discard));
        }
    }
    orphans.extend(named);
    for (name, _) in catalog.topics_in(TopicSet::Private) {
        if is_orphan(name.as_str(), &|_: &Principal| true) {
            orphans.push(Command::RemoveTopic { topic: name.clone(), if_unused: false });
        }
    }
    orphans
}

/// The settings of a queue whose route has both topics of an exchange, with only the one that a declaration
/// requires a right on: the current exchange, or either one if there is none. None if there is nothing to narrow.
fn with_narrowed_route(
    catalog: &Catalog,
    settings: &DeploymentSpec,
    principal: &Principal,
) -> Option<DeploymentSpec> {
    settings.dead_letter_route()?.exchange().filter(|exchange| exchange.only.is_none())?;
    let mut narrowed = settings.clone();
    if let OnFailure::Route { route } = &mut narrowed.queue_mut()?.delivery.on_failure
        && let RouteTarget::Exchange(exchange) = &mut route.target
    {
        let allowed = || exchange.candidates().find(|topic| principal.allows(Right::Deploy, topic));
        exchange.only = catalog.exchange(exchange).or_else(allowed);
    }
    Some(narrowed)
}

impl Executor {
    /// Deletes the private resources that one token may no longer have at this time.
    pub(crate) async fn delete_private_orphans_of(
        &self,
        token: &TokenName,
        now: Timestamp,
    ) -> Result<(), Error> {
        let (tokens_end, orphans) = self.find_private_orphans(|tokens, _, private| {
            if private.belongs_to(token) {
                Creator::from_token(tokens, token, now)
            } else {
                Creator::Exempt
            }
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
        let anonymous = TokenName::anonymous();
        let previous = std::mem::take(known);
        let (tokens_end, orphans) = self.find_private_orphans(|tokens, name, private| {
            let stored = || tokens.by_name.keys().find(|token| private.belongs_to(token));
            if let Some(token) = previous.get(name) {
                known.insert(name.to_owned(), token.clone());
                Creator::from_token(tokens, token, now)
            } else if private.belongs_to_operator() {
                Creator::Exempt
            } else if let Some(token) = stored() {
                known.insert(name.to_owned(), token.clone());
                Creator::from_token(tokens, token, now)
            } else if allow_anonymous && private.belongs_to(&anonymous) {
                // A single-user broker stores no token for its clients.
                Creator::Exempt
            } else {
                Creator::Gone
            }
        });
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
