//! Creates and removes bindings.

use amq_protocol::types::FieldTable;
use logmill_model::{DeploymentSpec, ForeignName, RecordConditions, Right, TopicName};
use logmill_service::{Binding, ErrorCode};

use super::VirtualHost;
use super::exchanges::Exchange;
use crate::arguments::PREFIX;
use crate::error::{Code, Result};
use crate::properties::encode_field;

/// A binding as a client names it.
pub(crate) struct Route<'a> {
    pub(crate) source: &'a str,
    pub(crate) target: Target<'a>,
    pub(crate) key: &'a str,
    pub(crate) arguments: &'a FieldTable,
}

/// The destination of a binding.
#[derive(Clone, Copy)]
pub(crate) enum Target<'a> {
    Queue(&'a str),
    Exchange(&'a str),
}

impl VirtualHost {
    async fn binding(&self, route: &Route<'_>) -> Result<Binding> {
        let source = self.exchange(route.source, Some(Right::Consume)).await?;
        let destination = match route.target {
            Target::Queue(name) => self.queue_for(name, Right::Deploy).await?.topic,
            Target::Exchange(name) => self.exchange(name, Some(Right::Deploy)).await?.topic,
        };
        self.binding_between(source, destination, route)
    }

    /// A binding to a missing queue. It can remain if it was made while the queue was being deleted.
    async fn leftover_binding(&self, route: &Route<'_>, queue: &str) -> Result<Binding> {
        let source = self.exchange(route.source, Some(Right::Consume)).await?;
        self.binding_between(source, ForeignName::Queue(queue).topic(&self.namespace), route)
    }

    fn binding_between(
        &self,
        source: Exchange,
        destination: TopicName,
        route: &Route<'_>,
    ) -> Result<Binding> {
        let (Target::Queue(target) | Target::Exchange(target)) = route.target;
        let mut encoded = Vec::new();
        for (name, value) in route.arguments.inner() {
            let invalid = || Code::PreconditionFailed.error(format!("invalid arg '{name}'"));
            encoded.extend(encode_field(name.as_str(), value).ok_or_else(invalid)?);
        }
        let [from, to, key] =
            [source.topic.as_str(), destination.as_str(), route.key].map(str::as_bytes);
        let name =
            ForeignName::Binding(&[from, to, key, encoded.as_slice()]).deployment(&self.namespace);
        let config = [
            (format!("{PREFIX}source"), route.source),
            (DeploymentSpec::BINDING_DECLARED_DESTINATION.to_owned(), target),
            (format!("{PREFIX}routing_key"), route.key),
        ]
        .map(|(name, value)| (name, value.to_owned()));
        let conditions = source.kind.conditions(route.key, route.arguments)?;
        Ok(Binding {
            name,
            source: source.topic,
            destination,
            conditions,
            takes_unrouted: false,
            config: config.into(),
        })
    }

    pub(crate) async fn bind(&self, route: &Route<'_>) -> Result<()> {
        let binding = self.binding(route).await?;
        // A message passes each exchange once, so a binding to itself has no effect.
        if binding.source != binding.destination {
            let implicit = match route.target {
                Target::Queue(_) => self.predeclared_topics([route.source]),
                Target::Exchange(name) => self.predeclared_topics([route.source, name]),
            };
            if !Box::pin(self.topology.bind_implicit(binding.clone(), implicit)).await? {
                Box::pin(self.restore_conditions(binding)).await?;
            }
        }
        Ok(())
    }

    /// Makes an existing binding match the declared messages again, if another interface has changed it.
    async fn restore_conditions(&self, declared: Binding) -> Result<()> {
        let Some(current) = self.topology.binding(&declared.name).await? else { return Ok(()) };
        let set_headers = current.conditions.set_headers.clone();
        let conditions = RecordConditions { set_headers, ..declared.conditions };
        if conditions == current.conditions {
            return Ok(());
        }
        match Box::pin(self.topology.replace_binding(Binding { conditions, ..current })).await {
            Err(fault) if fault.code == ErrorCode::Forbidden => {
                Err(Code::AccessRefused.error(format!(
                    "the binding was changed to match other messages, and cannot be restored: {}",
                    fault.text
                )))
            }
            restored => Ok(restored?),
        }
    }

    pub(crate) async fn unbind(&self, route: &Route<'_>) -> Result<()> {
        let found = match (self.binding(route).await, route.target) {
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
