//! Erases record keys for the language bindings.

use logmill_client::wire::{
    ErasedModule, ErasedTopic, ErasureId, ErasureReport, ErasureRequest, ErasureStatus, Mode,
    RemainingTopic,
};
use logmill_client::{Admin, Bytes};
use serde::Deserialize;

use crate::value::map;
use crate::{Failure, Result, Value};

/// The arguments for erasing record keys, or for a preview of that.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Erase {
    /// The bytes of each key.
    keys: Vec<Vec<u8>>,
    /// The names or patterns of the topics.
    topics: Vec<String>,
    /// Whether the caller accepts that the erasure is permanent. If not, the broker rejects it.
    #[serde(default)]
    confirm: bool,
    #[serde(default)]
    drop_unprocessed: bool,
}

impl Erase {
    /// Erases the keys, and waits until they are hidden.
    pub(super) async fn run(self, admin: &Admin) -> Result {
        let mode = if self.confirm { Mode::Force } else { Mode::default() };
        self.send(admin, mode).await
    }

    /// Reports what erasing the keys would remove and leave.
    pub(super) async fn preview(self, admin: &Admin) -> Result {
        if self.confirm || self.drop_unprocessed {
            return Err(Failure::invalid("a preview has no options but the topics"));
        }
        self.send(admin, Mode::DryRun).await
    }

    async fn send(self, admin: &Admin, mode: Mode) -> Result {
        let Self { keys, topics, drop_unprocessed, .. } = self;
        let topics = topics.iter().map(|pattern| pattern.parse().map_err(Failure::invalid));
        let request = ErasureRequest {
            keys: keys.into_iter().map(Bytes::from).collect(),
            topics: topics.collect::<Result<_>>()?,
            drop_unprocessed,
            mode,
        };
        Ok(report(admin.erase(request).await?))
    }
}

/// Returns the progress of an erasure.
pub(super) async fn describe(admin: &Admin, id: ErasureId) -> Result {
    Ok(status(admin.erasure(id).await?))
}

fn report(report: ErasureReport) -> Value {
    let topic = |topic: ErasedTopic| {
        map! {
            name: topic.name.as_str(),
            derived: topic.is_derived,
            records: topic.records,
            partly_counted: topic.is_partly_counted,
        }
    };
    let module = |module: ErasedModule| {
        map! {
            name: module.name.as_str(),
            entries: module.entries,
            timers: module.timers,
            shared_state: module.has_shared_state,
        }
    };
    let remaining = |topic: RemainingTopic| {
        map! {
            name: topic.name.as_str(),
            records: topic.records,
            partly_counted: topic.is_partly_counted,
        }
    };
    map! {
        complete: report.is_complete(),
        erasure: report.erasure.map(status),
        topics: Value::list(report.topics.into_iter().map(topic)),
        modules: Value::list(report.modules.into_iter().map(module)),
        missed_topics: Value::list(report.missed_topics.iter().map(|topic| topic.as_str())),
        remaining_topics: Value::list(report.remaining_topics.into_iter().map(remaining)),
        unprocessed: Value::list(report.unprocessed),
    }
}

fn status(status: ErasureStatus) -> Value {
    map! {
        id: status.id.0,
        phase: status.phase.as_str(),
        keys: status.keys,
        created_ms: status.created_ts,
        removed_by_ms: status.removed_by,
        waiting: status.waiting,
    }
}
