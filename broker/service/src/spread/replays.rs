//! Replays and rebuilds of spread deployments. Each shard runs the part for its own lanes.

use futures_util::future::join_all;
use logmill_model::ShardId;
use logmill_wire::{
    Control, ErrorCode, Fault, RebuildDescription, RebuildState, ReplayDescription, ReplayId,
    ReplayRequest, ReplayState, ops,
};

use super::{Parts, after_change};
use crate::Result;
use crate::caller::Caller;
use crate::forwarding::calls::mismatch;
use crate::permission::Permission;

impl Caller {
    /// The parts of a replay, if it is spread and a shard that the caller reaches has one of them.
    pub(super) fn replay_parts(&self, id: ReplayId) -> Option<Parts> {
        let mut all = self.contexts().map(|cx| cx.engine().replays().shards_of(id));
        let shards = all.find(|shards| !shards.is_empty())?;
        Some(Parts { caller: self.clone().for_part(), shards })
    }
}

impl Parts {
    /// Runs an operation on all shards, and returns the responses of those that have a part which it applies
    /// to. Fails if none has.
    async fn existing<O: Control>(&self, operation: O) -> Result<Vec<O::Response>> {
        let calls = self.shards.iter().map(|shard| self.one(*shard, operation.clone()));
        let mut responses = Vec::new();
        let mut rejection = None;
        for result in join_all(calls).await {
            match result {
                Ok(response) => responses.push(response),
                Err(fault)
                    if matches!(fault.code, ErrorCode::BadRequest | ErrorCode::OtherShard) =>
                {
                    rejection = rejection.or(Some(fault));
                }
                Err(fault) => return Err(fault),
            }
        }
        match rejection {
            Some(fault) if responses.is_empty() => Err(fault),
            _ => Ok(responses),
        }
    }

    /// Starts the controller shard's part, which allocates the ID and creates the shadow topics, and then the others.
    pub(super) async fn start_replay(&self, request: ReplayRequest) -> Result<ReplayDescription> {
        if request.part_of.is_some() {
            let fault = rejected("only a broker may set `part_of`".to_owned());
            return Err(self.reject("replay.start", &Permission::Deployment(&request.name), fault));
        }
        let first = self.one(ShardId::CONTROLLER, ops::ReplayStart(request.clone())).await;
        let mut merged = first.map_err(|fault| {
            let context =
                "the replay may run in shard 0 only; if `logmill replay ls` lists it, cancel it";
            if fault.no_side_effects { fault } else { after_change(fault, context) }
        })?;
        let replay = merged.replay;
        // The active version may change meanwhile.
        let version = request.deploy.is_none().then_some(merged.version);
        let part = ops::ReplayStart(ReplayRequest { version, part_of: Some(replay), ..request });
        let others = &self.shards[1..];
        let results = join_all(others.iter().map(|shard| self.one(*shard, part.clone()))).await;
        for (shard, result) in others.iter().zip(results) {
            // A shard that lags has based a candidate on an earlier version.
            let result = result.and_then(|started| {
                let lags = || rejected("it has other versions than shard 0; try again".to_owned());
                (started.version == merged.version).then_some(started).ok_or_else(lags)
            });
            match result {
                Ok(started) => merged.merge(started),
                Err(fault) => {
                    let cancel = ops::ReplaySet { replay, state: ReplayState::Canceled };
                    let outcome = match self.existing(cancel).await {
                        Ok(_) => "so it was canceled".to_owned(),
                        Err(_) => format!(
                            "so it was canceled in the available shards; run `logmill replay cancel {replay}` for the others"
                        ),
                    };
                    let context =
                        format!("replay {replay} did not start in shard {shard}, {outcome}");
                    return Err(after_change(fault, &context));
                }
            }
        }
        Ok(merged)
    }

    pub(super) async fn show_replay(&self, show: ops::ReplayShow) -> Result<ReplayDescription> {
        merge_replays(self.existing(show).await?)
    }

    pub(super) async fn set_replay(&self, set: ops::ReplaySet) -> Result<ReplayDescription> {
        let replay = set.replay;
        match self.show_replay(ops::ReplayShow { replay, examples: false }).await {
            Ok(ReplayDescription { state, .. }) if state.has_ended() => {
                return Err(rejected(format!("replay {replay} is already {state}")));
            }
            Err(fault) if fault.no_side_effects && !fault.retryable => return Err(fault),
            // An unavailable shard must not keep the others from stopping.
            _ => {}
        }
        let parts = self.existing(set).await;
        merge_replays(parts.map_err(|fault| after_change(fault, "perhaps done in some shards"))?)
    }

    pub(super) async fn start_rebuild(
        &self,
        start: ops::RebuildStart,
    ) -> Result<RebuildDescription> {
        let name = start.name.clone();
        let earlier = match self.existing(ops::RebuildShow { name: name.clone() }).await {
            Err(fault) if fault.code == ErrorCode::BadRequest => Vec::new(),
            earlier => earlier?,
        };
        if earlier.iter().any(|part| part.state == RebuildState::Swapping) {
            return self.show_rebuild(ops::RebuildShow { name }).await;
        }
        // The rest of a rebuild that has lost a part is not continued.
        let unfinished = earlier.iter().filter(|part| !part.state.has_ended()).count();
        if (1..self.shards.len()).contains(&unfinished) {
            self.existing(ops::RebuildCancel { name: name.clone() }).await?;
        }
        let started = self.all(start).await;
        if unfinished < self.shards.len()
            && matches!(&started, Err(fault) if !fault.no_side_effects)
        {
            // The new parts could be confirmed along with another shard's finished part of an earlier
            // rebuild. If this fails too, the next start cancels them.
            let _ = self.existing(ops::RebuildCancel { name }).await;
        }
        merge_rebuilds(started?)
    }

