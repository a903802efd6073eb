//! Declares, finds, purges and deletes queues.

use amq_protocol::protocol::queue;
use logmill_model::{
    DeliverySpec, ForeignName, PrivateKind, PrivateName, Right, RouteTarget, Update,
};
use logmill_service::{
    ErrorCode, Fault, QueueSession, QueueState, RemoveIf, RetryPosition, SessionRole,
};

use super::{RESERVED_PREFIX, VirtualHost, reserved};
use crate::arguments;
use crate::error::{Code, Error, Result};
use crate::message::DIRECT_REPLY_TO;

/// Whether the redeliveries of a queue have the header `x-delivery-count`.
pub(crate) fn is_quorum(queue: &QueueState) -> bool {
    queue.settings.annotations.contains_key(arguments::QUORUM)
}

/// Where a message goes that a client requeues. As in RabbitMQ, that is the back of a quorum queue, unless a
/// delivery limit ends its redeliveries.
pub(crate) fn requeue_position(queue: &QueueState) -> RetryPosition {
    let attempts = queue.settings.delivery().map(|delivery| delivery.max_attempts);
    if is_quorum(queue) && attempts == Some(DeliverySpec::UNLIMITED) {
        RetryPosition::Back
    } else {
        RetryPosition::Front
    }
}

impl VirtualHost {
    /// Converts a fault. The errors that clients parse get RabbitMQ's texts.
    pub(super) fn queue_error(&self, name: &str, fault: Fault) -> Error {
        let error = Error::from(fault);
        let queue = self.describe("queue", name);
        match error.code {
            Code::NotFound => Code::NotFound.error(format!("no {queue}")),
            Code::ResourceLocked if self.is_foreign(name) => {
                Code::ResourceLocked.error(format!("{queue} is private to another token"))
            }
            Code::ResourceLocked => self.locked(name),
            _ => error,
        }
    }

    /// Whether this names a private queue on which the caller has no right.
    fn is_foreign(&self, name: &str) -> bool {
        PrivateName::parse(name).is_some()
            && !self
                .caller
                .identity()
                .principal()
                .sees(&ForeignName::Queue(name).topic(&self.namespace))
    }

    fn locked(&self, name: &str) -> Error {
        let queue = self.describe("queue", name);
        Code::ResourceLocked.error(format!("cannot obtain exclusive access to locked {queue}"))
    }

    pub(crate) async fn queue(&self, name: &str) -> Result<QueueState> {
        self.queue_for(name, Right::Consume).await
    }

    pub(super) async fn queue_for(&self, name: &str, needed: Right) -> Result<QueueState> {
        let found = Box::pin(self.topology.queue_for(&self.queue_name(name), needed)).await;
        found.map_err(|fault| self.queue_error(name, fault))
    }

    /// Declares or finds the queue `name`, and returns the number of its ready messages and of its consumers.
    pub(crate) async fn declare_queue(
        &self,
        name: &str,
        declare: &queue::Declare,
    ) -> Result<(u64, u64)> {
        // A responder declares the reply queue to check whether the requester is still connected.
        if let Some(suffix) = name.strip_prefix(DIRECT_REPLY_TO) {
            if !suffix.is_empty()
                && let Err(error) = self.queue(name).await
                && error.code != Code::ResourceLocked
            {
                return Err(error);
            }
            return Ok((0, 1));
        }
        let state = if declare.passive {
            self.queue(name).await?
        } else if declare.queue.as_str().starts_with(RESERVED_PREFIX) {
            return Err(reserved("queue", name));
        } else {
            self.create_queue(name, declare).await?
        };
        Ok((state.ready, state.consumers))
    }

    /// Rejects a new queue with the name of a native exchange that has bindings, or that this connection has
    /// declared. The topic would stop acting as an exchange.
    async fn check_queue_name_is_free(&self, name: &str) -> Result<()> {
        let Some(topic) = self.native_exchange(name)? else { return Ok(()) };
        let is_declared = self.native_exchanges.contains(name);
        if !is_declared && self.topology.bindings(Some(&topic)).await?.is_empty() {
            return Ok(());
        }
        let reason = "which has bindings or was declared, and would stop being an exchange with a queue of its name; name the queue differently";
        Err(self.native_error(name, reason))
    }

    async fn create_queue(&self, name: &str, declare: &queue::Declare) -> Result<QueueState> {
        let mut declaration = arguments::queue_declaration(&self.namespace, name, declare)?;
        Box::pin(self.check_queue_name_is_free(name)).await?;
        if let Some(Update::Set(route)) = &mut declaration.patch.route
            && let RouteTarget::Exchange(exchange) = &mut route.target
        {
            *exchange = self.exchange_ref(&exchange.name, &[Right::Deploy])?;
        }
        let received = arguments::declared_settings(&declaration);
        let state = Box::pin(self.topology.declare_queue(declaration)).await;
        let state = state.map_err(|fault| self.queue_error(name, fault))?;
        if state.settings.queue_lifetime().owner_connection.is_some() != declare.exclusive {
            return Err(self.locked(name));
        }
        let queue = self.describe("queue", name);
        arguments::check_queue(&queue, &self.namespace, &received, &state.settings)?;
        Ok(state)
    }

    /// The name for a queue that is declared without one.
    pub(crate) fn server_name(&self) -> Result<String> {
        Ok(self.topology.private_name(PrivateKind::ServerNamed)?)
    }

    /// Creates a queue for the direct replies to one consumer, and returns its name.
    pub(crate) async fn create_reply_queue(&self) -> Result<String> {
        let name = self.topology.private_name(PrivateKind::Replies)?;
        let declare = queue::Declare { exclusive: true, auto_delete: true, ..Default::default() };
        self.create_queue(&name, &declare).await?;
        Ok(name)
    }

    /// Returns the number of discarded messages.
    pub(crate) async fn purge_queue(&self, name: &str) -> Result<u64> {
        let purged = self.topology.purge_queue(self.queue_name(name)).await;
        purged.map_err(|fault| self.queue_error(name, fault))
    }

    /// Returns the number of discarded messages. A missing queue had none.
    pub(crate) async fn delete_queue(&self, name: &str, only: RemoveIf) -> Result<u64> {
        match self.topology.remove_queue(self.queue_name(name), only).await {
            Err(fault) if fault.code == ErrorCode::UnknownDeployment => Ok(0),
            removed => removed.map_err(|fault| self.queue_error(name, fault)),
        }
    }

    pub(crate) async fn open_session(&self, name: &str, role: SessionRole) -> Result<QueueSession> {
        let opened = Box::pin(self.topology.open_session(self.queue_name(name), role)).await;
        opened.map_err(|fault| self.queue_error(name, fault))
    }
}
