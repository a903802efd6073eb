//! Rotates the secrets key: reports which keys the stored secrets need, and encrypts them all with
//! the current one.

use std::collections::BTreeSet;

use itertools::Itertools as _;
use logmill_catalog::planner::Command;
use logmill_catalog::planner::secrets::{SecretHolder, stored_secrets};
use logmill_model::internal::ResourceName;
use logmill_wire::{Mode, SecretsKeyUse};

use super::Executor;
use crate::{Error, Principal};

/// The most resources whose secrets one request to the planner encrypts.
const HOLDERS_PER_REQUEST: usize = 100;

impl Executor {
    /// Describes the broker's secrets keys in the order of its key file, and then those that it
    /// lacks although stored secrets need them.
    #[must_use]
    pub fn secrets_keys(&self) -> Vec<SecretsKeyUse> {
        let stored = self.stored_secrets();
        let own = self.secrets.ids();
        let ids = own.iter().chain(stored.iter().map(|(_, id)| id)).unique();

        let describe = |id: &String| {
            let holders = stored.iter().filter(|(_, key)| key == id).map(|(holder, _)| holder);
            let named = holders.clone().dedup().take(SecretsKeyUse::USED_BY_MAX);
            SecretsKeyUse {
                id: id.clone(),
                position: own.iter().position(|key| key == id).map(|index| index as u32 + 1),
                secrets: holders.count() as u64,
                used_by: named.map(SecretHolder::to_string).collect(),
            }
        };
        ids.map(describe).collect()
    }

    /// Encrypts all secrets that need one of the broker's earlier keys with its current key. After a
    /// failure, it can be repeated.
    ///
    /// # Errors
    /// [`Error::InvalidParameter`] unless all live brokers of the cluster have the same current key;
    /// otherwise as for [`apply`](Self::apply).
    pub async fn reencrypt_secrets(&self) -> Result<(), Error> {
        let current = self.secrets.key()?.id();
        self.require_same_key(current)?;

        let earlier = self.stored_secrets().into_iter().filter(|(_, key)| key != current);
        let holders: BTreeSet<SecretHolder> = earlier.map(|(holder, _)| holder).collect();
        let commands: Vec<Command> = holders.into_iter().map(Command::Reencrypt).collect();
        for commands in commands.chunks(HOLDERS_PER_REQUEST) {
            let applied = self.apply(&Principal::Operator, commands.to_vec(), Mode::Force).await;
            applied.map_err(|failure| *failure.error)?;
        }
        Ok(())
    }

    /// Lists the topics and deployments that have secrets.
    #[must_use]
    pub fn secret_holders(&self) -> BTreeSet<ResourceName> {
        let resource = |(holder, _)| match holder {
            SecretHolder::Topic(name) => Some(ResourceName::Topic(name)),
            SecretHolder::Deployment(name) => Some(ResourceName::Deployment(name)),
            SecretHolder::Token(_) => None,
        };
        self.stored_secrets().into_iter().filter_map(resource).collect()
    }

    fn stored_secrets(&self) -> Vec<(SecretHolder, String)> {
        let tokens = self.db.views.tokens().by_name.clone();
        stored_secrets(&self.db.views.catalog(), &tokens)
    }

    /// Fails if a live broker has another current key. It might lack this one, and would encrypt new
    /// secrets with a key that is about to be removed.
    fn require_same_key(&self, current: &str) -> Result<(), Error> {
        let Some(cluster) = &self.db.directory.cluster else { return Ok(()) };
        let brokers = cluster.brokers().borrow().clone();
        match brokers.iter().find(|broker| broker.address.secrets_key.as_deref() != Some(current)) {
            None => Ok(()),
            Some(other) => Err(Error::InvalidParameter(format!(
                "the broker at {} does not encrypt with secrets key {current}; put that key first in its key file, and restart it",
                other.address.quic
            ))),
        }
    }
}
