//! The operations on traces and replays.
//!
//! A *trace* shows where a record came from and what it caused. A *replay* runs a module again on
//! past records. The results of both reach beyond the requested topic or deployment, so whatever
//! the client may not see is removed from them.

use logmill_engine::HistoryError;
use logmill_model::{DeploymentName, HttpOutput, Right, TopicName};
use logmill_wire::{ReplayBaseline, ReplayDescription, ReplayMode, TracedVerdict, ops};
use serde_json::json;

use super::{Result, parameters, redact_topic};
use crate::context::Context;
use crate::operation::{Cost, Handler, Scope};
use crate::permission::Permission;

impl Handler for ops::Trace {
    const COST: Cost = Cost::Slow;
    const RETURNS_RECORDS: bool = true;

    fn permission(&self) -> Permission<'_> {
        Permission::Topic(Right::Consume, &self.topic)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let shows = |topic: Option<&TopicName>| cx.principal().sees_source(topic);
        let quota = cx.identity().meter().scan_quota();
        let search =
            cx.engine().traces().trace(&self.topic, self.partition, self.offset, shows, &quota);
        let mut trace = Box::pin(search).await?;

        let sees = |topic: &TopicName| cx.principal().sees(topic);
        let is_granted = |deployment: &DeploymentName| cx.principal().is_granted(deployment);
        // The chain ends at a hidden link; skipping it would join records that are not adjacent.
        let visible = trace.sources.iter().take_while(|source| is_granted(&source.deployment));
        let visible = visible.count();
        trace.sources.truncate(visible);
        trace.copies.retain(|copy| sees(&copy.topic) && is_granted(&copy.deployment));
        trace.attempts.retain(|attempt| is_granted(&attempt.deployment));
        // A dropped copy reveals its binding, and that the destination has the idempotency key.
        trace.attempts.retain(|attempt| {
            attempt.verdict != TracedVerdict::Duplicate
                || attempt.outputs.iter().all(|output| output.topic.as_ref().is_none_or(sees))
        });
        trace.waiting.retain(|waiting| is_granted(&waiting.deployment));

        for attempt in &mut trace.attempts {
            attempt.outputs.retain(|output| output.topic.as_ref().is_none_or(sees));
            // A URL may hold credentials.
            if !cx.allows(Permission::Deployment(&attempt.deployment)) {
                for output in &mut attempt.outputs {
                    output.request = None;
                }
                if let Some(call) = &mut attempt.call {
                    call.host = None;
                }
            }
        }
        Ok(trace)
    }
}

impl Handler for ops::TraceOf {
    const COST: Cost = Cost::Slow;
    const RETURNS_RECORDS: bool = true;

    fn permission(&self) -> Permission<'_> {
        Permission::History(&self.0.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Ok(cx.engine().traces().decisions(&self.0, &cx.identity().meter().scan_quota()).await?)
    }
}

impl Handler for ops::ReplayStart {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        match self.0.mode {
            ReplayMode::Repair => Permission::DeadLetters(&self.0.name),
            ReplayMode::DryRun | ReplayMode::Shadow => Permission::Deployment(&self.0.name),
        }
    }

    fn detail(&self) -> String {
        let mut request = self.0.clone();
        // A candidate's configuration may hold credentials.
        let candidate = request.deploy.take().map(|deploy| ops::ModuleDeploy(deploy).detail());
        format!("{} {}", parameters([json!(request)]), candidate.unwrap_or_default())
    }

    fn resolved_detail(started: &Self::Response) -> Option<String> {
        Some(format!("replay={}", started.replay))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        if self.0.part_of.is_some() && !cx.caller.is_part() {
            return Err(
                HistoryError::ReplayRejected("only a broker may set `part_of`".to_owned()).into()
            );
        }

        let is_versioned = self.0.version.is_some() || self.0.compare != ReplayBaseline::Recorded;
        let versioned = is_versioned.then(|| self.0.name.clone());
        cx.engine().start_replay(cx.principal(), self.0).await.map_err(|error| match versioned {
            Some(name) => redact_topic(cx, &name, error),
            None => error,
        })
    }
}

impl Handler for ops::ReplayStages {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Ok(cx.engine().replays().stages(cx.principal(), &self.name, self.from)?)
    }
}

impl Handler for ops::ReplaySince {
    const COST: Cost = Cost::Slow;

    fn permission(&self) -> Permission<'_> {
        Permission::Deployment(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Ok(cx.engine().replays().version_start(&self.name, self.version).await?)
    }
}

/// Sets the `reason` of a running replay to why it is waiting, or to `None` if it is not.
fn add_wait_reason(cx: &Context, replay: &mut ReplayDescription) {
    if replay.state.is_working() {
        let reason = cx.engine().replays().wait_reason(replay.replay);
        replay.reason = reason.map(|reason| cx.redactor().format_wait_reason(&reason));
    }
}

impl Handler for ops::ReplayLs {
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let mut replays = cx.engine().replays().list();
        replays.retain(|replay| cx.allows(Permission::Replay(replay.replay)));
        for replay in &mut replays {
            add_wait_reason(cx, replay);
        }
        Ok(replays)
    }
}

impl Handler for ops::ReplayShow {
    fn permission(&self) -> Permission<'_> {
        Permission::Replay(self.replay)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let mut replay = cx.engine().replays().describe(self.replay, self.examples)?;
        add_wait_reason(cx, &mut replay);
        // An earlier version may have written to other topics than the replayed one.
        for recorded in replay.examples.iter_mut().map(|example| &mut example.before) {
            let count = recorded.outputs.len();
            recorded.outputs.retain(|output| {
                output.topic.as_str() == HttpOutput::TOPIC
                    || cx.principal().allows(Right::Deploy, &output.topic)
            });
            if recorded.outputs.len() < count {
                recorded.missing = Some("outputs outside the token's topics are hidden".to_owned());
            }
        }
        Ok(replay)
    }
}

impl Handler for ops::ReplaySet {
    fn permission(&self) -> Permission<'_> {
        Permission::Replay(self.replay)
    }

    fn detail(&self) -> String {
        self.state.to_string()
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Ok(cx.engine().replays().change(self.replay, self.state).await?)
    }
}

impl Handler for ops::ReplayConfirm {
    fn permission(&self) -> Permission<'_> {
        Permission::Replay(self.replay)
    }

    fn detail(&self) -> String {
        parameters([json!(self.choices)])
    }

    fn resolved_detail(confirmed: &Self::Response) -> Option<String> {
        let counts = confirmed.repair.as_ref()?.counts;
        Some(parameters([json!({"deployment": confirmed.name}), json!(counts)]))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().confirm_repair(cx.principal(), self.replay, self.choices).await
    }
}
