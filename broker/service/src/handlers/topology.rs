//! The changes that a [`Topology`](crate::Topology) makes.

use std::sync::{Arc, OnceLock};

use logmill_engine::{
    Binding, BindingEnds, OwnerConnection, QueueDeclaration, QueueState, RemoveIf, RemovedQueue,
};
use logmill_model::{DeploymentName, Exchange, Right, TopicLabels, TopicName, TopicPolicy};
use logmill_wire::ops::TopicCreate;
use serde_json::json;

use super::deployments::condition_parameters;
use super::topics::label_names;
use super::{Result, parameters};
use crate::caller::{Context, Handler, Scope};
use crate::permission::Permission;

/// The owner of a client's exclusive queues, once it has declared one.
pub(crate) type LazyConnection = Arc<OnceLock<OwnerConnection>>;

/// Creates a queue with its topic, unless it exists.
#[derive(Clone)]
pub(crate) struct QueueDeclare {
    pub(crate) declaration: Box<QueueDeclaration>,
    pub(crate) connection: LazyConnection,
}
operation!("queue.declare" QueueDeclare -> Box<QueueState>, Admin);

impl Handler for QueueDeclare {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::LocalQueue(Right::Deploy, &self.declaration.name)
    }

    fn detail(&self) -> String {
        let QueueDeclaration { patch, is_exclusive, policy, .. } = &*self.declaration;
        let auto_delete = patch.auto_delete.unwrap_or_default();
        let expires_ms: Option<u64> = patch.expires_ms.and_then(Option::from);
        parameters([
            json!({"exclusive": is_exclusive, "auto_delete": auto_delete, "expires_ms": expires_ms}),
            json!({"dlq": patch.dlq, "max_attempts": patch.max_attempts}),
            json!(policy),
        ])
    }

    fn resolved_detail(state: &Self::Response) -> Option<String> {
        Some(format!("created={}", state.is_created))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self { declaration, connection } = self;
        if declaration.is_exclusive && connection.get().is_none() {
            let new = cx.engine().queues().new_owner_connection()?;
            connection.get_or_init(|| new);
        }
        let deployments = cx.engine().deployments();
        let declared = deployments.declare_queue(cx.principal(), *declaration, connection.get());
        Box::pin(declared).await.map(Box::new)
    }
}

/// Deletes a queue with its topic and bindings.
#[derive(Clone)]
pub(crate) struct QueueRemove {
    pub(crate) name: DeploymentName,
    pub(crate) only: RemoveIf,
    pub(crate) connection: LazyConnection,
}
operation!("queue.remove" QueueRemove -> RemovedQueue, Admin);

impl Handler for QueueRemove {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::LocalQueue(Right::Deploy, &self.name)
    }

    fn detail(&self) -> String {
        parameters([json!({"if_unused": self.only.unused, "if_empty": self.only.empty})])
    }

    fn resolved_detail(removed: &Self::Response) -> Option<String> {
        Some(format!("records={}", removed.ready))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self { name, only, connection } = self;
        let removed = cx.engine().deployments().remove_queue(name, only, connection.get()).await?;
        cx.audit_removal(&removed.dependents);
        Ok(removed)
    }
}

/// Skips the ready records of a queue, and returns their number. A consumer could also acknowledge them.
#[derive(Clone)]
pub(crate) struct QueueSkipReady {
    pub(crate) name: DeploymentName,
    pub(crate) connection: LazyConnection,
}
operation!("queue.skip_ready" QueueSkipReady -> u64, Admin);

impl Handler for QueueSkipReady {
    fn permission(&self) -> Permission<'_> {
        Permission::LocalQueue(Right::Consume, &self.name)
    }

    fn resolved_detail(records: &Self::Response) -> Option<String> {
        Some(format!("records={records}"))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().queue_state(&self.name, self.connection.get())?;
        cx.engine().queues().skip_waiting(&self.name).await
    }
}

