//! The operations that one shard runs on its own partitions of a deployment, for the shard that
//! coordinates a request across several. A *shard* is a log with one owning broker.

use std::time::Duration;

use logmill_engine::{Polled, StateError};
use logmill_model::{DeploymentName, Right};
use logmill_wire::limits::LOG_LINES_MAX;
use logmill_wire::{ModuleLogLine, QueuePoll, ResetRequest, ops};
use tokio::time::timeout;

use super::Result;
use super::queues::{poll, wait_for_response_memory};
use crate::context::Context;
use crate::operation::Handler;
use crate::permission::Permission;

/// The operation that settles and leases records in one shard's partitions of a queue.
#[derive(Debug, Clone)]
pub(crate) struct PollPart(pub(crate) QueuePoll);
operation!("queue.poll" PollPart -> Polled, Idempotent);

impl Handler for PollPart {
    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Consume, &self.0.queue)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        if self.0.max > 0 {
            // A reply to another broker is dropped if it does not fit in memory, and its leases
            // with it.
            cx.shard
                .unless_stopping(wait_for_response_memory(&cx.caller))
                .await
                .map_err(|_| StateError::ShuttingDown)?;
        }
        poll(cx, self.0).await
    }
}

/// The operation that waits until a queue may have a record in one shard, but no longer than a poll
/// may wait.
#[derive(Debug, Clone)]
pub(crate) struct Watch(pub(crate) DeploymentName);
operation!("queue.poll" Watch -> (), Read);

impl Handler for Watch {
    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Consume, &self.0)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let wait = Duration::from_millis(QueuePoll::WAIT_MS_MAX);
        let queues = cx.engine().queues();
        let waiting = timeout(wait, queues.wait_for_records(&self.0));
        cx.shard
            .unless_stopping(waiting)
            .await
            .map_err(|_| StateError::ShuttingDown)?
            .unwrap_or(Ok(()))
    }
}

/// The operation that checks whether one shard would accept a reset of a deployment's cursors. It
/// changes nothing.
#[derive(Debug, Clone)]
pub(crate) struct CheckReset(pub(crate) ResetRequest);
operation!("module.reset" CheckReset -> (), Read);

impl Handler for CheckReset {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.0.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().cursors().check_spread_reset(&self.0).await
    }
}

/// The operation that reads one shard's log of a module without waiting. Its second field is the
/// lowest sequence number for the shard's future lines. It returns the lines, and a lower bound for
/// the sequence numbers of later ones.
#[derive(Debug, Clone)]
pub(crate) struct LogPart(pub(crate) ops::ModuleLogs, pub(crate) u64);
operation!("module.logs" LogPart -> (Vec<ModuleLogLine>, u64), Read);

impl Handler for LogPart {
    fn permission(&self) -> Permission<'_> {
        Permission::History(&self.0.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self(ops::ModuleLogs { name, after, max, .. }, floor) = self;
        let max = max.min(LOG_LINES_MAX) as usize;
        cx.engine().reports().module_log_part(&name, after, max, floor)
    }
}
