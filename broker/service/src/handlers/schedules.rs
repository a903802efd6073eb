//! Delayed records and cron schedules.

use logmill_engine::Error;
use logmill_model::{BatchBuilder, DeploymentName, Right};
use logmill_wire::{CronEntry, ScheduleDescription, ScheduleRequest, ops};
use tokio::sync::MutexGuard;

use super::Result;
use crate::caller::{Context, Handler, Scope};
use crate::permission::Permission;

impl Handler for ops::ScheduleCreate {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Produce, &self.0.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.caller.record_received(1, BatchBuilder::encoded_bytes(&self.0.record));
        cx.engine().schedules().create(*self.0).await
    }
}

/// Like [`ops::ScheduleCreate`], for a record that is addressed to a queue of a local shard.
#[derive(Clone)]
pub(crate) struct QueueSchedule {
    pub(crate) request: Box<ScheduleRequest>,
    pub(crate) queue: DeploymentName,
}
operation!("schedule.create" QueueSchedule -> ScheduleDescription, Write);

impl Handler for QueueSchedule {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Produce, &self.request.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.caller.record_received(1, BatchBuilder::encoded_bytes(&self.request.record));
        cx.engine().schedules().create_for_queue(*self.request, self.queue).await
    }
}

impl Handler for ops::ScheduleLs {
    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Ok(cx.engine().schedules().list(self.max as usize, |topic| {
            self.topic.as_ref().is_none_or(|only| only == topic) && cx.principal().sees(topic)
        }))
    }
}

impl Handler for ops::ScheduleDescribe {
    fn permission(&self) -> Permission<'_> {
        Permission::Schedule(Right::Consume, self.id)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().schedules().describe(self.id).await
    }
}

impl Handler for ops::ScheduleCancel {
    fn permission(&self) -> Permission<'_> {
        Permission::Schedule(Right::Produce, self.id)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().schedules().cancel(self.id).await
    }
}

impl Handler for ops::CronCreate {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Deploy, &self.0.topic)
    }

    fn detail(&self) -> String {
        cron_detail(&self.0)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let _quota = reserve_cron_quota(cx, &self.0).await?;
        cx.engine().schedules().create_cron(*self.0).await
    }
}

impl Handler for ops::CronReplace {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Deploy, &self.0.topic)
    }

    fn detail(&self) -> String {
        cron_detail(&self.0)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        authorize_replacement(cx, &self.0)?;
        let _quota = reserve_cron_quota(cx, &self.0).await?;
        cx.engine().schedules().replace_cron(*self.0).await
    }
}

impl Handler for ops::CronPlan {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Deploy, &self.0.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        authorize_replacement(cx, &self.0)?;
        cx.engine().schedules().plan_cron(&self.0)
    }
}

fn cron_detail(entry: &CronEntry) -> String {
    format!("{} at {} {}", entry.name, entry.expression, entry.timezone)
}

/// The entry that is replaced may be on another topic.
fn authorize_replacement(cx: &Context, new: &CronEntry) -> Result<()> {
    Permission::Cron(&new.name).check(cx.principal(), cx.engine())
}

/// Checks the quota, and keeps the token's other requests from using it until the guard is dropped.
///
/// Cron entries outlive their token and cannot be throttled, so the highest rate of those that the token
/// may manage must be within its quota. A token above its quota can still make changes that need no more.
async fn reserve_cron_quota<'a>(
    cx: &'a Context,
    new: &CronEntry,
) -> Result<Option<MutexGuard<'a, ()>>> {
    let principal = cx.principal();
    let Some((throttle, max)) = cx.caller.throttle().zip(principal.quotas.bytes_per_second) else {
        return Ok(None);
    };
    let lock = throttle.crons.lock().await;
    let crons = cx.engine().schedules().crons();
    let entries = || crons.iter().map(|cron| &cron.entry);
    let after = principal.cron_usage(entries().filter(|entry| entry.name != new.name).chain([new]));
    let needed = after.div_ceil(60);
    if needed <= max.get() || after <= principal.cron_usage(entries()) {
        return Ok(Some(lock));
    }
    let token = principal.name().to_owned();
    let quota = "bytes per second for cron entries";
    Err(Error::QuotaExceeded { token, quota, max: max.get(), needed })
}

impl Handler for ops::CronLs {
    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let mut crons = cx.engine().schedules().crons();
        // An entry contains its record.
        crons.retain(|cron| {
            [Right::Consume, Right::Deploy]
                .into_iter()
                .any(|right| cx.principal().allows(right, &cron.entry.topic))
        });
        Ok(crons)
    }
}

impl Handler for ops::CronDelete {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Cron(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().schedules().delete_cron(&self.name, self.owner.as_ref()).await
    }
}
