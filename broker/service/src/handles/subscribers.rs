//! The messages that the subscribers of SNS topics get, and the links in them.

use std::sync::Arc;

use logmill_engine::{Binding, Notification, SigningCertificate, Token};
use logmill_model::{DeploymentName, Grant, Record, Right, Rights, Secret, SecretHeader};
use logmill_wire::{ErrorCode, Fault};

use crate::Result;
use crate::caller::Caller;
use crate::credential::Credential;
use crate::peer::Peer;
use crate::shard::Shard;

impl Caller {
    /// Renders a record that it has received for the subscriber in the record's mark, as
    /// [`Notifications::render_marked`](logmill_engine::Notifications::render_marked) does. None if it has no such mark.
    ///
    /// # Errors
    /// Internal, if the message cannot be signed.
    pub async fn notification(
        &self,
        record: &Record,
        url: &str,
        identity: &str,
    ) -> Result<Option<Notification>> {
        Ok(self.home().engine.notifications().render_marked(record, url, identity).await?)
    }
}

impl Shard {
    /// The public certificate that verifies SNS messages; None without a secrets key.
    ///
    /// # Errors
    /// Internal, if the key cannot be generated.
    pub async fn signing_certificate(&self) -> Result<Option<SigningCertificate>> {
        Ok(self.engine.notifications().certificate().await?)
    }

    /// Encrypts the `authorization` header of a subscriber, for its webhook and URL.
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
    /// Authenticates a link that was sent to the subscriber of a binding. `verify` compares the link's secret
    /// with the binding. The caller may only deploy on the binding's two topics and produce to its destination, in
    /// this shard.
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
