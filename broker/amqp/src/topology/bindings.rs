//! Creates and removes bindings.

use amq_protocol::types::FieldTable;
use logmill_model::{ForeignName, Right};
use logmill_service::Binding;

use super::VirtualHost;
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
        let (destination, target) = match route.target {
            Target::Queue(name) => (self.queue_for(name, Right::Deploy).await?.topic, name),
            Target::Exchange(name) => (self.exchange(name, Some(Right::Deploy)).await?.topic, name),
        };
        let mut encoded = Vec::new();
        for (name, value) in route.arguments.inner() {
            let invalid = || Code::PreconditionFailed.error(format!("invalid arg '{name}'"));
            encoded.extend(encode_field(name.as_str(), value).ok_or_else(invalid)?);
        }
        let [from, to, key] =
            [source.topic.as_str(), destination.as_str(), route.key].map(str::as_bytes);
        let name =
            ForeignName::Binding(&[from, to, key, encoded.as_slice()]).deployment(&self.namespace);
        let config =
            [("source", route.source), ("destination", target), ("routing_key", route.key)]
                .map(|(name, value)| (format!("{PREFIX}{name}"), value.to_owned()));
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
            Box::pin(self.topology.bind_implicit(binding, implicit)).await?;
        }
        Ok(())
    }

    pub(crate) async fn unbind(&self, route: &Route<'_>) -> Result<()> {
        let name = match self.binding(route).await {
            Err(error) if error.code == Code::NotFound => return Ok(()),
            binding => binding?.name,
        };
        self.topology.unbind(name).await?;
        Ok(())
    }
}
