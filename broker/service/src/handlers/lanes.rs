//! What one shard does for the coordinator of a spread deployment, beyond the control operations.

use std::time::Duration;

use logmill_engine::{Error, Polled};
use logmill_model::{DeploymentName, Right};
use logmill_wire::limits::LOG_LINES_MAX;
use logmill_wire::{DeadLettersMarked, ModuleLogLine, QueuePoll, ResetRequest, ops};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Result;
use super::queues::{QueuePurge, QueueRedrive, poll, wait_for_response_memory};
use crate::caller::{Caller, Context, Handler};
use crate::handles::queue::QueueStats;
use crate::permission::Permission;

/// A call for one shard's lanes of a deployment.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum LaneCall {
    Poll(QueuePoll),
    /// Waits until a queue may have a record, or for the longest time of a poll.
    Watch(DeploymentName),
    Stats(DeploymentName),
    Purge(DeploymentName),
    Redrive(ops::DlqRedrive),
    CheckReset(ResetRequest),
    /// Reads the log without waiting, and numbers its future lines from this sequence at least.
    Log(ops::ModuleLogs, u64),
}

/// The result of a [`LaneCall`].
#[derive(Serialize, Deserialize)]
pub(crate) enum LaneReply {
    Done,
    Polled(Polled),
    Stats(QueueStats),
    Redriven(Box<DeadLettersMarked>),
    /// Lines, and a sequence that no later line is below.
    Log(Vec<ModuleLogLine>, u64),
}

impl LaneCall {
    pub(crate) async fn run(self, caller: &Caller) -> crate::Result<LaneReply> {
        Ok(match self {
            Self::Poll(request) => LaneReply::Polled(caller.call(PollPart(request)).await?),
            Self::Watch(name) => caller.call(Watch(name)).await.map(|()| LaneReply::Done)?,
            Self::Stats(name) => LaneReply::Stats(caller.queue(name, None)?.local_stats().await?),
            Self::Purge(name) => {
                caller.call(QueuePurge { name }).await.map(|()| LaneReply::Done)?
            }
            Self::Redrive(redrive) => {
                LaneReply::Redriven(Box::new(caller.call(QueueRedrive(redrive)).await?))
            }
            Self::CheckReset(reset) => {
                caller.call(CheckReset(reset)).await.map(|()| LaneReply::Done)?
            }
            Self::Log(request, floor) => {
                let (lines, end) = caller.call(LogPart(request, floor)).await?;
                LaneReply::Log(lines, end)
            }
        })
    }
}

#[derive(Debug, Clone)]
struct PollPart(QueuePoll);
operation!("queue.poll" PollPart -> Polled, Idempotent);

impl Handler for PollPart {
    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Consume, &self.0.queue)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        if self.0.max > 0 {
            // A reply to another broker that does not fit is dropped, and its leases with it.
            cx.shard
                .unless_stopping(wait_for_response_memory(&cx.caller))
                .await
                .map_err(|_| Error::ShuttingDown)?;
        }
        poll(cx, self.0).await
    }
}

#[derive(Debug, Clone)]
struct Watch(DeploymentName);
operation!("queue.poll" Watch -> (), Read);

impl Handler for Watch {
    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Consume, &self.0)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let wait = Duration::from_millis(QueuePoll::WAIT_MS_MAX);
        let queues = cx.engine().queues();
        let waiting = timeout(wait, queues.wait_for_records(&self.0));
        cx.shard.unless_stopping(waiting).await.map_err(|_| Error::ShuttingDown)?.unwrap_or(Ok(()))
    }
}

#[derive(Debug, Clone)]
struct CheckReset(ResetRequest);
operation!("module.reset" CheckReset -> (), Read);

impl Handler for CheckReset {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.0.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().deployments().check_spread_reset(&self.0).await
    }
}

#[derive(Debug, Clone)]
struct LogPart(ops::ModuleLogs, u64);
operation!("module.logs" LogPart -> (Vec<ModuleLogLine>, u64), Read);

impl Handler for LogPart {
    fn permission(&self) -> Permission<'_> {
        Permission::History(&self.0.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self(ops::ModuleLogs { name, after, max, .. }, floor) = self;
        let max = max.min(LOG_LINES_MAX) as usize;
        cx.engine().deployments().module_log_part(&name, after, max, floor)
    }
}
