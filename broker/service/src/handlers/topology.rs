//! The operations by which a [`Topology`](crate::Topology) skips records of a queue.
//!
//! A queue's *ready* records are those that wait for a worker. An *exclusive* queue belongs to one
//! connection.

use std::sync::{Arc, OnceLock};

use logmill_engine::OwnerConnection;
use logmill_model::{DeploymentName, Offset, Right};

use super::Result;
use crate::context::Context;
use crate::operation::Handler;
use crate::permission::Permission;

/// The connection that owns a client's exclusive queues. It is set when the client declares its
/// first one.
pub(crate) type LazyConnection = Arc<OnceLock<OwnerConnection>>;

/// The operation that skips the ready records of a queue, and returns their number. It needs only
/// the right to consume, since a consumer could also acknowledge those records.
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
        // This fails if the queue is exclusive to another connection.
        cx.engine().queues().state(&self.name, self.connection.get())?;
        cx.engine().queues().skip_waiting(&self.name).await
    }
}

/// The operation that skips the ready records of a queue before the offset `to`. Unlike a seek, it
/// keeps the queue's leases.
#[derive(Clone)]
pub(crate) struct QueueAdvance {
    pub(crate) name: DeploymentName,
    pub(crate) to: Offset,
}
operation!("queue.seek" QueueAdvance -> u64, Admin);

impl Handler for QueueAdvance {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.name)
    }

    fn detail(&self) -> String {
        format!("to={}", self.to)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().queues().skip_waiting_before(&self.name, Some(self.to)).await
    }
}
