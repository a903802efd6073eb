//! Lists, redrives and purges dead letters for the language bindings.

use std::collections::{BTreeMap, BTreeSet};

use futures::stream::try_unfold;
use logmill_client::model::limits::DEAD_LETTERS_MAX;
use logmill_client::{
    Admin, Client, DeadLetterEntry, DeadLettersMarked, DeploymentName, Error, Offset, RepairImpact,
};
use serde::Deserialize;

use crate::cursor::Cursor;
use crate::value::map;
use crate::{Result, Value};

/// The arguments of a redrive.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Redrive {
    name: DeploymentName,
    /// The partition and offset of each dead letter in the dead-letter topic.
    positions: BTreeSet<(u32, Offset)>,
    #[serde(default)]
    accept: Vec<Risk>,
}

/// An impact of a redrive that the caller can accept. The others need options that only the command
/// line has.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Risk {
    ProbableDuplicates,
}

/// The dead letters of one deployment that a redrive or purge applies to.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Selection {
    name: DeploymentName,
    /// The partition and offset of each dead letter in the dead-letter topic.
    positions: BTreeSet<(u32, Offset)>,
}

/// Returns a `Cursor`, with which the calling language iterates over the dead letters of a
/// deployment.
pub(super) async fn open(client: &Client, name: DeploymentName) -> Result {
    let deployment = client.admin().deployment(name).await?;
    let reader = client.dead_letters(&deployment).await?;
    let letters = try_unfold((reader, deployment.dlq()), |(mut reader, topic)| async move {
        let next = reader.next().await?.map(|letter| to_value(topic.as_str(), letter));
        Ok(next.map(|letter| (letter, (reader, topic))))
    });
    Ok(Cursor::items(letters).into())
}

/// Converts a dead letter of the dead-letter topic `topic` for the calling language.
fn to_value(topic: &str, DeadLetterEntry { consumed, cause, status }: DeadLetterEntry) -> Value {
    let source = cause.source;
    map! {
        record: Value::record(topic, consumed),
        deployment: cause.deployment,
        status: status.to_string(),
        reason: cause.reason,
        detail: cause.detail,
        attempts: cause.attempts,
        source: map! { topic: source.topic, partition: source.partition, offset: source.offset },
    }
}

impl Redrive {
    pub(super) async fn run(self, admin: &Admin) -> Result {
        let Self { name, positions, accept } = self;
        let accept = accept.iter().map(|Risk::ProbableDuplicates| RepairImpact::ProbableDuplicates);
        let accept: BTreeSet<_> = accept.collect();
        let selection = Selection { name, positions };
        let redrive = |partition, offsets| {
            admin.redrive_accepting(selection.name.clone(), partition, offsets, accept.clone())
        };
        selection.apply(redrive).await
    }
}

impl Selection {
    pub(super) async fn purge(&self, admin: &Admin) -> Result {
        self.apply(|partition, offsets| {
            admin.purge_dead_letters(self.name.clone(), partition, offsets)
        })
        .await
    }

    /// Calls `request` for all selected dead letters, in chunks that each belong to one partition
    /// and are small enough for one request. Returns how many dead letters were redriven or purged,
    /// how many were already closed, and how many are still open.
    async fn apply<F>(&self, request: impl Fn(u32, Vec<Offset>) -> F) -> Result
    where
        F: Future<Output = std::result::Result<DeadLettersMarked, Error>>,
    {
        let mut partitions = BTreeMap::<u32, Vec<Offset>>::new();
        for (partition, offset) in &self.positions {
            partitions.entry(*partition).or_default().push(*offset);
        }

        let mut changed = 0;
        let mut closed = 0;
        for (partition, offsets) in partitions {
            for chunk in offsets.chunks(DEAD_LETTERS_MAX) {
                let marked = request(partition, chunk.to_vec()).await?;
                changed += marked.marked;
                closed += marked.not_open + marked.superseded;
            }
        }

        let open = (self.positions.len() as u64).saturating_sub(changed + closed);
        Ok(map! { changed: changed, already_closed: closed, still_open: open })
    }
}