/// Creates a topic with one partition in this shard.
#[derive(Clone)]
pub(crate) struct TopicDeclare {
    pub(crate) topic: TopicName,
    pub(crate) policy: TopicPolicy,
    pub(crate) labels: TopicLabels,
    pub(crate) exchange: Option<Exchange>,
}
operation!("topic.declare" TopicDeclare -> (), Admin);

impl Handler for TopicDeclare {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Deploy, &self.topic)
    }

    fn detail(&self) -> String {
        parameters([
            json!(self.policy),
            json!(self.exchange),
            json!({"labels": label_names(&self.labels)}),
        ])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self { topic, policy, labels, exchange } = self;
        let request = TopicCreate { labels, exchange, ..TopicCreate::new(topic, 1, policy) };
        cx.engine().topics().create_as(cx.principal(), request).await.map(drop)
    }
}

/// Lets the alternate of an exchange lead to either topic of its name. The engine authorizes the added one.
#[derive(Clone)]
pub(crate) struct AlternateWiden(pub(crate) TopicName);

operation!("topic.declare" AlternateWiden -> (), Admin);

impl Handler for AlternateWiden {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Deploy, &self.0)
    }

    fn detail(&self) -> String {
        parameters([json!({"widens_alternate": true})])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().topics().widen_alternate(cx.principal(), &self.0).await
    }
}

/// Deletes a topic with its bindings.
#[derive(Clone)]
pub(crate) struct TopicRemove {
    pub(crate) topic: TopicName,
    pub(crate) if_unused: bool,
}
operation!("topic.remove" TopicRemove -> (), Admin);

impl Handler for TopicRemove {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Deploy, &self.topic)
    }

    fn detail(&self) -> String {
        parameters([json!({"if_unused": self.if_unused})])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let removal = cx.engine().deployments().remove_topic(self.topic, self.if_unused).await?;
        cx.audit_removal(&removal);
        Ok(())
    }
}

/// Creates or replaces a binding, and returns whether it is new. The engine authorizes its destination.
#[derive(Clone)]
pub(crate) struct BindingDeclare {
    pub(crate) binding: Box<Binding>,
    pub(crate) ends: Box<BindingEnds>,
    pub(crate) replace: bool,
    pub(crate) connection: LazyConnection,
}
operation!("binding.declare" BindingDeclare -> bool, Admin);

impl Handler for BindingDeclare {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Bind(&self.binding.source)
    }

    fn detail(&self) -> String {
        let Binding { name, destination, conditions, .. } = &*self.binding;
        let declared: Vec<&TopicName> = self.ends.declared.keys().collect();
        parameters([
            json!({"binding": name, "to": destination, "replace": self.replace.then_some(true)}),
            json!({"declares": (!declared.is_empty()).then_some(&declared)}),
            condition_parameters(conditions),
        ])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self { binding, ends, replace, connection } = self;
        let deployments = cx.engine().deployments();
        let replaced = deployments.displayed_settings(&binding.name);
        let bound = deployments.bind(cx.principal(), *binding, *ends, replace, connection.get());
        let is_new = Box::pin(bound).await?;
        cx.audit_removal(&deployments.release(cx.principal(), replaced).await);
        Ok(is_new)
    }
}

/// Deletes a binding, and returns whether it existed. The engine authorizes its topics.
#[derive(Clone)]
pub(crate) struct BindingRemove {
    pub(crate) name: DeploymentName,
    pub(crate) connection: LazyConnection,
}
operation!("binding.remove" BindingRemove -> bool, Admin);

impl Handler for BindingRemove {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Unbind(&self.name)
    }

    fn detail(&self) -> String {
        parameters([json!({"binding": self.name})])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self { name, connection } = self;
        let removal =
            cx.engine().deployments().unbind(cx.principal(), name, connection.get()).await?;
        if let Some(removal) = &removal {
            cx.audit_removal(removal);
        }
        Ok(removal.is_some())
    }
}
