//! Declares, finds and deletes exchanges.
//!
//! An exchange is a *route-only* topic, which stores nothing and only passes records to its
//! bindings. It has the settings of its declaration.
//!
//! In the virtual host `/`, an ordinary topic without a queue also acts as a topic exchange of the
//! same name, unless an exchange of that name is declared. Clients can declare such a *native
//! exchange*, but neither change nor delete it.

use amq_protocol::protocol::exchange;
use logmill_model::{
    Exchange, ExchangeKind, ExchangeRef, ForeignName, Right, TopicLifetime, TopicName, TopicPolicy,
};
use logmill_service::{DeclaredTopics, ErrorCode, ops, unless_missing};

use super::{RESERVED_PREFIX, VirtualHost, reserved};
use crate::arguments;
use crate::error::{Code, Error, Result};
use crate::frame::check_name;
use crate::limits;

/// The topic that serves as an exchange.
pub(super) struct FoundExchange {
    pub(super) topic: TopicName,
    pub(super) kind: ExchangeKind,
    /// The exchange settings that are stored with the topic; `None` for a predeclared exchange, or
    /// a topic without any. They may change if the exchange is deleted and declared again.
    pub(super) declared: Option<Exchange>,
}

/// Rejects the default exchange, whose name is empty, for an operation that needs a named one.
fn require_named(exchange: &str) -> Result<()> {
    if exchange.is_empty() {
        return Err(Code::AccessRefused.error("operation not permitted on the default exchange"));
    }
    Ok(())
}

impl VirtualHost {
    /// Returns the error for the missing exchange `name`.
    pub(super) fn no_exchange(&self, name: &str) -> Error {
        Code::NotFound.error(format!("no {}", self.describe("exchange", name)))
    }

    /// Finds the exchange `name` if it is predeclared, or exists and the caller has a right on it.
    /// Otherwise returns `None`.
    pub(super) fn visible_exchange(&self, name: &str) -> Result<Option<FoundExchange>> {
        let own = self.exchange_topic(name);
        // A predeclared exchange exists even while its topic does not.
        if let Some(kind) = ForeignName::predeclared_type(name) {
            return Ok(Some(FoundExchange { topic: own, kind, declared: None }));
        }

        let native = self
            .plain_name(name)
            .filter(|topic| self.caller.metadata().acts_as_exchange(topic, Some(&own)));
        let topic = native.unwrap_or(own);
        if !self.caller.identity().principal().sees(&topic) {
            return Ok(None);
        }
        Ok(unless_missing(self.caller.metadata().topic_exchange(&topic))?.map(|declared| {
            let kind = declared.as_ref().map(|exchange| exchange.kind).unwrap_or_default();
            FoundExchange { topic, kind, declared }
        }))
    }

    /// Returns the ordinary topic that acts as the exchange `name`, or `None` if that is not a
    /// native exchange.
    pub(super) fn native_exchange(&self, name: &str) -> Result<Option<TopicName>> {
        let topic = self.visible_exchange(name)?.map(|exchange| exchange.topic);
        Ok(topic.filter(|topic| *topic != self.exchange_topic(name)))
    }

    /// Returns a reference to the exchange `name`, which need not exist, for an alternate or
    /// dead-letter exchange.
    ///
    /// Over time, the name can stand for either the topic of a declared exchange or a native
    /// exchange. Unless the caller has these `rights` on both topics, the reference is restricted
    /// to one: the current exchange, or else a topic on which the caller has them.
    pub(super) fn exchange_ref(&self, name: &str, rights: &[Right]) -> Result<ExchangeRef> {
        let exchange = ExchangeRef::new(&self.namespace, name);
        let is_allowed = |topic: &TopicName| {
            rights.iter().all(|right| self.caller.identity().principal().allows(*right, topic))
        };
        if exchange.candidates().all(|topic| is_allowed(&topic)) {
            return Ok(exchange);
        }
        let current = self.visible_exchange(name)?.map(|found| found.topic);
        Ok(ExchangeRef {
            only: current.or_else(|| exchange.candidates().find(is_allowed)),
            ..exchange
        })
    }

    /// Returns the error for an operation that the native exchange `name` does not support, for
    /// `reason`.
    pub(super) fn native_error(&self, name: &str, reason: &str) -> Error {
        let exchange = self.describe("exchange", name);
        Code::PreconditionFailed.error(format!("{exchange} is a Logmill topic, {reason}"))
    }

    /// Rejects a new exchange with the name of a native exchange on which the caller has no right.
    fn check_exchange_name_is_free(&self, name: &str) -> Result<()> {
        if let Some(plain) = self.plain_name(name)
            && self.topology.would_hide(&self.exchange_topic(name), &plain)
        {
            return Err(self.native_error(name, "on which the token has no right"));
        }
        Ok(())
    }

