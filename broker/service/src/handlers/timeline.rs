//! The operation that returns the timeline of a record key: its records, the attempts to process
//! them, and its state.
//!
//! Each part of a timeline needs the same right as the operation that shows that part by itself.

use logmill_engine::{StateError, TimelinePart};
use logmill_model::Right;
use logmill_wire::{TimelineKind, TimelinePage, ops};

use super::Result;
use crate::context::Context;
use crate::metrics;
use crate::operation::{Cost, Handler};
use crate::permission::Permission;

impl Handler for ops::Timeline {
    const COST: Cost = Cost::Slow;
    const RETURNS_RECORDS: bool = true;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        for topic in &self.0.topics {
            Permission::Topic(Right::Consume, topic).check(cx.principal(), cx.engine())?;
        }
        let allows = |part: TimelinePart<'_>| is_allowed(cx, part);
        let quota = cx.identity().meter().scan_quota();
        let search = Box::pin(cx.engine().traces().timeline(&self.0, &allows, &quota));
        let page =
            cx.shard.unless_stopping(search).await.map_err(|_| StateError::ShuttingDown)??;
        record_sent(cx, &page);
        Ok(page)
    }
}

fn is_allowed(cx: &Context, part: TimelinePart<'_>) -> bool {
    match part {
        TimelinePart::Records(topic) => cx.allows(Permission::Topic(Right::Consume, topic)),
        TimelinePart::Positions(topic) => cx.principal().sees_source(topic),
        TimelinePart::Attempts(name) => cx.principal().is_granted(name),
        TimelinePart::Failures(name) => cx.allows(Permission::History(name)),
        TimelinePart::Urls(name) => cx.allows(Permission::Deployment(name)),
        TimelinePart::State(name) => cx.allows(Permission::State(name)),
    }
}

/// Counts the records of a timeline page as sent, in the metrics only. The scan that found them has
/// already charged the token's quota.
fn record_sent(cx: &Context, page: &TimelinePage) {
    let mut records = 0;
    let mut bytes = 0;
    for event in &page.events {
        if let TimelineKind::Record { value, .. } = &event.kind {
            records += 1;
            bytes += value.as_ref().map_or(0, |value| value.data.0.len());
        }
    }
    metrics::sent(cx.identity().peer().protocol, records, bytes);
}
