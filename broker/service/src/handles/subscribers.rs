//! The credentials of the HTTP subscribers of fan-out topics, as SNS has them.
//!
//! Such a subscriber is a *binding*, which copies a topic's records to a destination topic, and a
//! *webhook*, which sends those to the subscriber's URL. The broker presents the subscriber's own
//! credentials in each delivery. The subscriber authenticates with the links in its messages, to
//! confirm or end its subscription.

use std::sync::Arc;

use logmill_engine::{Binding, Token};
use logmill_model::{DeploymentName, Grant, Right, Rights, Secret, SecretHeader};
use logmill_wire::{ErrorCode, Fault};

use crate::Result;
use crate::caller::Caller;
use crate::credential::Credential;
use crate::peer::Peer;
use crate::shard::Shard;

impl Shard {
    /// Encrypts the value of a subscriber's `authorization` header, so that it can be used only by
    /// this webhook and for this URL.
    ///
    /// # Errors
    /// If the URL or the value is invalid, or the broker has no secrets key.
    pub fn seal_credentials(
        &self,
        webhook: &DeploymentName,
        url: &str,
        value: &Secret,
    ) -> Result<SecretHeader> {
        Ok(self.engine.reports().seal_authorization(webhook, url, value)?)
    }

    /// Whether [encrypted credentials](Self::seal_credentials) have this value.
    #[must_use]
    pub fn credentials_equal(
        &self,
        webhook: &DeploymentName,
        url: &str,
        sealed: &SecretHeader,
        value: &Secret,
    ) -> bool {
        self.engine.reports().header_equals(webhook, url, sealed, value)
    }
}

impl Peer {
    /// Authenticates a request by a link that was sent to the subscriber of a binding. `verify`
    /// compares the link's secret with the binding's.
    ///
    /// The returned caller may only deploy on the binding's two topics and produce to its
    /// destination, and only in `shard`.
    ///
    /// # Errors
    /// Unauthenticated, also if the binding does not exist.
    pub fn authenticate_link(
        &self,
        shard: &Arc<Shard>,
        binding: &DeploymentName,
        verify: impl FnOnce(&Binding) -> bool,
    ) -> Result<Caller> {
        let found = shard.engine.reports().binding(binding);
        let Some(Binding { source, destination, .. }) = found.filter(verify) else {
            self.authentication_failed(shard);
            return Err(Fault::new(ErrorCode::Unauthenticated, "the link is not valid"));
        };

        let mut rights =
            Rights::new([Right::Deploy, Right::Produce], destination.as_str().parse()?);
        rights.grants.push(Grant::on_topics(Right::Deploy, source.as_str().parse()?));
        let token = Token::transient("subscriber".parse()?, rights);
        let caller = Caller::new(self, shard, Credential::Signature(token, destination));
        // A pinned caller forwards nothing, so no other broker sees its credential.
        Ok(caller.pinned(Arc::clone(shard)))
    }
}