    /// Finds the exchange `name`. A caller without any right on that name does not learn whether it
    /// exists, but gets a denial that names the `needed` right.
    pub(super) async fn exchange(
        &self,
        name: &str,
        needed: Option<Right>,
    ) -> Result<FoundExchange> {
        require_named(name)?;
        let found = self.visible_exchange(name)?;
        let topic =
            found.as_ref().map_or_else(|| self.exchange_topic(name), |found| found.topic.clone());
        match Box::pin(self.topology.topic_for(&topic, needed)).await {
            Err(fault) if fault.code != ErrorCode::UnknownTopic => Err(fault.into()),
            _ => found.ok_or_else(|| self.no_exchange(name)),
        }
    }

    /// Handles `exchange.declare`: creates the exchange, or checks that the existing one has the
    /// declared settings. A passive declaration only checks that it exists.
    pub(crate) async fn declare_exchange(&mut self, declare: &exchange::Declare) -> Result<()> {
        let name = declare.exchange.as_str();
        if declare.passive {
            return self.exchange(name, None).await.map(drop);
        }

        require_named(name)?;
        check_name("the name of an exchange", name)?;
        let kind = arguments::exchange_kind(declare.kind.as_str())?;
        let alternate = arguments::alternate_exchange(&declare.arguments)?;
        let exchange::Declare { durable, auto_delete, internal, .. } = *declare;

        let found = self.visible_exchange(name)?;
        let own = self.exchange_topic(name);
        if found.as_ref().is_some_and(|found| found.topic != own && found.declared.is_none()) {
            if kind != ExchangeKind::Topic || auto_delete || internal || alternate.is_some() {
                let reason = "which can only be declared with type 'topic', and without auto-delete, internal or an alternate exchange";
                return Err(self.native_error(name, reason));
            }
            self.remember_native_exchange(name);
            return Ok(());
        }

        let alternate = alternate
            .map(|name| self.exchange_ref(name, &[Right::Produce, Right::Deploy]))
            .transpose()?;
        let received = Exchange { kind, durable, auto_delete, internal, alternate };
        let topic = found.as_ref().map_or(own, |found| found.topic.clone());
        let current = match ForeignName::predeclared_type(name) {
            Some(kind) => Some(Exchange::new(kind)),
            None if name.starts_with(RESERVED_PREFIX) => return Err(reserved("exchange", name)),
            None => {
                if found.is_none() {
                    self.check_exchange_name_is_free(name)?;
                }
                let request = ops::TopicCreate {
                    labels: arguments::exchange_labels(&declare.arguments),
                    exchange: Some(received.clone()),
                    ..ops::TopicCreate::new(topic.clone(), 1, TopicPolicy::for_exchange())
                };
                let declared = self.topology.declare_topic(request);
                let Some(existing) = Box::pin(declared).await? else { return Ok(()) };
                existing.exchange.clone()
            }
        };

        arguments::check_exchange(&self.describe("exchange", name), &received, current.as_ref())?;
        if let Some(alternate) = current.and_then(|current| current.alternate) {
            unless_missing(Box::pin(self.topology.widen_alternate(topic, &alternate)).await)?;
        }
        Ok(())
    }

    /// Records that this connection has declared the native exchange `name`. At the limit, it
    /// forgets another.
    fn remember_native_exchange(&mut self, name: &str) {
        let declared = &mut self.native_exchanges;
        if declared.len() >= limits::NATIVE_EXCHANGES_MAX && !declared.contains(name) {
            declared.pop_first();
        }
        declared.insert(name.to_owned());
    }

    /// Handles `exchange.delete`. Succeeds if the exchange does not exist. With `if_unused`, fails
    /// if it has bindings.
    pub(crate) async fn delete_exchange(&self, name: &str, if_unused: bool) -> Result<()> {
        require_named(name)?;
        if name.starts_with(RESERVED_PREFIX) {
            return Err(reserved("exchange", name));
        }
        if self.native_exchange(name)?.is_some() {
            return Err(self.native_error(name, "which only `logmill topic delete` deletes"));
        }
        match self.topology.remove_topic(self.exchange_topic(name), if_unused).await {
            Err(fault) if fault.code == ErrorCode::UnknownTopic => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Returns the settings with which to create the topics of the predeclared ones among
    /// `exchanges`. Such a topic exists only while it has bindings.
    pub(super) fn predeclared_topics<'a>(
        &self,
        exchanges: impl IntoIterator<Item = &'a str>,
    ) -> DeclaredTopics {
        let mut topics = DeclaredTopics::new();
        for name in exchanges {
            if ForeignName::predeclared_type(name).is_some() {
                let settings = (TopicPolicy::for_exchange(), TopicLifetime::WhileReferenced);
                topics.insert(self.exchange_topic(name), settings);
            }
        }
        topics
    }
}