    pub(super) async fn show_rebuild(&self, show: ops::RebuildShow) -> Result<RebuildDescription> {
        merge_rebuilds(self.all(show).await?)
    }

    /// Confirms each part that awaits it, so that an interrupted confirmation can be repeated.
    pub(super) async fn confirm_rebuild(
        &self,
        confirm: ops::RebuildConfirm,
    ) -> Result<RebuildDescription> {
        let ops::RebuildConfirm { name, rebuild: id } = confirm;
        let mut parts = self.all(ops::RebuildShow { name: name.clone() }).await?;
        let merged = merge_rebuilds(parts.clone())?;
        if merged.rebuild != id {
            return Err(rejected(format!("rebuild {id} is not the latest one of {name}")));
        }
        if merged.state != RebuildState::Ready {
            return Err(wrong_state(&merged, "confirmed"));
        }
        for (shard, part) in self.shards.iter().zip(&mut parts) {
            if part.state == RebuildState::Ready {
                let confirm = ops::RebuildConfirm { name: name.clone(), rebuild: part.rebuild };
                *part = self.one(*shard, confirm).await.map_err(|fault| {
                    match *shard == self.shards[0] {
                        true => fault,
                        false => after_change(
                            fault,
                            &format!("confirmed only in the shards before {shard}"),
                        ),
                    }
                })?;
            }
        }
        merge_rebuilds(parts)
    }

    pub(super) async fn cancel_rebuild(
        &self,
        cancel: ops::RebuildCancel,
    ) -> Result<RebuildDescription> {
        let show = ops::RebuildShow { name: cancel.name.clone() };
        let before = merge_rebuilds(self.existing(show.clone()).await?)?;
        if before.state == RebuildState::Swapping {
            return Err(wrong_state(&before, "canceled"));
        }
        self.existing(cancel).await?;
        // A part that was confirmed meanwhile has rejected that.
        let after = merge_rebuilds(self.existing(show).await?)?;
        if after.state == RebuildState::Swapping {
            return Err(after_change(wrong_state(&after, "canceled"), "done only in some shards"));
        }
        Ok(after)
    }
}

fn merge_replays(parts: Vec<ReplayDescription>) -> Result<ReplayDescription> {
    let mut parts = parts.into_iter();
    let mut merged = parts.next().ok_or_else(mismatch)?;
    parts.for_each(|part| merged.merge(part));
    let replay = merged.replay;
    merged.finish_merge().ok_or_else(|| {
        rejected(format!("replay {replay} is no longer kept; `logmill replay ls` lists the others"))
    })
}

fn merge_rebuilds(parts: Vec<RebuildDescription>) -> Result<RebuildDescription> {
    let done = parts.iter().filter(|part| part.state == RebuildState::Done).count();
    let count = parts.len();
    let mut parts = parts.into_iter();
    let mut merged = parts.next().ok_or_else(mismatch)?;
    parts.for_each(|part| merged.merge(part));
    if done > 0 && matches!(merged.state, RebuildState::Failed | RebuildState::Canceled) {
        let cause = merged.reason.take().map(|reason| format!("{reason}; ")).unwrap_or_default();
        merged.reason = Some(format!(
            "{cause}the state was replaced in {done} of {count} shards; run the rebuild again to replace the rest"
        ));
    }
    Ok(merged)
}

fn rejected(why: String) -> Fault {
    Fault::new(ErrorCode::BadRequest, why)
}

fn wrong_state(rebuild: &RebuildDescription, action: &str) -> Fault {
    let RebuildDescription { name, state, reason, .. } = rebuild;
    let reason = reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    rejected(format!("the rebuild of {name} cannot be {action}: its state is {state}{reason}"))
}

#[cfg(test)]
mod tests {
    use logmill_wire::RebuildCounts;

    use super::*;

    #[test]
    fn a_canceled_rebuild_reports_the_shards_whose_state_was_replaced() {
        let part = |state| RebuildDescription {
            rebuild: 1,
            name: "m".parse().unwrap(),
            version: 1,
            state,
            reason: None,
            counts: RebuildCounts::default(),
            first_rejected: None,
            examples: Vec::new(),
        };
        let reason =
            |other| merge_rebuilds(vec![part(RebuildState::Done), part(other)]).unwrap().reason;
        assert!(reason(RebuildState::Canceled).unwrap().contains("replaced in 1 of 2 shards"));
        assert_eq!(reason(RebuildState::Done), None);
    }

    #[test]
    fn a_replay_that_lacks_a_part_has_failed_unless_it_was_evicted() {
        let without = |shard: u16| {
            let part = serde_json::json!({
                "replay": 1, "name": "m", "mode": "dry-run", "version": 1, "compare": "recorded",
                "state": "done", "created_ts": 0, "elapsed_ms": 0, "partitions": [],
                "missing_shards": [shard], "records": 0, "differences": 0,
                "skipped": 0, "not_compared": 0, "changes": [],
                "verdicts": {"done": 0, "retry": 0, "dead_letter": 0, "drop": 0, "duplicate": 0},
            });
            merge_replays(vec![serde_json::from_value(part).unwrap()])
        };
        assert_eq!(without(1).unwrap().state, ReplayState::Failed);
        assert!(without(0).unwrap_err().text.contains("no longer kept"));
    }
}
