//! Opens subscriptions for the language bindings.

use std::sync::Arc;
use std::time::Duration;

use logmill_client::{
    Client, DeploymentName, GroupName, StartPosition, SubscribeOptions, TopicName,
};
use serde::Deserialize;

use super::with;
use crate::cursor::Cursor;
use crate::operation::process;
use crate::unfinished::{Owner, Work};
use crate::{Failure, Result};

/// The arguments for subscribing to a topic. Most name a method of [`SubscribeOptions`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Subscribe {
    topic: TopicName,
    group: Option<GroupName>,
    #[serde(default)]
    manual_commit: bool,
    partition: Option<u32>,
    start: Option<StartPosition>,
    /// The offset or time at which the subscription ends.
    end: Option<StartPosition>,
    #[serde(default)]
    until_end: bool,
    #[serde(default)]
    corrected: bool,
    /// An expression that selects the records.
    #[serde(rename = "where")]
    expression: Option<String>,
    /// The deployment of a filter module that selects the records.
    filter: Option<DeploymentName>,
    retry_for_ms: Option<u64>,
}

impl Subscribe {
    /// Subscribes, and returns a `Cursor`, with which the calling language iterates over the
    /// records. A member of a consumer group is also registered, so that closing its client closes
    /// it.
    pub(super) async fn open(self, client: &Client, owner: Owner) -> Result {
        if self.expression.is_some() && self.filter.is_some() {
            return Err(Failure::invalid("a subscription takes either `where` or `filter`"));
        }
        if self.manual_commit && self.group.is_none() {
            return Err(Failure::invalid("only a group commits offsets; set `group`"));
        }

        let is_member = self.group.is_some();
        let mut options = SubscribeOptions::new(self.topic.clone());
        options = with(options, self.group, SubscribeOptions::group);
        options = with(options, self.partition, SubscribeOptions::partition);
        options = with(options, self.start, SubscribeOptions::from);
        options = with(options, self.expression, SubscribeOptions::matching);
        options = with(options, self.filter, SubscribeOptions::filter);
        options = with(
            options,
            self.retry_for_ms.map(Duration::from_millis),
            SubscribeOptions::retry_for,
        );
        if self.manual_commit {
            options = options.manual_commit();
        }
        if self.until_end {
            options = options.until_end();
        }
        if self.corrected {
            options = options.corrected();
        }
        options = match self.end {
            None => options,
            Some(StartPosition::Offset(end)) => options.to(end),
            Some(StartPosition::Time(end)) => options.to_time(end),
            Some(end) => {
                return Err(Failure::invalid(format!(
                    "`end` must be an offset or a time, got {end}"
                )));
            }
        };

        let cursor = Cursor::records(self.topic, client.subscribe(options).await?, is_member);
        if is_member {
            process()?.unfinished.add(owner, Work::Reading(Arc::clone(&cursor.0)));
        }
        Ok(cursor.into())
    }
}
