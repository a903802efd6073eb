//! The operations on delayed records, which are appended to their topic at a later time, and on
//! cron entries, which append a record on a recurring schedule.

use logmill_model::{BatchBuilder, DeploymentName, Right};
use logmill_wire::{CronEntry, Mode, ScheduleDescription, ScheduleRequest, ops};

use super::Result;
use crate::context::Context;
use crate::operation::{Handler, Scope};
use crate::permission::Permission;

impl Handler for ops::ScheduleCreate {
    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Produce, &self.0.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.identity().meter().record_received(1, BatchBuilder::encoded_bytes(&self.0.record));
        cx.engine().schedules().create(*self.0).await
    }
}

/// Like [`ops::ScheduleCreate`], for a record that is addressed to a queue of this broker. It fails
/// if the queue has been deleted.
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
        cx.identity().meter().record_received(1, BatchBuilder::encoded_bytes(&self.request.record));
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
        let name = self.0.name.clone();
        cx.change(self, Mode::Force).await?;
        cx.engine().schedules().cron(&name)
    }
}

pub(super) fn cron_detail(entry: &CronEntry) -> String {
    format!("{} at {} {}", entry.name, entry.expression, entry.timezone)
}

impl Handler for ops::CronLs {
    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let mut crons = cx.engine().schedules().crons();
        // An entry contains its record, so not every right on its topic allows seeing it.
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
        cx.change(self, Mode::Force).await.map(drop)
    }
}
