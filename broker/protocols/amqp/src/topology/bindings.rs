//! Creates and removes the bindings of exchanges. Each is a Logmill binding, which copies the
//! matching records of one topic to another.

use amq_protocol::types::FieldTable;
use logmill_model::{ExchangeKind, ForeignName, RecordConditions, Right, TopicName};
use logmill_service::{Binding, BindingEnds, Caller, Command, ErrorCode};
use logmill_wire::Mode;

use super::VirtualHost;
use crate::arguments::{PREFIX, conditions};
use crate::error::{Code, Result};
use crate::properties::encode_field;

/// A binding as a client describes it in `queue.bind` or `exchange.bind`.
pub(crate) struct Route<'a> {
    /// The name of the source exchange.
    pub(crate) source: &'a str,
    pub(crate) target: Target<'a>,
    /// The routing key or pattern.
    pub(crate) key: &'a str,
    pub(crate) arguments: &'a FieldTable,
}

/// The queue or exchange that a binding leads to, by the client's name for it.
#[derive(Clone, Copy)]
pub(crate) enum Target<'a> {
    Queue(&'a str),
    Exchange(&'a str),
}

impl Route<'_> {
    /// Returns the Logmill binding for this route between the topics `source` and `destination`,
    /// where the source is an exchange of this `kind`. Its name is a hash of the topics, the key
    /// and the arguments, so that an equal route has the same one.
    pub(crate) fn binding(
        &self,
        namespace: &str,
        source: TopicName,
        kind: ExchangeKind,
        destination: TopicName,
    ) -> Result<Binding> {
        let (Target::Queue(target) | Target::Exchange(target)) = self.target;
        let mut encoded = Vec::new();
        for (name, value) in self.arguments.inner() {
            let invalid = || Code::PreconditionFailed.error(format!("invalid arg '{name}'"));
            encoded.extend(encode_field(name.as_str(), value).ok_or_else(invalid)?);
        }

        let [from, to, key] = [source.as_str(), destination.as_str(), self.key].map(str::as_bytes);
        let name = ForeignName::Binding(&[from, to, key, encoded.as_slice()]).deployment(namespace);
        let annotations =
            [("source", self.source), ("destination", target), ("routing_key", self.key)]
                .map(|(name, value)| (format!("{PREFIX}{name}"), value.to_owned()));
        Ok(Binding {
            conditions: conditions(kind, self.key, self.arguments)?,
            queue: matches!(self.target, Target::Queue(_))
                .then(|| ForeignName::Queue(target).deployment(namespace)),
            annotations: annotations.into(),
            ..Binding::new(name, source, destination)
        })
    }
}

impl VirtualHost {
    /// Finds the source and the target of `route`. Returns its binding, and the state in which it
    /// has found those two. The binding's commit checks that state again, since another client may
    /// have replaced either.
    async fn binding(&self, route: &Route<'_>) -> Result<(Binding, BindingEnds)> {
        let source = self.exchange(route.source, Some(Right::Consume)).await?;
        let (destination, queue) = match route.target {
            Target::Queue(name) => {
                let queue = self.queue_for(name, Right::Deploy).await?;
                (queue.topic, Some((self.queue_name(name), queue.id)))
            }
            Target::Exchange(name) => (self.exchange(name, Some(Right::Deploy)).await?.topic, None),
        };
        let declared = match route.target {
            Target::Queue(_) => self.predeclared_topics([route.source]),
            Target::Exchange(name) => self.predeclared_topics([route.source, name]),
        };
        let ends = BindingEnds {
            declared,
            source_kind: source.declared.as_ref().map(|found| found.kind),
            queue,
        };
        Ok((route.binding(&self.namespace, source.topic, source.kind, destination)?, ends))
    }

    /// Returns the binding for `route` although its `queue` is missing. A binding can outlast its
    /// queue, for example if a project file defines it.
    async fn leftover_binding(&self, route: &Route<'_>, queue: &str) -> Result<Binding> {
        let source = self.exchange(route.source, Some(Right::Consume)).await?;
        let destination = ForeignName::Queue(queue).topic(&self.namespace);
        route.binding(&self.namespace, source.topic, source.kind, destination)
    }

    /// Creates the binding for `route`. If it exists, restores its conditions where another
    /// interface has changed them.
    pub(crate) async fn bind(&self, route: &Route<'_>) -> Result<()> {
        let (binding, ends) = Box::pin(self.binding(route)).await?;
        // A message passes each exchange once, so a binding to itself has no effect.
        if binding.source == binding.destination {
            return Ok(());
        }

        let bound = Box::pin(self.topology.bind_between(binding.clone(), ends.clone())).await;
        let is_new = bound.map_err(|fault| match route.target {
            Target::Queue(name) if fault.code == ErrorCode::UnknownDeployment => {
                self.queue_error(name, fault)
            }
            _ => fault.into(),
        })?;
        if !is_new {
            let restore = |caller| self.restore_conditions(caller, &binding, &ends);
            self.caller.retry_on_conflict(restore).await?;
        }
        Ok(())
    }

    /// Resets the conditions of an existing binding to those of the `declared` one, if they were
    /// changed outside AMQP, such as with the CLI. Any headers that the binding adds to its copies
    /// are kept.
    async fn restore_conditions(
        &self,
        caller: Caller,
        declared: &Binding,
        ends: &BindingEnds,
    ) -> Result<()> {
        let topology = caller.topology()?;
        let Some(current) = topology.binding(&declared.name).await? else { return Ok(()) };
        let set_headers = current.conditions.set_headers.clone();
        let conditions = RecordConditions { set_headers, ..declared.conditions.clone() };
        if conditions == current.conditions {
            return Ok(());
        }

        let binding = Binding { conditions, ..current };
        let rebind =
            Command::Rebind(binding.into(), ends.clone().into(), self.topology.connection());
        match topology.apply(vec![rebind], Mode::Force).await.map(drop) {
            // Its queue was deleted after this request had found it.
            Err(fault) if fault.code == ErrorCode::UnknownDeployment => Ok(()),
            Err(fault) if fault.code == ErrorCode::Forbidden => {
                Err(Code::AccessRefused.error(format!(
                    "the binding was changed to match other messages, and cannot be restored: {}",
                    fault.text
                )))
            }
            restored => Ok(restored?),
        }
    }

    /// Removes the binding for `route`. Succeeds if it, its source or its target does not exist.
    pub(crate) async fn unbind(&self, route: &Route<'_>) -> Result<()> {
        let found = Box::pin(self.binding(route)).await.map(|(binding, _)| binding);
        let found = match (found, route.target) {
            (Err(error), Target::Queue(queue)) if error.code == Code::NotFound => {
                Box::pin(self.leftover_binding(route, queue)).await
            }
            (found, _) => found,
        };
        let name = match found {
            Err(error) if error.code == Code::NotFound => return Ok(()),
            binding => binding?.name,
        };
        self.topology.unbind(name).await?;
        Ok(())
    }
}
