//! `logmill dlq ls`: lists deployments with their open dead letters.

use std::collections::BTreeMap;

use logmill_model::{DeploymentName, TopicName};
use serde::Serialize;

use super::selection::{Filter, Selection};
use crate::{Result, Session};

#[derive(Debug, Serialize)]
struct Summary {
    deployment: DeploymentName,
    topic: TopicName,
    open: u64,
    reasons: BTreeMap<String, u64>,
}

pub(super) async fn run(session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    let mut rows = Vec::new();
    for deployment in admin.deployments().await? {
        if !deployment.world.has_lanes() {
            continue;
        }
        let mut reasons = BTreeMap::new();
        let all = Filter::default();
        let mut selection = Selection::open(admin.clone(), &deployment.name, all).await?;
        while let Some((_, dead_letters)) = selection.next().await? {
            for dead_letter in dead_letters {
                *reasons.entry(dead_letter.reason).or_insert(0) += 1;
            }
        }
        let topic = deployment.settings.dlq;
        let deployment = deployment.name;
        let open = reasons.values().sum();
        let texts: Vec<_> = reasons.iter().map(|(why, count)| format!("{count} {why}")).collect();
        rows.push(vec![
            deployment.to_string(),
            topic.to_string(),
            u64::to_string(&open),
            texts.join(", "),
        ]);
        session.output.json(&Summary { deployment, topic, open, reasons })?;
    }
    session.output.table(&["deployment", "topic", "open", "reasons"], rows)
}
