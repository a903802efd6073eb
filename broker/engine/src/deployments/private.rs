//! Deletes the private queues, and the bindings to them, that their tokens may no longer have.
//!
//! **Each exists only while its token is valid and could declare it.** That depends only on the current tokens
//! and catalog, so the maintenance completes whatever a crash or a concurrent declaration has left.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_model::{
    DeploymentName, Offset, PrivateName, ShardId, Timestamp, TokenName, TopicName, World,
};
use logmill_state::views::catalog::Catalog;
use logmill_state::views::tokens::Tokens;

use super::Deployments;
use super::topology::{Binding, RemoveIf};
use crate::{Error, Principal, Token};

/// The tokens of the private names that the previous check has found. Finding one takes a hash per token.
pub(super) type KnownCreators = HashMap<String, TokenName>;

/// The creator of a private name.
enum Creator {
    /// What it has is not checked.
    Exempt,
    /// It was revoked, or has expired.
    Gone,
    Valid(Principal),
}

impl Creator {
    fn of_token(tokens: &Tokens, name: &TokenName, now: Timestamp) -> Self {
        let valid = tokens.by_name.get(name).filter(|token| token.is_valid_at(now));
        valid.map_or(Self::Gone, |token| {
            Self::Valid(Principal::Token(Token { name: name.clone(), token: Arc::clone(token) }))
        })
    }
}

/// Something that has to be deleted.
enum Ended {
    Deployment(DeploymentName),
    Queue(DeploymentName),
    Topic(TopicName),
}

/// What the creators of private names may no longer have. The bindings come first, so that nothing more
/// arrives even if a topic has to stay.
fn find_ended(
    catalog: &Catalog,
    mut creator_of: impl FnMut(&str, PrivateName<'_>) -> Creator,
) -> Vec<Ended> {
    let mut has_ended = |name: &str, is_allowed: &dyn Fn(&Principal) -> bool| {
        PrivateName::parse(name).is_some_and(|private| match creator_of(name, private) {
            Creator::Exempt => false,
            Creator::Gone => true,
            Creator::Valid(principal) => !(principal.owns(name) && is_allowed(&principal)),
        })
    };
    let mut ended = Vec::new();
    let mut named = Vec::new();
    for (name, record) in catalog.deployments() {
        let Some(version) = catalog.active_version(name) else { continue };
        let settings = &version.settings;
        let may_declare = |principal: &Principal| {
            Binding::find(catalog, name).is_some_and(|binding| binding.subscribes_for(principal))
                || principal.authorize_version(settings, Some(settings)).is_ok()
        };
        if record.world == World::Binding
            && !settings.out.is_empty()
            && settings.outputs().all(|output| has_ended(output.as_str(), &may_declare))
        {
            ended.push(Ended::Deployment(name.clone()));
        } else if has_ended(name.as_str(), &may_declare) {
            let is_queue = record.world == World::Queue;
            named.push(if is_queue {
                Ended::Queue(name.clone())
            } else {
                Ended::Deployment(name.clone())
            });
        }
    }
    ended.extend(named);
    for (name, _) in catalog.topics() {
        if has_ended(name.as_str(), &|_: &Principal| true) {
            ended.push(Ended::Topic(name.clone()));
        }
    }
    ended
}

impl Deployments {
    /// Deletes what one token may no longer have at this time.
    pub(crate) async fn end_private_of(
        &self,
        token: &TokenName,
        now: Timestamp,
    ) -> Result<(), Error> {
        let (end, ended) = self.check_private(|tokens, _, private| {
            if private.belongs_to(token) {
                Creator::of_token(tokens, token, now)
            } else {
                Creator::Exempt
            }
        });
        self.delete_ended(end, ended).await
    }

    /// Deletes what any token may no longer have. See [`Options::allow_anonymous`](crate::Options::allow_anonymous).
    pub(super) async fn end_all_private(&self, known: &mut KnownCreators, allow_anonymous: bool) {
        // The tokens of another shard may lag behind, and lost ones may still be valid.
        if self.db.directory.shard != ShardId::FIRST || self.db.quarantine.tokens().is_some() {
            return;
        }
        let now = self.db.clock.confirmed_now();
        let anonymous = TokenName::anonymous();
        let previous = std::mem::take(known);
        let (end, ended) = self.check_private(|tokens, name, private| {
            let stored = || tokens.by_name.keys().find(|token| private.belongs_to(token));
            if let Some(token) = previous.get(name) {
                known.insert(name.to_owned(), token.clone());
                Creator::of_token(tokens, token, now)
            } else if private.belongs_to_operator() {
                Creator::Exempt
            } else if let Some(token) = stored() {
                known.insert(name.to_owned(), token.clone());
                Creator::of_token(tokens, token, now)
            } else if allow_anonymous && private.belongs_to(&anonymous) {
                // A single-user broker stores no token for its clients.
                Creator::Exempt
            } else {
                Creator::Gone
            }
        });
        match self.delete_ended(end, ended).await {
            Ok(()) => {}
            // It stays for as long as another deployment uses it.
            Err(error @ (Error::TopicInUse { .. } | Error::TopicInUseRemotely(_))) => {
                tracing::debug!(%error, "kept the topic of a private queue");
            }
            Err(error) => tracing::warn!(%error, "failed to delete a private queue; retrying"),
        }
    }

    /// The end of `_tokens`, and what has ended according to those tokens.
    fn check_private(
        &self,
        mut creator_of: impl FnMut(&Tokens, &str, PrivateName<'_>) -> Creator,
    ) -> (Offset, Vec<Ended>) {
        // In this order, so that no queue is newer than the tokens.
        let catalog = self.db.views.catalog();
        let copy = self.db.views.tokens();
        let tokens: &Tokens = &copy;
        (copy.end(), find_ended(&catalog, |name, private| creator_of(tokens, name, private)))
    }

    /// Continues after a failure, and returns the first. Stops once `_tokens` has another end.
    async fn delete_ended(&self, tokens_end: Offset, all: Vec<Ended>) -> Result<(), Error> {
        let mut result = Ok(());
        for ended in all {
            if self.db.views.tokens().end() != tokens_end {
                break;
            }
            let deleted = match ended {
                Ended::Deployment(name) => Box::pin(self.delete(&name, None)).await,
                Ended::Queue(name) => Box::pin(self.delete_private_queue(name)).await,
                Ended::Topic(topic) => Box::pin(self.remove_topic(topic, false)).await,
            };
            match deleted {
                Ok(()) | Err(Error::UnknownDeployment(_) | Error::UnknownTopic(_)) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }

    /// Deletes a queue with its topic and bindings in one commit, whoever holds it.
    async fn delete_private_queue(&self, name: DeploymentName) -> Result<(), Error> {
        let this = self.clone();
        self.run_change(name.clone(), async move {
            let _control = this.supervisor.control.lock(&name).await;
            // It is deleted already, or the engine has not started it yet.
            if this.supervisor.get(&name).is_none() {
                return Ok(());
            }
            Box::pin(this.delete_with_topics(&name, Some(RemoveIf::default()))).await.map(drop)
        })
        .await
    }
}
