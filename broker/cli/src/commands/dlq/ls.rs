//! `logmill dlq ls`: lists deployments with their open dead letters.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use logmill_client::{Error, ErrorCode};
use logmill_model::{DeploymentName, TopicName};
use serde::Serialize;

use super::dead_letters::describe_failure_handling;
use super::selection::{Filter, Selection};
use crate::output::row;
use crate::{Result, Session, terminal};

/// The open dead letters of one deployment, as a row of the list.
#[derive(Debug, Serialize)]
struct Summary {
    deployment: DeploymentName,
    /// The dead-letter topic, or `None` for a queue that routes or drops its failed records.
    topic: Option<TopicName>,
    /// For a queue without a dead-letter topic, what happens to its failed records.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    open: u64,
    /// The number of open dead letters by the reason of their first failure.
    reasons: BTreeMap<String, u64>,
    /// The number of open dead letters by the label that the text output shows: the reason of their
    /// latest failure, followed by the first reason if that differs.
    #[serde(skip)]
    labels: BTreeMap<String, u64>,
}

pub(super) async fn run(session: &mut Session) -> Result<()> {
    let client = session.client().await?;
    let admin = client.admin();
    let mut summaries = Vec::new();
    let mut deployments = admin.deployments().await?;
    deployments.retain(|found| found.world.has_lanes() || found.settings.dlq().is_some());
    for description in deployments {
        let note = Box::pin(describe_failure_handling(&admin, &description)).await?;
        let deployment = description.name;
        let mut reasons = BTreeMap::new();
        let mut labels = BTreeMap::new();
        if note.is_some() {
            summaries.push(Summary { deployment, topic: None, note, open: 0, reasons, labels });
            continue;
        }

        let mut selection =
            match Selection::open(client.clone(), &deployment, Filter::default()).await {
                Err(error)
                    if error.downcast_ref().and_then(Error::code) == Some(ErrorCode::Forbidden) =>
                {
                    terminal::note(&format!(
                        "{deployment} is omitted: the token has no right on its dead-letter topic"
                    ));
                    continue;
                }
                selection => selection?,
            };

        while let Some((_, dead_letters)) = selection.next_batch().await? {
            for dead_letter in dead_letters {
                let label = match &dead_letter.latest_reason {
                    Some(latest) => format!("{latest} (first: {})", dead_letter.reason),
                    None => dead_letter.reason.clone(),
                };
                *labels.entry(label).or_insert(0) += 1;
                *reasons.entry(dead_letter.reason).or_insert(0) += 1;
            }
        }
        let open = reasons.values().sum();
        summaries.push(Summary {
            deployment,
            topic: Some(selection.topic),
            note,
            open,
            reasons,
            labels,
        });
    }

    session.output.list(&summaries, &["deployment", "topic", "open", "reasons"], |summary| {
        let reasons = summary.labels.iter().map(|(why, count)| format!("{count} {why}"));
        let none = || format!("none, {}", summary.note.as_deref().unwrap_or_default());
        let topic = summary.topic.as_ref().map_or_else(none, ToString::to_string);
        row![summary.deployment, topic, summary.open, reasons.format(", ")]
    })
}
