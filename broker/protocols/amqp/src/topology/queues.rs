//! Declares, finds, purges and deletes AMQP queues.
//!
//! A *private* queue has a name that the broker has generated, and belongs to the token that has
//! declared it.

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

/// The counts in the response to `queue.declare`.
pub(crate) struct QueueCounts {
    /// The number of messages that wait for a consumer.
    pub(crate) ready: u64,
    pub(crate) consumers: u64,
}

/// Whether a queue was declared as a quorum queue, whose redeliveries have the header
/// `x-delivery-count`.
pub(crate) fn is_quorum(queue: &QueueState) -> bool {
    queue.settings.annotations.contains_key(arguments::QUORUM)
}

/// Returns where a message goes when a client requeues it. As in RabbitMQ, that is the back of a
/// quorum queue without a delivery limit, and the front of any other queue.
pub(crate) fn requeue_position(queue: &QueueState) -> RetryPosition {
    let attempts = queue.settings.delivery().map(|delivery| delivery.max_attempts);
    if is_quorum(queue) && attempts == Some(DeliverySpec::UNLIMITED) {
        RetryPosition::Back
    } else {
        RetryPosition::Front
    }
}

impl VirtualHost {
    /// Converts the `fault` of an operation on the queue `name`. The errors that clients parse get
    /// RabbitMQ's texts.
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

    /// Whether `name` is that of a private queue on which the caller has no right.
    fn is_foreign(&self, name: &str) -> bool {
        PrivateName::parse(name).is_some()
            && !self
                .caller
                .identity()
                .principal()
                .sees(&ForeignName::Queue(name).topic(&self.namespace))
    }

    /// Returns the error for using the exclusive queue `name` from another connection.
    fn locked(&self, name: &str) -> Error {
        let queue = self.describe("queue", name);
        Code::ResourceLocked.error(format!("cannot obtain exclusive access to locked {queue}"))
    }

    /// Returns the state of the queue `name`, for a client that wants to consume from it.
    pub(crate) async fn queue(&self, name: &str) -> Result<QueueState> {
        self.queue_for(name, Right::Consume).await
    }

    /// Returns the state of the queue `name`. If the caller has no right on it, the error names the
    /// `needed` right.
    pub(super) async fn queue_for(&self, name: &str, needed: Right) -> Result<QueueState> {
        let found = Box::pin(self.topology.queue_for(&self.queue_name(name), needed)).await;
        found.map_err(|fault| self.queue_error(name, fault))
    }

    /// Handles `queue.declare` for the queue `name`: creates it or checks its settings, or only
    /// finds it if the declaration is passive.
    pub(crate) async fn declare_queue(
        &self,
        name: &str,
        declare: &queue::Declare,
    ) -> Result<QueueCounts> {
        // A responder declares the reply queue to check whether the requester is still connected.
        if let Some(suffix) = name.strip_prefix(DIRECT_REPLY_TO) {
            if !suffix.is_empty()
                && let Err(error) = self.queue(name).await
                && error.code != Code::ResourceLocked
            {
                return Err(error);
            }
            return Ok(QueueCounts { ready: 0, consumers: 1 });
        }

        let state = if declare.passive {
            self.queue(name).await?
        } else if declare.queue.as_str().starts_with(RESERVED_PREFIX) {
            return Err(reserved("queue", name));
        } else {
            self.create_queue(name, declare).await?
        };
        Ok(QueueCounts { ready: state.ready, consumers: state.consumers })
    }

    /// Rejects a new queue with the name of an ordinary topic that acts as an exchange, if that has
    /// bindings or this connection has declared it. With a queue, the topic would stop acting as an
    /// exchange.
    async fn check_queue_name_is_free(&self, name: &str) -> Result<()> {
        let Some(topic) = self.native_exchange(name)? else { return Ok(()) };
        let is_declared = self.native_exchanges.contains(name);
        if !is_declared && self.topology.bindings(Some(&topic)).await?.is_empty() {
            return Ok(());
        }
        let reason = "which has bindings or was declared, and would stop being an exchange with a queue of its name; name the queue differently";
        Err(self.native_error(name, reason))
    }

    /// Creates the queue `name` unless it exists, and checks that its settings match `declare`.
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

    /// Generates the name for a queue that a client declares without one.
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

    /// Discards the waiting messages of the queue `name`, and returns their number.
    pub(crate) async fn purge_queue(&self, name: &str) -> Result<u64> {
        let purged = self.topology.purge_queue(self.queue_name(name)).await;
        purged.map_err(|fault| self.queue_error(name, fault))
    }

    /// Deletes the queue `name` if it meets the conditions in `only`, and returns the number of
    /// discarded messages. Returns 0 if the queue does not exist.
    pub(crate) async fn delete_queue(&self, name: &str, only: RemoveIf) -> Result<u64> {
        match self.topology.remove_queue(self.queue_name(name), only).await {
            Err(fault) if fault.code == ErrorCode::UnknownDeployment => Ok(0),
            removed => removed.map_err(|fault| self.queue_error(name, fault)),
        }
    }

    /// Opens a session, through which a consumer or `basic.get` leases the messages of the queue
    /// `name`.
    pub(crate) async fn open_session(&self, name: &str, role: SessionRole) -> Result<QueueSession> {
        let opened = Box::pin(self.topology.open_session(self.queue_name(name), role)).await;
        opened.map_err(|fault| self.queue_error(name, fault))
    }
}
